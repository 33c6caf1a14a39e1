//! Keeps the log filters of releases up to 0.4 working, in which all targets began with `flocker::`. Pure.

/// The modules of those releases, each with the target that its code has now.
const MOVED: [(&str, &str); 16] = [
    ("flocker::agent", "flocker_agent"),
    ("flocker::agent::backup", "flocker_backup"),
    ("flocker::agent::diagnosis::notifications", "flocker_notifications"),
    ("flocker::agent::ingress", "flocker_routes::ports"),
    ("flocker::agent::ingress::floating", "flocker_floating"),
    ("flocker::agent::maintenance::acme", "flocker_routes::acme"),
    ("flocker::agent::maintenance::dns", "flocker_routes::dns"),
    ("flocker::agent::migration", "flocker_moves::migration"),
    ("flocker::agent::operations", "flocker_releases"),
    ("flocker::agent::operations::transfer", "flocker_transfers"),
    ("flocker::agent::restore_point", "flocker_releases::restore_point"),
    ("flocker::agent::snapshot", "flocker_snapshots"),
    ("flocker::cli", "flocker_cli"),
    ("flocker::restic", "flocker_restic"),
    ("flocker::supervisor", "flocker_tasks::supervisor"),
    ("flocker::transfer", "flocker_protocol"),
];

/// The directives that a filter needs in addition, for the modules that it names by a former path.
pub(super) fn for_moved_modules(filter: &str) -> Vec<String> {
    let mut added = Vec::new();
    let mut directives: Vec<_> = filter
        .split(',')
        .filter(|directive| directive.starts_with("flocker::"))
        .map(|directive| directive.split_at(directive.find('=').unwrap_or(directive.len())))
        .collect();
    // Of two directives for one target the later counts, so the more specific comes last.
    directives.sort_by_key(|(target, _)| target.len());
    for (target, level) in directives {
        let containing = MOVED.iter().rev().find_map(|(former, current)| {
            Some(format!("{current}{}{level}", target.strip_prefix(former)?))
        });
        let contained =
            MOVED.iter().filter(|(former, _)| *former != target && former.starts_with(target));
        added.extend(containing);
        added.extend(contained.map(|(_, current)| format!("{current}{level}")));
    }
    added
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_path_selects_the_same_code() {
        let added = for_moved_modules;
        assert_eq!(added("info,flocker::agent::volume=debug"), ["flocker_agent::volume=debug"]);
        assert_eq!(added("flocker::agent::backup::job"), ["flocker_backup::job"]);
        assert_eq!(
            added("flocker::agent::ingress=off"),
            ["flocker_routes::ports=off", "flocker_floating=off"]
        );
        assert!(added("flocker::agent=debug").contains(&"flocker_snapshots=debug".to_owned()));
        let specific = added("flocker::agent::backup=trace,flocker::agent=off");
        assert_eq!(specific.last().unwrap(), "flocker_backup=trace");
        assert_eq!(added("warn,flocker=debug,flocker_gossip=trace"), [""; 0]);
    }
}
