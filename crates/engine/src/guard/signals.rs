//! How the guard freezes, thaws and kills: by control group where the engine could make one, else by
//! signals to the process group and to who has left it. It decides nothing.

use std::cell::LazyCell;
use std::io;
use std::path::Path;

use rustix::process::Signal;

use super::table::Action;
use super::wire::Protected;
use crate::cgroup::Cgroup;
use crate::group::{Sent, Stat};
use crate::process_tree::{self, Look};
use crate::{Cgroups, ProcessGroup, mark};

/// One look at all processes for all that is to be done at a time, if any of it needs one.
pub(super) type Sight = LazyCell<io::Result<Look>>;

/// The means.
#[derive(Debug)]
pub(super) struct Hands {
    cgroups: Option<Cgroups>,
}

impl Hands {
    pub(super) fn new(folder: &Path) -> Self {
        Self { cgroups: Cgroups::open(folder) }
    }

    pub(super) fn name(&self) -> &'static str {
        self.cgroups.as_ref().map_or("signals", Cgroups::name)
    }

    fn cgroup(&self, group: &ProcessGroup) -> Option<Cgroup> {
        self.cgroups.as_ref()?.of(group)
    }

    /// To be said again until it stands still: without a control group, who has left the process group is stopped
    /// step by step.
    pub(super) fn freeze(&self, group: &ProcessGroup, sight: &Sight) -> io::Result<Sent> {
        if let Some(cgroup) = self.cgroup(group) {
            return cgroup.freeze().map(|()| Sent::Delivered);
        }
        let sent = group.signal(Signal::STOP)?;
        process_tree::halt(&family(group, sight)?, group)?;
        Ok(sent)
    }

    /// A control group is thawed in any case: what the engine holds, it holds by signals, or a
    /// container by the group inside.
    pub(super) fn thaw(
        &self,
        group: &ProcessGroup,
        keep_frozen: bool,
        resume: bool,
        sight: &Sight,
    ) -> io::Result<Sent> {
        let cgroup = self.cgroup(group);
        if let Some(cgroup) = &cgroup {
            cgroup.thaw()?;
        }
        match cgroup {
            Some(_) if keep_frozen || !resume => Ok(Sent::Delivered),
            None if keep_frozen => Ok(Sent::NothingOfOurs),
            _ => self.resume(group, sight),
        }
    }

    /// Undoes the engine's freeze. A control group that was fenced or killed stays frozen.
    pub(super) fn resume(&self, group: &ProcessGroup, sight: &Sight) -> io::Result<Sent> {
        match self.cgroup(group) {
            Some(cgroup) if cgroup.has_container_box() => {
                cgroup.container_box().thaw()?;
                group.signal(Signal::CONT)
            }
            Some(cgroup) => process_tree::release(&process_tree::enclosed(&cgroup)?, group),
            None => process_tree::release(&family(group, sight)?, group),
        }
    }

    /// Whether its control group, if it has one, is frozen.
    pub(super) fn is_frozen(&self, group: &ProcessGroup) -> bool {
        self.cgroup(group).is_some_and(|cgroup| cgroup.is_frozen())
    }

    /// Who has left the process groups that are killed by these actions and have no control group: to be killed after
    /// them, but found before.
    pub(super) fn round_up(&self, actions: &[Action]) -> Vec<Stat> {
        let killed = actions.iter().filter_map(|action| match action {
            Action::Kill { protected, .. } => Some(protected.group),
            _ => None,
        });
        let free: Vec<_> = killed.filter(|group| self.cgroup(group).is_none()).collect();
        process_tree::round_up(&free)
    }

    pub(super) fn kill(&self, group: &ProcessGroup) -> io::Result<Sent> {
        let sent = group.signal(Signal::KILL);
        match self.cgroup(group) {
            Some(cgroup) => cgroup.kill().map(|()| Sent::Delivered),
            None => sent,
        }
    }

    /// Whether its control group, if it has one, is empty; an empty one is taken away.
    pub(super) fn is_empty(&self, group: &ProcessGroup) -> bool {
        let Some(cgroup) = self.cgroup(group) else { return true };
        let empty = cgroup.is_empty();
        if empty {
            cgroup.remove();
        }
        empty
    }

    /// Whether a process is of one of these services, however that shows.
    pub(super) fn is_of(&self, pid: u32, held: &[Protected], folder: &Path) -> bool {
        let groups: Vec<ProcessGroup> = held.iter().map(|protected| protected.group).collect();
        let encloses = |cgroup: Cgroup| cgroup.pids().is_ok_and(|pids| pids.contains(&pid));
        process_tree::is_of(pid, &groups)
            || held.iter().any(|Protected { group, epoch, .. }| {
                (group.is_proven() && mark::is_of_start(pid, folder, group.service, *epoch))
                    || self.cgroup(group).is_some_and(encloses)
            })
    }

    /// Those of these that are not seen to stand still. Without a control group a child that left
    /// the process group counts as well, and what cannot be read counts as moving.
    pub(super) fn moving(&self, of: &[Protected], folder: &Path) -> Vec<Protected> {
        let (enclosed, free): (Vec<_>, Vec<_>) =
            of.iter().copied().partition(|protected| self.cgroup(&protected.group).is_some());
        let thawed = |protected: &Protected| {
            self.cgroup(&protected.group).is_none_or(|cgroup| !cgroup.is_frozen())
        };
        let mut moving: Vec<_> = enclosed.into_iter().filter(thawed).collect();
        if !free.is_empty() {
            let look = Look::take().unwrap_or_default();
            let still = |protected: &Protected| {
                let family = look.family(&protected.group).unwrap_or_default();
                let stands = !family.is_empty() && family.iter().all(Stat::stands_still);
                stands && !strays(protected, look.all(), folder)
            };
            moving.extend(free.into_iter().filter(|protected| !still(protected)));
        }
        moving
    }

    /// Kills what is in control groups of this guard that are not of these; says in how many there
    /// was something.
    pub(super) fn kill_others(&self, held: &[ProcessGroup]) -> usize {
        let Some(cgroups) = &self.cgroups else { return 0 };
        let held: Vec<Cgroup> = held.iter().filter_map(|group| cgroups.of(group)).collect();
        let others = cgroups.all().into_iter().filter(|cgroup| !held.contains(cgroup));
        others.filter(|cgroup| !cgroup.is_empty() && cgroup.kill().is_ok()).count()
    }

    pub(super) fn close(&self) {
        if let Some(cgroups) = &self.cgroups {
            cgroups.sweep();
        }
    }
}

fn family(group: &ProcessGroup, sight: &Sight) -> io::Result<Vec<Stat>> {
    let look = (**sight).as_ref();
    look.map_err(|error| io::Error::new(error.kind(), error.to_string()))?.family(group)
}

/// Whether a process of this start that left its group runs.
fn strays(protected: &Protected, all: &[Stat], folder: &Path) -> bool {
    let Protected { group, epoch, .. } = protected;
    let outside = all.iter().filter(|stat| stat.group != group.leader && !stat.stands_still());
    outside
        .map(|stat| stat.pid)
        .any(|pid| pid > 1 && mark::is_of_start(pid, folder, group.service, *epoch))
}

#[cfg(test)]
mod tests;
