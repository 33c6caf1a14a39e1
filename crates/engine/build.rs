//! Builds the first process of containers that stand by, which runs in any image: see its source.

use std::path::Path;
use std::process::Command;

const SOURCE: &str = "src/docker/standby/gate.rs";
/// The processors that it is written for. On others no container stands by.
const WRITTEN_FOR: [&str; 2] = ["x86_64", "aarch64"];

#[expect(clippy::disallowed_methods, reason = "a file of the build, not of a node's state")]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed={SOURCE}");
    let given = |name: &str| std::env::var(name).map_err(|error| format!("{name}: {error}"));
    let gate = Path::new(&given("OUT_DIR")?).join("gate");
    if given("CARGO_CFG_TARGET_OS")? != "linux"
        || !WRITTEN_FOR.contains(&given("CARGO_CFG_TARGET_ARCH")?.as_str())
    {
        std::fs::write(&gate, "")?;
        return Ok(());
    }
    let mut compiler = Command::new(given("RUSTC")?);
    compiler.args(["--edition", "2024", "--crate-name", "gate", "--crate-type", "bin"]);
    compiler.args(["--target", &given("TARGET")?, "-C", "panic=abort", "-C", "opt-level=s"]);
    compiler.args(["-C", "relocation-model=static", "-C", "strip=symbols"]);
    let linker = given("RUSTC_LINKER").ok();
    if linker.as_ref().is_some_and(|linker| linker.contains("zigcc")) {
        // Zig, which `scripts/release` uses, links nothing statically for a glibc target.
        compiler.args(["-C", "linker=rust-lld"]);
    } else {
        compiler.args(["-C", "link-args=-nostartfiles -static -no-pie"]);
        compiler.args(linker.map(|linker| format!("-Clinker={linker}")));
    }
    let built = compiler.arg("-o").arg(&gate).arg(SOURCE).status()?;
    if built.success() { Ok(()) } else { Err(format!("{SOURCE} cannot be built").into()) }
}
