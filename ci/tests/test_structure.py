"""`ci/structure` on a toy repository."""

import pathlib
import subprocess
import sys

import pytest

SCRIPT = (pathlib.Path(__file__).parents[1] / "structure").read_text()
SRC = "server/statements/src/"
TREE = {
    "ci/structure": SCRIPT,
    "Cargo.toml": '[workspace]\nmembers = ["server/*"]\n',
    ".cargo/measure.toml": "[profile.release.package]\nstatements.codegen-units = 64\n",
    "ARCHITECTURE.md": "```\nserver/\n  statements/\n    parse/\n```\n`parse/words.rs` is in `statements/parse/`.\n",
    "server/statements/Cargo.toml": '[package]\nname = "statements"\n',
    SRC + "lib.rs": """//! | [`parse`] | text |
//! | `run/` | rows |
pub use self::{parse::Word, run::{Job as Task}};
pub use sql::Sql;
pub use table::Name;
pub const CATALOG: &str = "";
""",
    SRC + "sql.rs": "use crate::run::Job;\nimpl Sql {}\n",
    SRC + "parse/mod.rs": "#[test]\nfn words() {}\n",
    SRC + "parse/words.rs": """//! Tests: `server/statements/src/parse/mod.rs`.
use crate::{CATALOG, Name, Word, parse::{self, run},};
/// See [`crate::run`].
pub(in super::super) fn f<'a>(&'a self) -> impl Fn(Name) { ('"', '{', "crate::run", r#"" crate::run"#, super::run(), self as u8) }
mod tests { use super::super::*; }
""",
    SRC + "run/mod.rs": "use super::parse::Word;\n",
}
BACK = "of the step run, which comes after parse"
# Each case has a file, the text that is appended to it, and a part of the message.
FAULTS = [
    (SRC + "parse/words.rs", "use crate::run::Job;", BACK),
    (SRC + "parse/words.rs", "use crate::{parse::{a, b}, run::{self as r}};", BACK),
    (SRC + "parse/words.rs", "use {std::fmt, super::{super::run}};", BACK),
    (SRC + "parse/words.rs", "fn f() { self::super::super::run::f::<u8>() }", BACK),
    (SRC + "parse/words.rs", "macro_rules! m { () => { $crate::run::f() } }", BACK),
    (SRC + "parse/words.rs", "fn f() { for job in crate::run::JOBS {} }", BACK),
    (SRC + "parse/words.rs", "use crate::Task;", BACK),
    (SRC + "parse/mod.rs", "use super::run;", BACK),
    (SRC + "parse/mod.rs", "mod tests { use super::super::run; }", BACK),
    (SRC + "run/mod.rs", "use crate::Sql;", "of the step sql"),
    (SRC + "parse/mod.rs", "use super::*;", "hides which step"),
    (SRC + "parse/mod.rs", "use crate as root;", "hides which step"),
    (SRC + "parse/mod.rs", "use crate::{self as root};", "hides which step"),
    (SRC + "parse/mod.rs", "use crate::Alias;", "hides which step"),
    (SRC + "parse/mod.rs", '#[path = "../run/mod.rs"] mod run;', "hide what a step imports"),
    (SRC + "lib.rs", "impl Sql {}", "belongs in sql.rs"),
    (SRC + "lib.rs", "impl<T> From<T> for sql::Sql {}", "belongs in sql.rs"),
    (SRC + "loose.rs", "", "differ: ['loose.rs']"),
    (SRC + "plan/mod.rs", "", "differ: ['plan']"),
    (SRC + "lib.rs", "//! | `write/` | rows |", "differ: ['write']"),
    (SRC + "run/mod.rs", "// See run/gone.rs.", "there is no run/gone.rs"),
    (SRC + "run/mod.rs", "//! Tests: `server/statements/src/parse/`,\n//! `server/statements/src/sql.rs`.", "no tests in server/statements/src/sql.rs"),
    ("Cargo.toml", "# See gone.rs.", "there is no gone.rs"),
    ("docs/testing.md", "`run/words.rs`", "there is no run/words.rs"),
    ("ARCHITECTURE.md", "`statements/gone/`", "there is no statements/gone/"),
    ("server/new/Cargo.toml", '[package]\nname = "new"', "the map lacks server/new/\n.cargo/measure.toml: add new"),
    (".cargo/measure.toml", "gone.codegen-units = 64", "remove gone"),
]


