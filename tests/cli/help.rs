//! The help of every command: it teaches, and fits a terminal.

use super::alone;

const COMMANDS: &[&[&str]] = &[
    &["up"],
    &["status"],
    &["deploy"],
    &["rollback"],
    &["history"],
    &["ps"],
    &["logs"],
    &["ls"],
    &["exec"],
    &["run"],
    &["cp"],
    &["sync"],
    &["start"],
    &["stop"],
    &["restart"],
    &["pull"],
    &["top"],
    &["stats"],
    &["jobs"],
    &["isolation"],
    &["down"],
    &["service", "ls"],
    &["service", "show"],
    &["service", "logs"],
    &["service", "exec"],
    &["service", "restart"],
    &["service", "stop"],
    &["service", "start"],
    &["service", "scale"],
    &["service", "stats"],
    &["service", "rm"],
    &["volume", "ls"],
    &["volume", "promote"],
    &["volume", "import"],
    &["volume", "export"],
    &["volume", "create"],
    &["volume", "show"],
    &["volume", "set"],
    &["volume", "scrub"],
    &["volume", "resize"],
    &["volume", "rm"],
    &["volume", "undelete"],
    &["volume", "clone"],
    &["volume", "diff"],
    &["volume", "branch", "ls"],
    &["volume", "branch", "show"],
    &["volume", "branch", "drop"],
    &["snapshot", "ls"],
    &["snapshot", "create"],
    &["snapshot", "name"],
    &["snapshot", "rm"],
    &["snapshot", "diff"],
    &["snapshot", "browse"],
    &["snapshot", "mount"],
    &["snapshot", "unmount"],
    &["snapshot", "restore"],
    &["snapshot", "rollback"],
    &["backup", "enable"],
    &["backup", "disable"],
    &["backup", "status"],
    &["backup", "set"],
    &["backup", "create"],
    &["backup", "ls"],
    &["backup", "verify"],
    &["backup", "restore"],
    &["backup", "prune"],
    &["backup", "rm"],
    &["maintenance", "on"],
    &["maintenance", "off"],
    &["route", "add"],
    &["route", "ls"],
    &["route", "rm"],
    &["move"],
    &["token", "create"],
    &["token", "ls"],
    &["token", "revoke"],
    &["api-token", "create"],
    &["api-token", "ls"],
    &["api-token", "revoke"],
    &["node", "ls"],
    &["node", "show"],
    &["node", "rm"],
    &["node", "label"],
    &["node", "add"],
    &["node", "drain"],
    &["node", "undrain"],
    &["node", "cordon"],
    &["rebalance"],
    &["recover"],
    &["context", "add"],
    &["context", "ls"],
    &["context", "use"],
    &["context", "rm"],
    &["https", "enable"],
    &["https", "status"],
    &["https", "disable"],
    &["config", "show"],
    &["completion"],
    &["doctor"],
    &["ui"],
    &["demo"],
    &["version"],
];

#[tokio::test]
async fn every_command_has_help_that_teaches() {
    for &command in COMMANDS {
        let (code, out, err) = alone(&[command, &["--help"]].concat()).await;
        assert_eq!((code, err.as_str()), (0, ""), "{command:?}");
        for part in ["Usage: flocker", "Examples:\n", "Exit codes:\n  0    done\n"] {
            assert!(out.contains(part), "{command:?}: {out}");
        }
        assert!(out.lines().all(|line| line.chars().count() <= 100), "{command:?}: {out}");
    }
}

#[tokio::test]
async fn the_help_pages_are_as_reviewed() {
    let (_, top, _) = alone(&["--help"]).await;
    assert_eq!(top, include_str!("help.txt"), "if this is meant, renew tests/cli/help.txt");
    let (_, moving, _) = alone(&["move", "--help"]).await;
    assert_eq!(moving, include_str!("help-move.txt"), "if this is meant, renew the file");
    let (code, out, err) = alone(&[]).await;
    assert_eq!((code, out.as_str()), (2, ""));
    assert!(err.contains("Usage: flocker"), "{err}");
}

#[tokio::test]
async fn an_invalid_source_of_a_clone_gets_a_hint_of_one_line() {
    let (code, _, error) = alone(&["volume", "clone", "a/b", "c"]).await;
    assert_eq!(code, 2, "{error}");
    assert!(error.contains("use VOLUME or VOLUME@SNAPSHOT, such as 'data@10m ago'"), "{error}");
}
