"""The manual: its links, its table of settings, and its commands, which run as written but with local ports, small files and short times.

The commands of README.md and of the guide on queries run in python/tests/test_examples.py, where the Python package is installed.
"""

import functools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tomllib
import urllib.request

import pytest
from conftest import BIN, ROOT, built, free_ports

README = ROOT / "README.md"
DOCS = ROOT / "docs"
EC2 = DOCS / "guides/ec2.md"
SETTINGS = DOCS / "reference/settings.md"
MANUAL = [README, *sorted(page for page in DOCS.rglob("*.md") if page.parent.name != "decisions")]
PAGES = sorted({*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("deploy/*/*.md"), ROOT / "python/README.md", ROOT / "traces/original/README.md"})
# Flags of Helm and Java.
FOREIGN_FLAGS = {"--set", "--add-opens"}
# What cannot be run here: instances, a build that is done already, a copy to another machine.
SKIPPED = ("aws", "cargo", "scp")
# What makes a command quick here; everything else is run as it is written.
SMALLER = [("bench generate", "bench generate --large-rows 3000 --small-rows 300"), ("--duration 10s", "--duration 1s")]
SMALLER += [("replay --data", "replay --trace 1m repeat --speed 20 --data")]
# The load is recorded, and replayed twice as fast with a connection a request. At rates that saturate the server, not all could connect.
SMALLER += [("bench load", "bench load --rates 20,50")]

@functools.cache
def flags_of(program, *subcommand):
    done = subprocess.run([BIN / program, *subcommand, "--help"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return set(re.findall(r"--[a-z-]+", done.stdout))

def name_of(page):
    return str(page.relative_to(ROOT))

def prose(page):
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)

def links(page):
    """The targets of a page's links within the repository."""
    return [link for link in re.findall(r"\]\(([^)]+)\)", prose(page)) if "://" not in link]

def exists(link, page):
    """Whether the link's file exists, with the heading that the link names."""
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    if not anchor or not target.is_file():
        return target.exists() and not anchor
    headings = re.findall(r"^#+ (.+)", prose(target), re.MULTILINE)
    return anchor in {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}

@functools.cache
def repository_files():
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT, text=True)
    return [name for name in listed.split("\0") if (ROOT / name).is_file()]

@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_links_reach_their_files_and_headings(page):
    assert [link for link in links(page) if not exists(link, page)] == []

