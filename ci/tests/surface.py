"""Lists the public surface of a build, one fact a line: python ci/tests/surface.py BUILT [CHECKOUT]

BUILT is a folder with the programs and lib_native.so. `test_released.py` compares the list with `ci/released/surface.txt`.
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request

import adbc_driver_flightsql.dbapi as adbc
from programs import PROGRAMS
from pyarrow import flight

# No statement lists these tables, so a new one must be added here.
SYSTEM_TABLES = ("usage", "cache", "statements", "sizing")

# Runs in a process of its own, which imports the package from the build.
DESCRIBE_PACKAGE = """
import inspect, flightcache, flightcache.answers, flightcache.errors

def describe(name, item):
    print("python", name)
    if inspect.isclass(item):
        for base in item.__mro__[1:]:
            if base not in (object, BaseException):
                print("python", name, "is", base.__name__)
        if hasattr(item, "__required_keys__"):
            for key in item.__annotations__:
                print("python", name, "has", key)
        elif not issubclass(item, Exception):
            for member in vars(item).keys() - {"__doc__", "__module__", "__new__", "__repr__"}:
                describe(f"{name}.{member}", getattr(item, member))
    elif callable(item):
        parameters = [each for each in inspect.signature(item).parameters.values() if each.name != "self" and each.kind != each.VAR_POSITIONAL]
        print("python", name, "requires", ",".join(each.name for each in parameters if each.default is each.empty) or "nothing")
        for at, parameter in enumerate(parameters):
            if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD:
                print("python", name, "takes", parameter.name, "at", at)
            if parameter.kind >= parameter.POSITIONAL_OR_KEYWORD:
                print("python", name, "takes", parameter.name)

for name in flightcache.__all__:
    describe(f"flightcache.{name}", getattr(flightcache, name))
for module in (flightcache.answers, flightcache.errors):
    for name, item in vars(module).items():
        if inspect.isclass(item) and item.__module__ == module.__name__:
            describe(f"{module.__name__}.{name}", item)
"""


def run(*command, **env):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("FLIGHTCACHE_")}
    return subprocess.run(command, env=inherited | env, capture_output=True, text=True)


def commands(built, *words):
    """A command's flags, their variables and values, and its subcommands, as its help lists them."""
    command = " ".join(words)
    yield f"command {command}"
    text = run(built / words[0], *words[1:], "-h").stdout
    for short, flag, rest in re.findall(r"^ +(?:(-\w), )?(--[\w-]+)(.*(?:\n {8,}[^ -].*)*)", text, re.MULTILINE):
        yield f"flag {command} {flag}"
        if short:
            yield f"flag {command} {flag} short {short}"
        for variable in re.findall(r"\[env:\s+(\w+)=", rest):
            yield f"flag {command} {flag} env {variable}"
        for values in re.findall(r"\[possible\s+values:\s+([^]]+)]", rest):
            # The list may end in prose, such as "or another label".
            yield from (f"flag {command} {flag} value {value}" for value in map(str.strip, values.split(",")) if len(value.split()) == 1)
    listed = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^  ([\w-]+)", listed, re.MULTILINE):
        if name != "help":
            yield from commands(built, *words, name)


def settings(built, folder, path=(), opening="", closing=""):
    """The keys of a table of the configuration, and of the tables in it. The server lists them when it meets an unknown key."""
    config = folder / "probe.toml"
    config.write_text(f"{opening}unknown_key = 1{closing}")
    error = run(built / "flightcache-server", "--config", config, "--print-config").stderr
    for key in re.findall(r"`(\w+)`", error.partition("`unknown_key`, expected")[2]):
        yield f"setting {'.'.join((*path, key))}"
        for before, after in (("{", "}"), ("[{", "}]")):
            yield from settings(built, folder, (*path, key), f"{opening}{key} = {before}", after + closing)


