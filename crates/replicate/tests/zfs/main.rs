//! The `zfs` backend on a real ZFS.
//!
//! The tests in `inside` need a ZFS that answers. [`user_space_zfs`] runs them with a `zfs-fuse`
//! of their own, in namespaces that end with them, so that no other ZFS of the machine is seen or
//! touched; `scripts/openzfs` runs the same ones with OpenZFS in a virtual machine. Tests named
//! `on_openzfs_*` need features that `zfs-fuse` lacks: they run only there, and are skipped here.

#![expect(clippy::disallowed_methods, reason = "tests write the files that users would")]

use std::process::Command;

mod inside;

#[test]
fn user_space_zfs() {
    for (program, package) in [("zfs-fuse", "zfs-fuse"), ("unshare", "util-linux")] {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let found = std::env::split_paths(&path).any(|folder| folder.join(program).exists());
        assert!(found, "this test needs '{program}': install Debian's package {package}");
    }
    assert!(rustix::process::geteuid().is_root(), "this test needs root, to mount ZFS");
    let tests = std::env::current_exe().expect("this program");
    let output = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "--", "unshare"])
        .args(["--mount", "--propagation", "private", "--pid", "--fork", "--kill-child"])
        .arg("--mount-proc")
        .arg(tests)
        // Its daemon hangs if it is to mount two datasets at once, and some tests mount by hand.
        .args(["inside::", "--ignored", "--skip", "::on_openzfs_", "--test-threads", "1"])
        .env(inside::FUSE, "1")
        .output()
        .expect("runs");
    let said = String::from_utf8_lossy(&output.stdout);
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}\n{complaint}");
    assert!(!said.contains("running 0 tests"), "{said}");
}
