"""`scripts/public-api` must accept an item that moves to an internal crate, and still report a break in it."""

import lzma
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from unittest import TestCase

SCRIPT = Path(__file__).resolve().parent.parent / "public-api"
INTERNAL = "[package.metadata.flocker]\ninternal = true\n"
# Each package with its directory, its dependencies and its metadata.
PACKAGES = {
    "flocker": (".", ["flocker-model", "flocker-outer"], ""),
    "flocker-outer": ("crates/outer", ["flocker-model", "flocker-core"], INTERNAL),
    "flocker-core": ("crates/feature/core", [], INTERNAL),
    "flocker-model": ("crates/model", [], ""),
}
ITEMS = """
mod private {
    #[derive(Clone)]
    pub struct Plan { pub steps: u8 }
    impl Plan { pub fn cost(&self) -> u32 { 0 } }
}
pub use private::Plan;
pub fn start(_delay: u8) {}
pub mod states { pub enum State { Up, Down } pub use super::states as again; }
pub mod limits { pub const LOW: u8 = 1; pub const HIGH: u8 = 2; pub trait Limit { fn get(&self); } }
"""
# What stays in the released crate, including trait implementations for a type that moves.
FACADE = """
pub use flocker_model as model;
pub use inner::{Id, Plan, start as begin, states, limits::*, states::State::*};
pub const HIGH: u64 = 3;
pub struct Report;
impl From<Plan> for Report { fn from(_: Plan) -> Self { Self } }
pub trait Describe {}
impl Describe for Plan {}
"""
UNEXPORTED = "pub trait Unexported {}\nimpl Unexported for Plan {}\n"


class PublicApi(TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for directory in ("scripts", "tests/compatibility"):
            (self.root / directory).mkdir(parents=True)
        shutil.copy(SCRIPT, self.root / "scripts")
        for name, (directory, dependencies, metadata) in PACKAGES.items():
            lines = ["[package]", f'name = "{name}"', 'version = "1.0.0"', 'edition = "2024"', metadata, "[dependencies]"]
            lines += [f'{other} = {{ path = "{self.root / PACKAGES[other][0]}" }}' for other in dependencies]
            lines += ["[workspace]"] if name == "flocker" else []
            (self.root / directory / "src").mkdir(parents=True)
            (self.root / directory / "Cargo.toml").write_text("\n".join(lines))
            self.write(name, "")
        self.write("flocker-model", "pub struct Id;")
        subprocess.run(["cargo", "generate-lockfile", "--quiet", "--offline"], cwd=self.root, check=True)

    def write(self, package: str, source: str) -> None:
        (self.root / PACKAGES[package][0] / "src/lib.rs").write_text(source)

    def split(self, items: str) -> None:
        self.write("flocker-core", items + UNEXPORTED)
        self.write("flocker-outer", "pub use flocker_core::*;\npub use flocker_model::Id;")
        self.write("flocker", "use flocker_outer as inner;" + FACADE)

    def run_script(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        env = {**os.environ, "CARGO_TARGET_DIR": str(self.root / "target")}
        return subprocess.run([self.root / "scripts/public-api", *arguments], env=env, capture_output=True, text=True, check=False)

    def record(self) -> list[str]:
        result = self.run_script("--record")
        self.assertEqual(result.returncode, 0, result.stderr)
        return lzma.decompress((self.root / "tests/compatibility/1.0.0/rust-api.txt.xz").read_bytes()).decode().splitlines()

    def test_a_move_to_an_internal_crate_changes_no_fact(self) -> None:
        self.write("flocker", f"mod inner {{ pub use flocker_model::Id; {ITEMS} }}{FACADE}")
        before = self.record()
        self.assertIn("flocker::model re-exports flocker_model", before)
        self.assertIn("flocker::Plan has impl Describe for Plan", before)
        self.split(ITEMS)
        self.assertEqual(self.record(), before)
        self.assertEqual(self.run_script("flocker").returncode, 0)
        self.assertNotIn("flocker::HIGH is a constant u8", before)

    def test_a_break_behind_a_re_export_is_reported(self) -> None:
        self.split(ITEMS)
        self.record()
        for old, new, report in [
            ("_delay: u8", "_delay: u16", "- flocker::begin is fn(u8) -> ()"),
            ("pub steps: u8", "pub steps: u8, pub note: u8", "+ flocker::Plan has exactly (plain) note, steps"),
            ("pub fn cost", "fn cost", "- flocker::Plan::cost is fn(self: &Self) -> u32"),
            ("#[derive(Clone)]", "", "- flocker::Plan has impl Clone for Plan"),
            ("Up, Down", "Up, Down, Lost", "+ flocker::states::State has exactly (variants) Down, Lost, Up"),
            ("fn get(&self);", "fn get(&self); fn set(&self);", "+ flocker::Limit requires set"),
        ]:
            with self.subTest(report):
                self.split(ITEMS.replace(old, new))
                result = self.run_script()
                self.assertIn(report, result.stdout)
                self.assertEqual(result.returncode, 1)

    def test_a_hidden_method_is_released_only_in_a_released_crate(self) -> None:
        hidden = ITEMS.replace("pub fn cost", "#[doc(hidden)] pub fn cost")
        fact = "flocker::Plan::cost is fn(self: &Self) -> u32"
        self.write("flocker", f"mod inner {{ pub use flocker_model::Id; {hidden} }}{FACADE}")
        self.assertIn(fact, self.record())
        self.split(hidden)
        self.assertNotIn(fact, self.record())

    def test_a_broken_link_in_an_internal_crate_is_reported(self) -> None:
        self.split(ITEMS)
        self.record()
        self.split(ITEMS + "/// See [`Missing`].\n")
        result = self.run_script("flocker")
        self.assertIn("unresolved link to `Missing`", result.stderr)
        self.assertEqual(result.returncode, 1)