def test_links_from_code_reach_their_pages():
    code = [ROOT / name for name in repository_files() if not name.endswith(".md")]
    named = {link for file in code for link in re.findall(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?", file.read_text(errors="replace"))}
    assert named and [link for link in named if not exists(link, README)] == []

@pytest.mark.parametrize("index, folder", [(".", "."), (".", "guides"), (".", "reference"), ("benchmarks", "benchmarks")])
def test_the_index_links_every_page(index, folder):
    index = DOCS / index / "README.md"
    pages = set((DOCS / folder).glob("*.md")) - {index}
    assert pages and pages - {index.parent / link for link in links(index)} == set()

def default_settings():
    """The top-level keys of `--print-config`, each with its value as text."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("FLIGHTCACHE_")}
    printed = subprocess.check_output([BIN / "flightcache-server", "--print-config", "--source", "s3://lake/"], env=env, text=True)
    scalars = {key: value for key, value in tomllib.loads(printed).items() if not isinstance(value, dict | list)}
    return {key: value.replace(".0 ", " ") if isinstance(value, str) else json.dumps(value) for key, value in scalars.items()}

def table_of_flags():
    """A row for each flag of the server. A default that `--help` states wins over the printed one, which may depend on the host."""
    text = subprocess.check_output([BIN / "flightcache-server", "--help"], text=True).partition("\nObsolete:")[0]
    defaults = default_settings()
    rows = ["| flag | default | meaning |", "|---|---|---|"]
    for flag, described in re.findall(r"^ {6}(--[a-z-]+).*\n((?:(?: {10}.*)?\n)+)", text, re.MULTILINE):
        meaning = " ".join(re.sub(r"\[env: .*", "", described).split())
        meaning = re.sub(r" - (\w+): ", r" `\1`: ", meaning).replace(" Possible values:", ".")
        stated = re.search(r" ?\[default: (.*?)\]", meaning)
        default = stated[1] if stated else defaults.get(flag[2:].replace("-", "_"), "")
        rows.append(f"| `{flag}` | {default} | {meaning.replace(stated[0], '') if stated else meaning} |")
    return "\n".join(rows)

def test_the_table_of_settings_is_current():
    page = SETTINGS.read_text()
    before, after = re.fullmatch(r"(.*<!-- Generated .*?-->\n).*(<!-- End .*)", page, re.DOTALL).groups()
    current = f"{before}\n{table_of_flags()}\n\n{after}"
    if os.environ.get("UPDATE_DOCS"):
        SETTINGS.write_text(current)
    assert SETTINGS.read_text() == current, "the page is outdated: run UPDATE_DOCS=1 ci/test ci/tests/test_docs.py settings"

def test_all_settings_are_in_the_reference():
    """Also those that have no flag, whose rows are written by hand."""
    page, flags = SETTINGS.read_text(), flags_of("flightcache-server")
    for key, default in default_settings().items():
        flag = f"--{key.replace('_', '-')}"
        assert (f"| `{flag}` |" if flag in flags else f"| `{key}` | {default} |") in page

@pytest.mark.parametrize("page", MANUAL, ids=name_of)
def test_commands_and_flags_are_there(page):
    text = page.read_text()
    commands = [line for block in re.findall(r"```sh\n(.*?)```", text, re.DOTALL) for line in block.replace("\\\n", " ").splitlines()]
    # Those that stand in sentences.
    code = [code.replace("\n", " ") for code in re.findall(r"`([^`]+)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL))]
    there = flags_of("flightcache-server")
    for command in map(built, commands + code):
        if re.match(r"flightcache(-server|-bench)?( |$)", command):
            program, *words = shlex.split(command, comments=True)
            flags = flags_of(program, *[word for word in words[:1] if re.match("[a-z]", word)])
            missing = {word.split("=")[0] for word in words if word.startswith("--")} - flags
            assert not missing, (command, missing)
            there = there | flags
    alone = {re.match("--[a-z-]*", flag)[0] for flag in code if flag.startswith("--")}
    assert alone - there <= FOREIGN_FLAGS

def test_the_first_server_of_each_guide_discovers_tables():
    first = {}
    for page in (README, DOCS / "tutorial.md", *DOCS.glob("guides/*.md")):
        text = page.read_text().replace("\\\n", " ")
        if command := re.search(r"^(cargo )?flightcache( serve|-server) .*--source .*", text, re.MULTILINE):
            first[name_of(page)] = command[0]
    assert first and [name for name, command in first.items() if "--discover" not in command] == []

def test_metrics_that_are_named_exist():
    declared = "".join((ROOT / name).read_text() for name in repository_files() if re.search(r"/metrics(/\w+)?\.rs$", name))
    named = {name for page in MANUAL for name in re.findall(r"`(flightcache_[a-z_]+)`", page.read_text())}
    assert named and {name for name in named if f'"{name}"' not in declared} == {"flightcache_session"}, "only the cookie is no metric"

def test_cargo_has_the_programs_that_are_named():
    named = "".join(page.read_text() for page in (ROOT / ".cargo/config.toml", *MANUAL))
    manifests = [tomllib.loads(manifest.read_text()) for manifest in ROOT.glob("*/Cargo.toml")]
    programs = {program["name"] for manifest in manifests for program in manifest.get("bin", [])}
    assert set(re.findall(r"(?:--bin|cargo example) (\w[\w-]*)", named)) <= programs

def test_rust_is_compiled():
    """Each line of Rust stands in a doctest or an example too."""
    sources = [ROOT / "client/src/lib.rs", ROOT / "client/src/datafusion.rs", *(ROOT / "examples").glob("*.rs")]
    compiled = {re.sub(r"^ *(//[/!] ?)? *", "", line) for source in sources for line in source.read_text().splitlines()}
    for page in (README, DOCS / "guides/rust.md"):
        shown = {line.strip() for block in re.findall(r"```rust\n(.*?)```", page.read_text(), re.DOTALL) for line in block.splitlines()}
        assert shown and shown <= compiled, shown - compiled

def test_which_rust_is_needed():
    manifests = [ROOT / "Cargo.toml", ROOT / "examples/delta/Cargo.toml"]
    [needed] = {re.search(r'^rust-version = "(.+)"$', manifest.read_text(), re.MULTILINE)[1] for manifest in manifests}
    assert all(f"Rust {needed} or newer" in page.read_text() for page in (README, DOCS / "guides/install.md"))

def blocks():
    return re.findall(r"```sh\n(.*?)```", EC2.read_text(), re.DOTALL)

def test_the_page_says_which_commands_are_not_run_here():
    first = [command.split()[0] for command in blocks()]
    assert set(SKIPPED) <= set(first)
    assert "none of those that begin with `aws`, `cargo` or `scp`" in EC2.read_text().replace("\n", " ")

def test_ec2(s3, tmp_path):
    s3.fs.create_dir("my-bucket")
    env = {**os.environ, **s3.env, "PATH": f"{BIN}:{os.environ['PATH']}", "SERVER": "127.0.0.1"}
    flight_port = free_ports(2)
    admin_port = flight_port + 1
    server, ran = None, []
    try:
        for command in blocks():
            if command.split()[0] in SKIPPED:
                continue
            for old, new in [*SMALLER, ("50051", str(flight_port)), ("50052", str(admin_port)), ("AWS_REGION=eu-central-1", "")]:
                command = command.replace(old, new)
            words = command.split()
            if words[0] == "export":
                env |= dict(word.split("=", 1) for word in words[1:])
            elif words[0] == "flightcache-server":
                if server:
                    # The page says to stop it first. Its trace, which `scp` would copy, is in the client's directory already.
                    server.send_signal(signal.SIGTERM)
                    assert server.wait(timeout=60) == 0
                    assert (tmp_path / "access.jsonl").stat().st_size > 0
                server = subprocess.Popen(["bash", "-c", f"exec {command}"], env=env, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
                assert "ready" in server.stdout.readline()
                assert urllib.request.urlopen(f"http://127.0.0.1:{admin_port}/readyz").status == 200
            else:
                done = subprocess.run(["bash", "-euo", "pipefail", "-c", command], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=240)
                assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
                ran.append(words[1])
    finally:
        if server:
            server.kill()
            server.wait()
    assert ran == ["generate", "replay", "load", "simulate", "replay"]
    replayed = json.loads((tmp_path / "replay.json").read_text())["replays"]
    sides = [("direct", 0), ("flightcache", 0)]
    assert [(r["trace"], [(side["name"], side["errors"]) for side in r["sides"]]) for r in replayed] == [("1m", sides), ("repeat", sides)]
    assert all("<svg" in (tmp_path / f"{page}.html").read_text() for page in ("replay", "load", "simulate"))

def test_load_finds_its_own_rates(tmp_path):
    small = ["--file-rows", "300", "--latency", "0s", "--duration", "1s"]
    subprocess.run([BIN / "flightcache-bench", "load", *small, "--json", tmp_path / "load.json"], check=True, timeout=240)
    [load] = json.loads((tmp_path / "load.json").read_text())["loads"]
    rates = [step["offered_per_s"] for step in load["steps"]]
    assert [rate / rates[0] / 4 for rate in rates] == pytest.approx([0.25, 0.5, 0.8, 1.3], rel=0.02)

# The OpenSSL inside pyarrow frees its state in an exit handler, while gRPC's threads may still use it. That can abort a process which has used
# TLS, even after `close`. This ending skips the handler. A block that raises does not reach it.
EXIT_AT_ONCE = "\nimport os, sys; sys.stdout.flush(); os._exit(0)"

def follow(page, folder):
    """Runs a page's blocks of shell and Python, and returns the output of each. Of a block that starts a server, that is its first line."""
    port = free_ports(2)
    env = {**os.environ, "PATH": f"{BIN}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}", "HOME": str(folder)}
    env |= {"FLIGHTCACHE_LISTEN": f"127.0.0.1:{port}", "FLIGHTCACHE_ADMIN": f"127.0.0.1:{port + 1}", "FLIGHTCACHE_SERVER": f"127.0.0.1:{port}"}
    server, shown = None, []
    try:
        for language, block in re.findall(r"```(sh|python)\n(.*?)```", (DOCS / page).read_text(), re.DOTALL):
            if block.startswith("cargo"):
                continue
            block, started = re.subn(r"^(?=flightcache-server |flightcache serve )", "exec ", block.replace("50051", str(port)), flags=re.MULTILINE)
            if language == "python" and 'flight.connect("grpc+tls:' in block:
                block += EXIT_AT_ONCE
            command = ["bash", "-euo", "pipefail", "-c", block] if language == "sh" else [sys.executable, "-c", block]
            if started:
                server = subprocess.Popen(command, env=env, cwd=folder, stdout=subprocess.PIPE, text=True)
                shown.append(server.stdout.readline())
                assert "ready" in shown[-1]
                continue
            done = subprocess.run(command, env=env, cwd=folder, capture_output=True, text=True, timeout=120)
            assert done.returncode == 0, f"{block}\n{done.stdout}\n{done.stderr}"
            shown.append(done.stdout)
    finally:
        if server:
            server.kill()
            server.wait()
    return shown

def test_tutorial(tmp_path):
    *_, info, stats, joined = follow("tutorial.md", tmp_path)
    assert re.findall(r"^ (\w+) +Int64 .* (\d/1) *$", info, re.MULTILINE) == [("id", "0/1"), ("zone", "1/1"), ("fare", "1/1")], info
    assert re.search(r"chunks missed +2\b", stats), stats
    assert re.search(r"Harbour +33334", joined), joined

def test_install(tmp_path):
    follow("guides/install.md", tmp_path)
    assert all((tmp_path / ".local/share" / name).stat().st_size for name in ("bash-completion/completions/flightcache", "man/man1/flightcache-sql.1"))

def test_security(tmp_path):
    shown = follow("guides/security.md", tmp_path)
    assert any("ready flight=grpc+tls://" in text for text in shown)
    # By the command line, pyarrow and ADBC.
    assert len([text for text in shown if re.search(r"[ \[(]130\b", text)]) == 3, shown
    assert len((tmp_path / "cluster.secret").read_text().strip()) >= 32