@contextlib.contextmanager
def serving(built, folder):
    command = [built / "flightcache-server", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--source", f"{folder.as_uri()}/"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            addresses = dict(word.split("=") for word in server.stdout.readline().split()[2:])
            yield addresses["flight"], addresses["admin"]
        finally:
            server.terminate()


def fetch(method, url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(urllib.request.Request(url, method=method)) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, ""


def rust_code(checkout):
    """The text of all Rust files, so that nothing here depends on the crate or the file in which a name is defined."""
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.rs"], cwd=checkout, text=True)
    return "".join((checkout / name).read_text() for name in listed.split("\0") if (checkout / name).is_file())


def sql_names(location):
    """SQL's functions, and the columns of the tables in `system` with their positions and types."""
    with adbc.connect(location, autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute("SHOW FUNCTIONS")
        yield from (f"function {name}" for name, *_ in cursor.fetchall())
        for table in SYSTEM_TABLES:
            cursor.execute(f"SELECT * FROM system.{table}")
            yield from (f"column system.{table} {field.name} at {at} is {field.type}" for at, field in enumerate(cursor.fetch_arrow_table().schema))


def service(built, code, folder):
    """SQL's names, actions, fields of the statistics, admin routes and metrics. A route in the code counts only if the server has it."""
    with serving(built, folder) as (location, admin), flight.connect(location) as client:
        yield from sql_names(location)
        yield from (f"action {action.type}" for action in client.list_actions())
        [stats] = client.do_action(flight.Action("flightcache.stats", b"{}"))
        yield from (f"action flightcache.stats has {field}" for field in json.loads(stats.body.to_pybytes()))
        for path, method in re.findall(r'\.route\(\s*"([^"]+)",\s*(\w+)\(', code):
            if fetch(method.upper(), admin + path)[0] not in (404, 405):
                yield f"route {method.upper()} {path}"
        yield from (f"metric {name}" for name in re.findall(r"^# TYPE (.*)", fetch("GET", f"{admin}/metrics")[1], re.MULTILINE))
    # A metric with labels is served only once it has a value.
    for labels, name in re.findall(r'\w+\[("[^]]+")\]: "(flightcache_\w+)"', code):
        yield from (f"metric {name} label {label}" for label in re.findall(r"\w+", labels))
    for section, kind in (("labelled", "counter"), ("labelled_gauges", "gauge")):
        for listed in re.findall(rf"^ +{section} {{\n(.*?)^ +}}", code, re.MULTILINE | re.DOTALL):
            yield from (f"metric {name} {kind}" for name in re.findall(r': "(flightcache_\w+)"', listed))


def install_package(built, checkout, site):
    """Makes the Python package importable from the folder `site`."""
    shutil.copytree(checkout / "python/flightcache", site / "flightcache", ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    (site / "flightcache/_native.abi3.so").symlink_to((built / "lib_native.so").resolve())


def package(built, checkout, folder):
    install_package(built, checkout, folder / "site")
    described = run(sys.executable, "-c", DESCRIBE_PACKAGE, PYTHONPATH=str(folder / "site"))
    assert described.returncode == 0, described.stderr
    return described.stdout.splitlines()


def encodings(code):
    """Encoded chunks name their encodings by these numbers, on disk and on the wire."""
    [listed] = re.findall(r"const ENCODINGS: [^=]+= &\[(.*?)\];", code, re.DOTALL)
    return [f"encoding {name} number {number}" for number, name in enumerate(re.findall(r'"([^"]+)"', listed))]


def surface(built, checkout):
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        code = rust_code(checkout)
        flags = [line for program in PROGRAMS for line in commands(built, program)]
        return {*flags, *settings(built, folder), *service(built, code, folder), *package(built, checkout, folder), *encodings(code)}


if __name__ == "__main__":
    checkout = pathlib.Path(sys.argv[2]) if len(sys.argv) > 2 else pathlib.Path(__file__).parents[2]
    print(*sorted(surface(pathlib.Path(sys.argv[1]), checkout)), sep="\n")
