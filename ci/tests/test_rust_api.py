"""`ci/rust-api` on two versions of toy crates. Each case is a module of the crate `api`, which depends on `inner` and `other`."""

import json
import os
import pathlib
import re
import subprocess
import sys

import pytest

ROOT = pathlib.Path(__file__).parents[2]
GONE = "is removed, renamed or hidden"
CHANGED = "has changed"
CLOSED = "became #[non_exhaustive] or got a private or hidden member"
FIELD = "is a new field"
REQUIRED = "is newly required"
NEW = "is new, and could never grow"
DEFAULT = "#[derive(Default)] pub struct S"

# In a source, «OLD¦NEW» marks what differs between the versions. Each case names the path and the start of its only message.
BREAKS = {
    "removed": ("«pub fn f() {}¦»", "f", GONE),
    "renamed": ("pub const «A¦B»: u8 = 1;", "A", GONE),
    "hidden": ("«¦#[doc(hidden)]» pub struct S { pub a: u8 }", "S", GONE),
    "hidden_module": ("«¦#[doc(hidden)]» pub mod m { pub fn f() {} }", "m", GONE),
    "hidden_method": ("pub struct S; impl S { «¦#[doc(hidden)]» pub fn f() {} }", "S::f", GONE),
    "private_method": ("pub struct S; impl S { «pub¦pub(crate)» fn f() {} }", "S::f", GONE),
    "longer_path": ("mod p { pub struct S; } pub use p::S; pub mod m { «pub use super::S;¦» }", "m::S", GONE),
    "shorter_path": ("pub mod m { pub struct S; } «pub use m::S;¦» pub fn f(_: m::S) {}", "S", CHANGED),
    "foreign_export": ("«pub use std::sync::Arc;¦»", "Arc", GONE),
    "argument": ("pub fn f(_: «u8¦u16») {}", "f", CHANGED),
    "result": ("pub fn f() -> Option<«u8¦u16»> { None }", "f", CHANGED),
    "receiver": ("pub struct S; impl S { pub fn f(«&¦&mut »self) {} }", "S::f", CHANGED),
    "namesake": ("pub mod a { pub struct S; } pub mod b { pub struct S; } pub fn f(_: «a¦b»::S) {}", "f", CHANGED),
    "behind_alias": ("pub fn f(_: inner::aliases::Pair<u8>) {}", "f", CHANGED),
    "bound": ("pub fn f<T: Clone «¦+ Send»>(_: T) {}", "f", CHANGED),
    "bound_of_block": ("pub struct S<T>(T); impl<T«¦: Send»> S<T> { pub fn f() {} }", "S::f", CHANGED),
    "bound_of_result": ("pub fn f() -> impl Clone «+ Send¦» {}", "f", CHANGED),
    "bound_of_object": ("pub fn f(_: &(dyn Fn(u8) «¦+ Sync»)) {}", "f", CHANGED),
    "supertrait": ("pub trait T«¦: Send» {}", "T", CHANGED),
    "field_type": ("pub struct S { pub a: «u8¦u16» }", "S.a", CHANGED),
    "array_length": ("const N: usize = «1¦2»; pub const ALL: [u8; N] = [0; N];", "ALL", CHANGED),
    "made_async": ("pub «¦async» fn f() {}", "f", CHANGED),
    "made_unsafe": ("pub «¦unsafe» fn f() {}", "f", CHANGED),
    "lost_const": ("pub «const¦» fn f() {}", "f", "has lost `is const`"),
    "field": ("pub struct S { pub a: u8, «¦pub b: u8» }", "S.b", FIELD),
    "field_and_default": ("«¦#[derive(Default)]» pub struct S { pub a: u8, «¦pub b: u8» }", "S.b", FIELD),
    "field_of_tuple": (DEFAULT + "(pub u8, «¦pub u8»);", "S.1", FIELD),
    "private_field": (DEFAULT + " { pub a: u8, «¦b: u8» }", "S", CLOSED),
    "hidden_field": (DEFAULT + " { pub a: u8, «¦#[doc(hidden)] pub b: u8» }", "S", CLOSED),
    "unit_to_braces": ("pub struct S«;¦ {}»", "S", "has lost `is a unit`"),
    "variant": ("pub enum E { A, «¦B» }", "E::B", "is a new variant"),
    "hidden_variant": ("pub enum E { A, «¦#[doc(hidden)] B» }", "E", CLOSED),
    "field_of_variant": ("#[non_exhaustive] pub enum E { A { a: u8, «¦b: u8» } }", "E::A.b", FIELD),
    "field_of_tuple_variant": ("pub enum E { A(u8, «¦u8») }", "E::A.1", FIELD),
    "closed_struct": ("«¦#[non_exhaustive]» pub struct S { pub a: u8 }", "S", CLOSED),
    "closed_enum": ("«¦#[non_exhaustive]» pub enum E { A }", "E", CLOSED),
    "closed_variant": ("pub enum E { «¦#[non_exhaustive]» A { a: u8 } }", "E::A", CLOSED),
    "required_method": ("pub trait T { «¦fn f(&self);» }", "T::f", REQUIRED),
    "required_type": ("pub trait T { «¦#[doc(hidden)] type A;» }", "T::A", REQUIRED),
    "lost_default": ("pub trait T { fn f(&self)« {}¦;» }", "T::f", REQUIRED),
    "lost_dyn": ("pub trait T { «¦fn f<A>(&self) {}» }", "T", "has lost `is dyn compatible`"),
    "lost_derive": ("«#[derive(Clone)]¦» pub struct S;", "S", "has lost `impl Clone`"),
    "narrowed_impl": ("pub struct S<T>(T); impl<T«¦: Copy»> Default for S<T> { fn default() -> Self { loop {} } }", "S", "has lost `impl Default for"),
    "lost_sync": ("pub struct S(«u8¦std::cell::Cell<u8>»);", "S", "has lost `impl Sync`"),
    "lost_send": ("pub struct S(«u8¦std::sync::MutexGuard<'static, u8>»);", "S", "has lost `impl Send`"),
    "lost_conversion": ("pub struct S; «impl From<S> for u8 { fn from(_: S) -> u8 { 0 } }¦»", "S", "has lost `impl From<"),
    "lost_implementor": ("pub trait T {} «impl T for u8 {}¦»", "T", "has lost `impl api::lost_implementor::T for u8`"),
    "associated_type": ("pub struct S; impl std::ops::Not for S { type Output = «u8¦u16»; fn not(self) -> Self::Output { 0 } }", "S", "has lost `impl Not has"),
    "pathless": ("mod p { pub struct S; impl S { «pub fn g(&self) {}¦» } } pub fn f() -> p::S { p::S }", "p::S::g", GONE),
    "reexported": ("pub use nickname::reexported::S;", "S.b", FIELD),
    "globbed": ("pub use inner::globbed::*;", "f", GONE),
    "mentioned": ("pub fn f(_: inner::mentioned::S) {}", "Deeper.a", CHANGED),
    "new_enum": ("«¦pub enum E { A }»", "E", NEW),
    "new_struct": ("«¦#[derive(Default)] pub struct S { pub a: u8 }»", "S", NEW),
    "newly_exported": ("mod p { pub enum E { A } } pub fn f(_: p::E) {} «¦pub use p::E;»", "E", NEW),
}
HARMLESS = {
    "additions": "pub struct S; «¦impl S { pub fn f() {} } pub fn g() {} impl Clone for S { fn clone(&self) -> S { S } }»",
    "argument_name": "pub fn f(«a¦b»: u8) {}",
    "made_const": "pub «¦const» fn f() {}",
    "constant_value": "pub const A: u8 = «1¦2»;",
    "spelling": "pub struct S; impl S { pub fn f«<T: Send + Clone>(_: T) -> S¦<T>(_: T) -> Self where T: Clone + Send» { S } }",
    "bound_that_holds": "#[derive(Default)] pub struct S; impl Clone for S «¦where S: Default» { fn clone(&self) -> S { S } }",
    "alias": "pub fn f(_: «Result<&u8, u16>¦inner::aliases::Outcome<&u8>») {}",
    "other_module": "mod «a¦b» { pub struct S; } pub use «a¦b»::S; pub fn f(_: S) {}",
    "other_crate": "«#[derive(Clone)] pub struct S { pub a: u8 }¦pub use inner::moved::S;» pub fn f(_: S) {}",
    "new_shorter_path": "pub mod m { pub struct S; } «¦pub use m::S;» pub fn f(_: m::S) {}",
    "crate_to_module": "«pub use other as sql;¦pub mod sql { pub use other::{Session, plan}; }»",
    "pathless_moved": "mod «a¦b» { pub struct S { pub a: u8, «¦pub b: u8» } } pub fn f(_: «a¦b»::S) {}",
    "desugared": "pub struct S; impl other::plan::Run for S { «async fn run(&self) {}¦fn run(&self) -> impl Future<Output = ()> { async {} }» }",
    "field_with_default": DEFAULT + " { pub a: u8, «¦pub b: u8» }",
    "field_beside_private": "pub struct S { a: u8, «¦pub b: u8, c: u8» }",
    "non_exhaustive": "#[non_exhaustive] pub struct S { «¦pub a: u8» } #[non_exhaustive] pub enum E { #[non_exhaustive] A { «¦a: u8» }, «¦B» }",
    "provided": "pub trait T { fn f(&self)«;¦ {} fn g(&self) {}» }",
    "not_public": "«#[doc(hidden)] pub fn f() {} pub(crate) fn g() {} struct P; impl From<P> for S { fn from(_: P) -> S { S } }¦» pub struct S;",
    "new_types": "«¦#[non_exhaustive] pub enum E { A } #[doc(hidden)] pub enum H { A } pub struct S { pub a: u8, b: u8 } pub trait T { fn f(); }»",
    "cycle": "pub mod a { pub use super::b::*; pub fn f() {} } pub mod b { pub use super::a::*; }",
}
CASES = {name: source for name, (source, _, _) in BREAKS.items()} | HARMLESS
SOURCES = {
    "inner": """
        pub mod aliases { pub type Pair<T> = (T, «u8¦u16»); pub type Outcome<T, E = u16> = Result<T, E>; }
        pub mod globbed { «pub fn f() {}¦» }
        pub mod mentioned { pub struct S { pub deeper: Deeper } pub struct Deeper { pub a: «u8¦u16» } }
        pub mod reexported { mod private { pub struct S { pub a: u8, «¦pub b: u8» } } pub use private::S; }
        «¦#[doc(hidden)] pub mod moved { #[derive(Clone)] pub struct S { pub a: u8 } }»
    """,
    "other": "pub struct Session; pub mod plan { pub trait Run { fn run(&self) -> impl Future<Output = ()>; } } «¦pub enum Internal {}»",
    "api": "extern crate inner as nickname;" + "".join(f"pub mod {name} {{ {source} }}\n" for name, source in CASES.items()),
}

