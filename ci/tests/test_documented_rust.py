"""The Rust of the manual compiles against the built libraries: its blocks, the programs in `examples/`, and the names in its prose.

FLIGHTCACHE_TEST_DOCUMENTED names another checkout to take these from. `ci/test-examples` sets it to the last release's.
"""

import os
import pathlib
import re
import subprocess

import pytest
from conftest import BIN, ROOT

CHECKOUT = pathlib.Path(os.environ.get("FLIGHTCACHE_TEST_DOCUMENTED", ROOT))
CRATES = ("flightcache", "flightcache_datafusion", "flightcache_server")
# A block may use the connection `cache`, and the type `ScanRequest` without its path.
FUNCTION = "async fn block_{}(cache: flightcache::Client) -> Result<(), Box<dyn std::error::Error>> {{ use flightcache::ScanRequest;\n{}Ok(()) }}\n"


def programs():
    """Returns the source of a library for each page with Rust, and for each file of Rust."""
    found = {}
    for page in (CHECKOUT / "README.md", CHECKOUT / "docs/tutorial.md", *CHECKOUT.glob("docs/guides/*.md"), *CHECKOUT.glob("docs/reference/*.md")):
        if blocks := re.findall(r"```rust\n(.*?)```", page.read_text(), re.DOTALL):
            found[page] = "".join(FUNCTION.format(*numbered) for numbered in enumerate(blocks))
    for path in (*CHECKOUT.glob("examples/*.rs"), *CHECKOUT.glob("ci/tests/documented_names.rs")):
        found[path] = path.read_text().replace("#[tokio::main]\n", "")
    return {str(path.relative_to(CHECKOUT)): source for path, source in found.items()}


PROGRAMS = programs()


def check_types(source, directory):
    externs = [f"--extern={crate}={BIN}/lib{crate}.rlib" for crate in CRATES]
    dependencies = [f"-Ldependency={folder}" for folder in BIN.glob("build/*/*/out")]
    command = ["rustc", "-", "--edition=2024", "--crate-type=lib", "--emit=metadata", "--cap-lints=allow", *dependencies, *externs]
    return subprocess.run([*command, "--out-dir", directory], input=source, cwd=ROOT, capture_output=True, text=True)


@pytest.mark.parametrize("name", sorted(PROGRAMS))
def test_the_documented_rust_compiles(name, tmp_path):
    done = check_types(PROGRAMS[name], tmp_path)
    assert done.returncode == 0, done.stderr


def test_a_missing_method_is_noticed(tmp_path):
    assert "no method named `missing`" in check_types(PROGRAMS["README.md"].replace(".scan(", ".missing("), tmp_path).stderr
