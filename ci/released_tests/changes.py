"""Finds the tests that differ between two trees, without importing either.

A test consists of its function and of everything that the function uses:

1. Each Python file is cut into definitions: functions, classes, methods, assignments and imported names. Comments and layout are dropped.
2. A definition belongs to a test if the test reaches its file, and mentions its name. Both hold transitively. Scopes are ignored, so a test
   may get a definition too many.
3. A data file or folder among the tests belongs to a test that has its name after the operator `/`.

Every edit of these changes the test, even a new line, which could be a `return` or a flag for the server. Only a new case does not: an item
of a list that is written in `parametrize`, or a line of a `.sql` file.
"""

import ast
import functools
import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath

SUITES = ("ci/tests", "python/tests")
# The folders with all files that can belong to a test.
FOLDERS = (*SUITES, "ci/lab", "ci/oracle")
# Any other decorator may register its function, as `@lake` does.
PLAIN_DECORATOR = re.compile(r"(pytest|contextlib|functools)\.|(property|staticmethod|classmethod)$")
# The contents of files by their paths in the repository.
Files = Mapping[str, bytes]


@dataclass(frozen=True)
class Definition:
    # A test uses the definition if it mentions one of these names. Without names, every test that reaches the file uses it.
    names: frozenset[str]
    # The class of a method, which the test must mention too.
    owner: str | None
    code: str
    cases: frozenset[str]
    mentions: frozenset[str]
    # The modules that it imports and the data that it reads, as they are written. A module's dots are slashes.
    paths: frozenset[str]


@dataclass(frozen=True)
class Contents:
    """All that belongs to a test. Its cases may grow without changing it."""

    code: frozenset[str]
    cases: frozenset[str]


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]


def is_docstring(node: object) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def canonical(node: object) -> str:
    """Returns a text for the syntax tree. Unlike that of `ast.dump`, it omits the empty fields, which differ between versions of Python."""
    if isinstance(node, ast.AST):
        return f"{type(node).__name__}({','.join(f'{name}={canonical(value)}' for name, value in ast.iter_fields(node) if value not in (None, []))})"
    return f"[{','.join(canonical(item) for item in node if not is_docstring(item))}]" if isinstance(node, list) else ascii(node)


def take_cases(node: ast.stmt) -> Iterator[str]:
    """Removes the cases that are written in a function's `parametrize` decorators, and returns them."""
    for decorator in node.decorator_list if isinstance(node, ast.FunctionDef) else []:
        match decorator:
            case ast.Call(func=ast.Attribute(attr="parametrize"), args=[names, ast.List() | ast.Tuple() as cases, *_]):
                yield from (canonical([names, case]) for case in cases.elts)
                cases.elts = []


def definition(node: ast.stmt, names: set[str], owner: str | None = None) -> Definition:
    mentions: set[str] = set()
    paths: set[str] = set()
    for inner in ast.walk(node):
        match inner:
            case ast.Name(id=name) | ast.Attribute(attr=name) | ast.arg(arg=name) | ast.alias(name=name):
                mentions.add(name)
            case ast.Constant(value=str(text)):
                # Strings name the fixtures of `usefixtures`, and the files that python/tests/conftest.py loads.
                (paths if text.endswith(".py") else mentions).add(text)
            case ast.BinOp(op=ast.Div(), right=ast.Constant(value=str(text))):
                paths.add(text)
            case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
                package = (getattr(inner, "module", None) or "").replace(".", "/")
                modules = {package, *(f"{package}/{alias.name.replace('.', '/')}".lstrip("/") for alias in aliases)} - {""}
                paths |= {module + ending for module in modules for ending in (".py", "/__init__.py")}
    cases = frozenset(take_cases(node))
    return Definition(frozenset(names), owner, digest(f"{owner} {canonical(node)}".encode()), cases, frozenset(mentions), frozenset(paths))


def bound_names(node: ast.stmt) -> set[str]:
    """Returns the names by which a test can use a statement. One that takes effect without being named has none."""
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            decorators = [] if name.startswith("test_") else map(ast.unparse, node.decorator_list)
            is_registered = any("autouse" in decorator or not PLAIN_DECORATOR.match(decorator) for decorator in decorators)
            return set() if is_registered or name.startswith(("pytest_", "__")) else {name}
        case ast.Assign() | ast.AugAssign() | ast.AnnAssign():
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            return {inner.id for target in targets for inner in ast.walk(target) if isinstance(inner, ast.Name)} - {"pytestmark"}
    return set()