# What each case adds to the server's crate, and the path of its only message.
SERVER_BREAKS = {
    "function": ("pub fn run() {}", "run"),
    "module": ("pub mod fresh { pub struct S(u8); impl S { pub fn f() {} } }", "fresh"),
    "export": ("pub use inner::Unexported;", "Unexported"),
    "whole_crate": ("pub use inner as insides;", "insides"),
    "second_path": ("pub use parts::Engine as Motor;", "Motor"),
    "library": ("pub use std::sync::Arc;", "Arc"),
    "method": ("impl parts::Engine { pub fn tune(&self) {} }", "parts::Engine::tune"),
    "method_of_pathless": ("impl private::Plan { pub fn cost(&self) {} }", "private::Plan::cost"),
    "method_of_section": ("impl parts::Section { pub fn check(&self) {} }", "parts::Section::check"),
    "implementation": ("impl Clone for parts::Engine { fn clone(&self) -> Self { loop {} } }", "parts::Engine"),
    "field": ("", "parts::Limits.later"),
}
# All else that it gains is harmless.
SERVER_SOURCES = {
    "arrow": "",
    "inner": "pub struct Unexported(u8); pub struct Shared(u8); «¦impl Shared { pub fn grown() {} } pub enum Inside { A }»",
    "api": "pub mod deep { pub mod deeper { pub use inner::Shared; } }",
    "flightcache_server": """
        pub use inner::Shared; «¦pub use arrow;»
        mod private { pub struct Plan(u8); «¦#[non_exhaustive] pub struct Status { pub up: bool }» }
        pub mod parts {
            pub struct Engine(u8); impl Engine { pub fn plan(&self) -> crate::private::Plan { loop {} } «¦#[doc(hidden)] pub fn inside() {}» }
            #[derive(Default)] pub struct Limits { pub first: u8, «¦pub later: u8» }
            #[derive(Default«¦, Clone»)] pub struct Section { «¦pub mode: Option<Mode>» }
            «¦#[derive(Clone)] #[non_exhaustive] pub enum Mode { A } impl Mode { pub fn name(&self) {} }»
        }
        «¦pub use parts::Mode;»
        pub struct Server(u8); impl Server { pub fn engine(&self) -> parts::Engine { loop {} } «¦pub fn status(&self) -> private::Status { loop {} }» }
        #[derive(Default)] pub struct Settings { pub section: parts::Section, «¦pub port: u16» } «¦impl Settings { pub fn check(&self) {} }»
    """
    + f"«¦{' '.join(source for source, _ in SERVER_BREAKS.values())}»",
}


