//! What a command line is allowed to do, and to what, by the manual. Generated and advised commands are read alike.

use crate::projects::{self, Service};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Makes a release from a file.
    Deploy,
    /// Runs another definition.
    Redefine,
    /// Removes services until they are deployed again.
    Undefine,
    /// Leaves services stopped.
    Stop,
    Start,
    /// Stops containers for a while, whatever that does to a majority.
    Interrupt,
    /// Returns data to an earlier state.
    SetBack,
    /// May replace data with other data, or with none.
    Overwrite,
    /// Deletes volumes with their snapshots and branches.
    Delete,
    DropBranch,
    RemoveNode,
    /// Declares nodes gone, which may still run.
    DeclareGone,
    /// Any fault.
    Fault,
    /// A fault that can delay replication, or cause a failover.
    Outage,
    /// A fault that destroys what a node has stored.
    LoseStorage,
}

use Effect::{
    DeclareGone, Delete, Deploy, DropBranch, Interrupt, Overwrite, Redefine, RemoveNode, SetBack,
    Start, Stop, Undefine,
};

/// A command, the flags that it must have, and its effects. The first match counts.
#[rustfmt::skip]
const COMMANDS: &[(&str, &[&str], &[Effect])] = &[
    ("deploy", &["--check"], &[]),
    ("deploy", &["--plan"], &[]),
    ("deploy", &[], &[Deploy, Redefine]),
    ("down", &["--volumes"], &[Interrupt, Redefine, Undefine, Delete]),
    ("down", &["--purge"], &[Interrupt, Redefine, Undefine, Delete]),
    ("down", &[], &[Interrupt, Redefine, Undefine]),
    ("service rm", &[], &[Interrupt, Redefine, Undefine]),
    ("stop", &[], &[Interrupt, Stop]),
    ("service stop", &[], &[Interrupt, Stop]),
    ("start", &[], &[Start]),
    ("service start", &[], &[Start]),
    ("move", &["--force"], &[Interrupt]),
    ("rollback", &["--all", "--data"], &[Interrupt, Redefine, SetBack]),
    ("rollback", &["--data"], &[Redefine, SetBack]),
    ("rollback", &[], &[Redefine]),
    ("snapshot rollback", &[], &[SetBack]),
    ("volume import", &[], &[SetBack, Overwrite]),
    ("volume branch drop", &[], &[DropBranch]),
    ("backup restore", &["--replace", "--no-start"], &[Interrupt, Redefine, SetBack, Stop]),
    ("backup restore", &["--replace"], &[Interrupt, Redefine, SetBack]),
    ("volume promote", &["--force"], &[DeclareGone, SetBack, Overwrite]),
    ("volume promote", &[], &[SetBack, Overwrite]),
    ("service replace", &["--from-replica"], &[Interrupt, SetBack]),
    ("service replace", &[], &[SetBack, Overwrite]),
    ("node rm", &["--force"], &[DeclareGone]),
    ("node rm", &[], &[RemoveNode]),
    ("recover", &["--dry-run"], &[]),
    ("recover", &[], &[DeclareGone]),
];

/// The options whose value is the next word.
const WITH_VALUE: [&str; 10] =
    ["-p", "-f", "-t", "--to", "--at", "--point", "--from", "--gone", "--node", "--replica"];

/// What an action may do, and to what.
#[derive(Clone, Debug, Default)]
pub(crate) struct Effects {
    pub(crate) kinds: &'static [Effect],
    /// The one service or volume that it concerns.
    pub(crate) subject: Option<&'static str>,
    /// The subject's project, if the command names it by its name in the cluster.
    project: Option<&'static str>,
    /// The snapshot whose data it must give.
    pub(crate) snapshot: Option<String>,
    /// The machines that a fault hits, or that a command declares gone.
    pub(crate) nodes: Vec<usize>,
}