@functools.cache
def definitions(source: bytes) -> list[Definition]:
    found = []
    body = [node for node in ast.parse(source).body if not is_docstring(node)]
    for node in body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in list(node.names):
                node.names = [alias]
                # With `from . import module`, a package has its modules register their functions.
                is_submodule = isinstance(node, ast.ImportFrom) and not node.module
                found.append(definition(node, set() if is_submodule else {(alias.asname or alias.name).partition(".")[0]}))
        elif isinstance(node, ast.ClassDef):
            # A base class may call any method, so only the methods of other classes stand alone.
            methods = [] if node.bases else [member for member in node.body if isinstance(member, ast.FunctionDef)]
            node.body = [member for member in node.body if member not in methods]
            found += [definition(node, {node.name}), *(definition(method, bound_names(method), node.name) for method in methods)]
        else:
            found.append(definition(node, bound_names(node)))
    return found


class Tree:
    """The tests of one commit, or of the working tree. A test's id is `FILE::FUNCTION`."""

    def __init__(self, files: Files) -> None:
        self.files = files
        # Most tests reach the same files.
        self.resolve = functools.cache(self.files_of)
        self.file_digest = functools.cache(lambda path: digest(files[path]))
        # The files that each path stands for. A folder within a suite stands for its data.
        self.targets = {path: [path] for path in files}
        for path in files:
            for folder in map(str, [] if path.endswith(".py") else PurePosixPath(path).parents[:-3]):
                self.targets.setdefault(folder, []).append(path)
        paths = [path for path in files if path.startswith(SUITES) and PurePosixPath(path).match("test_*.py")]
        functions = [(path, name) for path in sorted(paths) for each in definitions(files[path]) if not each.owner for name in each.names]
        self.tests = list(dict.fromkeys(f"{path}::{name}" for path, name in functions if name.startswith("test_")))

    def files_of(self, file: str, written: str) -> list[str]:
        """Returns the files that a path in `file` stands for, if any."""
        candidates = (f"{file.rpartition('/')[0]}/{written}", f"{suite_of(file)}/{written}", f"ci/{written}", written)
        return next((self.targets[candidate] for candidate in candidates if candidate in self.targets), [])

    def contents(self, test: str) -> Contents:
        file, function = test.split("::")
        reached: set[str] = set()
        mentioned = {function}
        used: list[tuple[str, Definition]] = []
        # The definitions of the reached files, by a name that the test has not mentioned so far.
        waiting: dict[str, list[tuple[str, Definition]]] = {}
        pending: list[tuple[str, Definition]] = []

        def reach(paths: list[str]) -> None:
            for path in set(paths) - reached:
                reached.add(path)
                pending.extend((path, each) for each in (definitions(self.files[path]) if path.endswith(".py") else []))

        reach([file, *self.resolve(file, "conftest.py")])
        while pending:
            path, each = entry = pending.pop()
            if each.owner and each.owner not in mentioned:
                waiting.setdefault(each.owner, []).append(entry)
            elif each.names and each.names.isdisjoint(mentioned):
                for name in each.names:
                    waiting.setdefault(name, []).append(entry)
            else:
                used.append(entry)
                for name in each.mentions - mentioned:
                    pending += waiting.pop(name, [])
                mentioned |= each.mentions
                for written in each.paths:
                    if paths := self.resolve(path, written):
                        reach(paths)

        code = {f"{path} {each.code}" for path, each in used}
        cases = {case for _, each in used for case in each.cases}
        for path in reached:
            if path.endswith(".sql"):
                cases |= {line for line in self.files[path].decode().splitlines() if line.strip() and not line.startswith("--")}
            elif not path.endswith(".py"):
                code.add(f"{path} {self.file_digest(path)}")
        return Contents(frozenset(code), frozenset(cases))


def suite_of(file: str) -> str:
    return "/".join(file.split("/")[:2])


def changed_tests(released: Tree, today: Tree) -> dict[str, str]:
    """Returns the released tests that were changed, moved or deleted, each with a digest that every further change alters.

    A test that has left its file is followed to the new tests of the same name.
    """
    present = set(today.tests)
    added = present - set(released.tests)
    changed = {}
    for test in released.tests:
        successors = [test] if test in present else [new for new in added if new.split("::")[1] == test.split("::")[1]]
        before = released.contents(test)
        after = [today.contents(successor) for successor in successors]
        code = frozenset[str]().union(*(each.code for each in after))
        lost_cases = before.cases.difference(*(each.cases for each in after))
        if code != before.code or lost_cases:
            changed[test] = digest("\n".join(sorted(code | lost_cases)).encode())
    return changed