def build(folder, version, sources=SOURCES):
    """Compiles one version with ci/compiler, and returns a file with the messages that cargo would print."""
    deps = folder / "debug/deps"
    deps.mkdir(parents=True)
    externs = []
    with open(folder / "artifacts.jsonl", "w") as messages:
        for name, source in sources.items():
            (folder / f"{name}.rs").write_text(re.sub("«(.*?)¦(.*?)»", rf"\{version}", source))
            flags = ["--crate-name", name, "--edition=2024", "--crate-type", "lib", "--emit=metadata", "-C", "extra-filename=-1", "--out-dir", deps]
            done = subprocess.run([ROOT / "ci/compiler", "rustc", f"{name}.rs", *flags, *externs], cwd=folder, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
            externs += ["--extern", f"{name}={deps}/lib{name}-1.rmeta"]
            # Only our own crates are documented.
            if name != "arrow":
                print(json.dumps({"target": {"name": name}, "filenames": [f"{deps}/lib{name}-1.rmeta"]}), file=messages)
        print(json.dumps({"reason": "build-finished"}), file=messages)
    return folder / "artifacts.jsonl"


def rust_api(artifacts, released, *flags, crate="api", seed=0):
    command = [sys.executable, ROOT / "ci/rust-api", artifacts, "--released", released, *flags, "--crates", *crate.split()]
    return subprocess.run(command, env={**os.environ, "PYTHONHASHSEED": str(seed)}, capture_output=True, text=True)


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return build(tmp_path_factory.mktemp("old"), 1)


@pytest.fixture(scope="module")
def new(tmp_path_factory):
    return build(tmp_path_factory.mktemp("new"), 2)


@pytest.fixture(scope="module")
def released(old):
    done = rust_api(old, old.with_name("rust-api.txt"), "--record")
    assert done.returncode == 0, done.stderr
    return old.with_name("rust-api.txt")


@pytest.fixture(scope="module")
def messages(new, released):
    """The first line of each message, by case."""
    done = rust_api(new, released)
    assert done.returncode == 1 and "docs/release.md" in done.stderr, done.stderr
    by_case = {name: [] for name in CASES}
    for line in done.stdout.splitlines():
        if not line.startswith(" "):
            case, message = re.fullmatch(r"(?:_::)?(?:api|inner)::(\w+)::(.*)", line).groups()
            by_case[case].append(message)
    return by_case


@pytest.mark.parametrize("case", BREAKS)
def test_a_break_is_reported_once(messages, case):
    _, path, problem = BREAKS[case]
    assert len(messages[case]) == 1 and messages[case][0].startswith(f"{path} {problem}"), messages[case]


@pytest.mark.parametrize("case", HARMLESS)
def test_a_harmless_change_passes(messages, case):
    assert messages[case] == []


def test_the_record_is_readable_and_reproducible(old, released, tmp_path):
    lines = released.read_text().splitlines()
    assert lines == sorted(lines)
    assert {"api::other_module::f fn(api::other_module::S)", "api::array_length::ALL const [u8; 1]", "api::result::f fn() -> Option<u8>"} < set(lines)
    assert rust_api(old, tmp_path / "again.txt", "--record", seed=1).returncode == 0
    assert (tmp_path / "again.txt").read_text() == released.read_text()
    assert rust_api(old, released).returncode == 0


def test_a_broken_api_is_not_recorded(new, released):
    before = released.read_text()
    assert rust_api(new, released, "--record").returncode == 1
    assert released.read_text() == before


def test_a_record_only_grows(tmp_path):
    sources = {"api": "pub mod m { pub struct S(u8); } «¦pub use m::S;» pub fn f(_: m::S) {}"}
    record = tmp_path / "rust-api.txt"
    versions = []
    for version in (1, 2):
        assert rust_api(build(tmp_path / str(version), version, sources), record, "--record").returncode == 0
        versions.append(set(record.read_text().splitlines()))
    assert versions[1] == versions[0] | {"api::S = api::m::S"}


def test_the_server_grows_only_through_server_and_settings(tmp_path):
    record = tmp_path / "rust-api.txt"
    crates = "api flightcache_server"
    assert rust_api(build(tmp_path / "old", 1, SERVER_SOURCES), record, "--record", crate=crates).returncode == 0
    done = rust_api(build(tmp_path / "new", 2, SERVER_SOURCES), record, "--record", crate=crates)
    assert done.returncode == 1
    refused = [line.split()[0].partition("flightcache_server::")[2] for line in done.stdout.splitlines() if "grows only through" in line]
    assert sorted(refused) == sorted(path for _, path in SERVER_BREAKS.values()), done.stdout


def test_a_crate_that_was_not_documented_fails(old, released):
    done = rust_api(old, released, crate="absent")
    assert done.returncode == 1 and "no JSON for absent" in done.stderr