impl Effects {
    pub(crate) fn of(line: &str) -> Self {
        let words: Vec<&str> = line.split_whitespace().collect();
        let is_value = |index: usize| index > 0 && WITH_VALUE.contains(&words[index - 1]);
        let plain: Vec<&str> = (0..words.len())
            .filter(|index| !is_value(*index) && !words[*index].starts_with('-'))
            .map(|index| words[index])
            .skip_while(|word| *word == "compose")
            .collect();
        let matches = |(command, flags, _): &&(&str, &[&str], _)| {
            plain.starts_with(&Vec::from_iter(command.split(' ')))
                && flags.iter().all(|flag| words.contains(flag))
        };
        let Some((command, _, kinds)) = COMMANDS.iter().find(matches) else {
            return Self::default();
        };
        let operands = &plain[command.split(' ').count()..];
        let subject = operands.first().and_then(|name| projects::local_name(name));
        let gone = value_of(line, "--gone").or(operands.first().copied()).unwrap_or_default();
        let index = |name: &str| name.strip_prefix('n')?.parse::<usize>().ok()?.checked_sub(1);
        Self {
            kinds: match *command {
                "backup restore" if subject.is_some() => &[SetBack],
                _ => kinds,
            },
            subject,
            project: operands
                .first()
                .filter(|_| !words.contains(&"-p"))
                .and_then(|name| projects::project_of(name)),
            snapshot: operands
                .get(1)
                .filter(|_| *command == "snapshot rollback")
                .map(|id| (*id).to_owned()),
            nodes: gone.split(',').filter_map(index).collect(),
        }
    }

    /// Those of a fault on one machine.
    pub(crate) fn on(node: usize, kinds: &'static [Effect]) -> Self {
        Self { kinds, nodes: vec![node], ..Self::default() }
    }

    pub(crate) fn has(&self, effect: Effect) -> bool {
        self.kinds.contains(&effect)
    }

    /// Whether this effect can reach a service, or for an effect on data, its volume.
    pub(crate) fn reaches(&self, effect: Effect, service: Service) -> bool {
        let Some(subject) = self.subject else { return true };
        if self.project.is_some_and(|project| project != service.project) {
            return false;
        }
        match effect {
            SetBack | Delete | DropBranch => {
                projects::volume_of(subject) == projects::volume_of(service.name)
            }
            _ => subject == service.name,
        }
    }
}

/// The word that follows an option.
pub(crate) fn value_of<'a>(line: &'a str, option: &str) -> Option<&'a str> {
    line.split_whitespace().skip_while(|word| *word != option).nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projects::SHOP;

    const DB: Service = Service { project: SHOP, name: "db" };
    const WORKER: Service = Service { project: SHOP, name: "worker" };

    #[test]
    fn a_command_reaches_only_the_volume_that_it_names() {
        let effects = Effects::of("-p shop rollback app --data --yes");
        assert!(effects.has(SetBack) && effects.reaches(SetBack, WORKER));
        assert!(!effects.reaches(SetBack, DB) && !effects.reaches(Redefine, WORKER));
        assert!(Effects::of("rollback -p shop --all --point db --data").reaches(SetBack, WORKER));
        assert_eq!(Effects::of("-p shop backup restore data --replace").kinds, [SetBack]);
    }

    #[test]
    fn dropping_a_branch_changes_no_live_data() {
        assert_eq!(Effects::of("volume branch drop copy-data before-1 --yes").kinds, [DropBranch]);
    }

    #[test]
    fn a_name_in_the_cluster_belongs_to_one_project() {
        let reaches = |volume| {
            Effects::of(&format!("volume branch drop {volume} b")).reaches(DropBranch, WORKER)
        };
        assert!(reaches("app-volumes"));
        assert!(!reaches("copy-app-volumes") && !reaches("data"));
    }

    #[test]
    fn only_the_named_nodes_are_declared_gone() {
        assert_eq!(Effects::of("recover --gone n2,n4 --yes").nodes, [1, 3]);
        assert_eq!(Effects::of("node rm n3 --force").nodes, [2]);
        assert!(!Effects::of("node rm n3").has(DeclareGone));
    }
}