def findings(folder, changes):
    for name, text in (TREE | changes).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    subprocess.run(["git", "init", "--quiet"], cwd=folder, check=True)
    done = subprocess.run([sys.executable, folder / "ci/structure"], capture_output=True, text=True)
    assert done.returncode == bool(done.stderr) and "Traceback" not in done.stderr, done.stderr
    return done.stderr


def test_a_tree_in_order_passes(tmp_path):
    assert findings(tmp_path, {}) == ""


@pytest.mark.parametrize("file, text, message", FAULTS)
def test_a_fault_is_named(tmp_path, file, text, message):
    assert message in findings(tmp_path, {file: TREE.get(file, "") + text})


def test_a_folder_of_the_map_lies_where_the_map_has_it(tmp_path):
    assert "there is no parse/ in server/" in findings(tmp_path, {"ARCHITECTURE.md": TREE["ARCHITECTURE.md"].replace("    parse", "  parse")})


def test_exceptions_are_few_and_needed_and_have_reasons(tmp_path):
    def with_exceptions(count, reason):
        files = [f"parse/f{number}.rs" for number in range(count)]
        script = SCRIPT.replace("str] = {}\nMAX", f"str] = { {(file, 'run'): reason for file in files} }\nMAX")
        return {"ci/structure": script} | {SRC + file: "use crate::run;" for file in files}

    assert findings(tmp_path / "five", with_exceptions(5, "A reason.")) == ""
    assert "at most 5" in findings(tmp_path / "six", with_exceptions(6, "A reason."))
    assert BACK in findings(tmp_path / "unexplained", with_exceptions(1, ""))
    assert "not needed" in findings(tmp_path / "unused", with_exceptions(1, "A reason.") | {SRC + "parse/f0.rs": ""})


@pytest.mark.parametrize(
    "file, text, message",
    [
        ("scan.rs", "use super::keys::Key; use crate::Tables; mod tests { use super::*; }", ""),
        ("keys.rs", "use super::scan::Ends;", "names scan.rs, which comes later"),
        ("keys.rs", "use super::Ends;", "names scan.rs, which comes later"),
        ("keys.rs", "use crate::Ends;", "names scan.rs, which comes later"),
        ("keys.rs", "use super::*;", "hides which file"),
        ("loose.rs", "", "differ: ['loose.rs']"),
    ],
)
def test_the_files_of_directory_are_in_order(tmp_path: pathlib.Path, file: str, text: str, message: str) -> None:
    files = {"mod.rs": "//! | `keys.rs`, `scan.rs` | jobs |\npub use self::scan::Ends;", "keys.rs": "", "scan.rs": "", file: text}
    found = findings(tmp_path, {f"server/table/src/formats/directory/{name}": code for name, code in files.items()})
    assert message in found and bool(found) == bool(message)


@pytest.mark.parametrize(
    "text, message",
    [
        ("use crate::scan::cache::Cache;", ""),
        ("use crate::rules::Rule;", "of the step rules, which comes after scan"),
        ("use super::source::Source;", "names source, which comes later"),
        ("use crate::Source;", "names source, which comes later"),
    ],
)
def test_an_ordered_folder_may_lie_in_another(tmp_path: pathlib.Path, text: str, message: str) -> None:
    files = {"lib.rs": "//! | `scan/`, `rules/` | jobs |\npub use scan::source::Source;", "scan/mod.rs": "//! | `cache.rs`, `source/` | jobs |"}
    files |= {"rules/mod.rs": "", "scan/source/mod.rs": "", "scan/cache.rs": text}
    found = findings(tmp_path, {f"sql/datafusion/src/{name}": code for name, code in files.items()})
    assert message in found and bool(found) == bool(message)
