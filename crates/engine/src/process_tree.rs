//! All processes of a service, also those that left its process group: each child of PostgreSQL makes a session of its
//! own, and writes its title over the marks in its environment.
//!
//! Who left is known by descent, or by the service's control group if it is in one. Without one, a process that has
//! lost its parent is not found. It must never be stopped: whoever lets the service run on, mostly another process,
//! would not find it either. To find descendants all processes of the machine are looked at, so that is done once for
//! many services, and as seldom as can be.

use std::collections::BTreeSet;
use std::io;

use rustix::process::Signal;

use super::ProcessGroup;
use super::cgroup::Cgroup;
use super::group::{Sent, Stat, every_pid};

/// Before a service is killed it is looked this often at most who has just been started in it.
const MAX_LOOKS: usize = 5;

/// All processes of the machine that this one may see, by their parents.
#[derive(Debug, Default)]
pub(crate) struct Look(Vec<Stat>);

impl Look {
    /// # Errors
    /// When `/proc` cannot be read.
    pub(crate) fn take() -> io::Result<Self> {
        let mut all = Vec::new();
        for pid in every_pid()? {
            all.extend(Stat::look(pid)?);
        }
        Ok(Self::of(all))
    }

    fn of(mut all: Vec<Stat>) -> Self {
        all.sort_unstable_by_key(|one| (one.parent, one.pid));
        Self(all)
    }

    pub(crate) fn all(&self) -> &[Stat] {
        &self.0
    }

    /// The group's processes, and then all that descend from them, parents first. Nobody if the group is not proven
    /// to be ours.
    ///
    /// # Errors
    /// When `/proc` cannot be read.
    pub(crate) fn family(&self, group: &ProcessGroup) -> io::Result<Vec<Stat>> {
        Ok(if group.proof()? { self.descent(group.leader) } else { Vec::new() })
    }

    /// The processes of a group and their descendants. The caller has to prove that they are ours.
    pub(crate) fn descent(&self, group: u32) -> Vec<Stat> {
        let own = std::process::id();
        let mut family: Vec<Stat> =
            self.0.iter().filter(|one| one.group == group).copied().collect();
        let mut next = 0;
        while let Some(parent) = family.get(next).copied() {
            next += 1;
            let first = self.0.partition_point(|one| one.parent < parent.pid);
            let children = self.0[first..].iter().take_while(|one| one.parent == parent.pid);
            let mut left = children.filter(|one| one.group != group && one.pid != own).peekable();
            // They are another's if its number was given away while the processes were looked at.
            let is_another = |now: Stat| now.start_ticks != parent.start_ticks;
            if left.peek().is_some() && !Stat::read(parent.pid).is_some_and(is_another) {
                family.extend(left);
            }
        }
        family
    }
}

/// Who is in a control group, the oldest first.
///
/// # Errors
/// What the system said.
pub(crate) fn enclosed(cgroup: &Cgroup) -> io::Result<Vec<Stat>> {
    let own = std::process::id();
    let pids = cgroup.pids()?.into_iter().filter(|pid| *pid != own);
    let mut found: Vec<Stat> = pids.filter_map(Stat::read).collect();
    // The number of one that has ended may have been given to a stranger before it was read.
    let there: BTreeSet<u32> = cgroup.pids()?.into_iter().collect();
    found.retain(|one| there.contains(&one.pid));
    found.sort_unstable_by_key(|one| (one.start_ticks, one.pid));
    Ok(found)
}

/// Whether this process is in one of these groups, or descends from one that is.
pub(crate) fn is_of(pid: u32, groups: &[ProcessGroup]) -> bool {
    let parent = |one: &Stat| Stat::read(one.parent);
    std::iter::successors(Stat::read(pid), parent)
        .any(|one| groups.iter().any(|group| group.leader == one.group && group.is_proven()))
}

/// Stops those of a family that have left its group, which was told to stop already; to be said again until it answers
/// that all stand still. Each is stopped only after its parent: a shell that saw its job stop would take that for its
/// user's wish, and who waits for a child to become another program can't stop before it has.
///
/// # Errors
/// What the system said.
pub(crate) fn halt(family: &[Stat], group: &ProcessGroup) -> io::Result<bool> {
    let mut moving = BTreeSet::new();
    for one in family.iter().filter_map(Stat::again).filter(|now| !now.stands_still()) {
        if one.group != group.leader && !moving.contains(&one.parent) {
            one.signal(Signal::STOP)?;
        }
        moving.insert(one.pid);
    }
    Ok(moving.is_empty())
}

/// Lets a family run on, children before their parents, which then never see them stopped.
///
/// # Errors
/// What the system said. As many as can be run on.
pub(crate) fn release(family: &[Stat], group: &ProcessGroup) -> io::Result<Sent> {
    let mut told = Ok(Sent::NothingOfOurs);
    for one in family.iter().rev().filter(|one| one.group != group.leader) {
        told = told.and(one.signal(Signal::CONT));
    }
    let sent = group.signal(Signal::CONT)?;
    told.map(|_| sent)
}

/// Who has left these groups, which are to be killed next: when its parent has ended, nobody knows any more whose a
/// process is. All are stopped, so that none is started meanwhile.
pub(crate) fn round_up(groups: &[ProcessGroup]) -> Vec<Stat> {
    // Who can't be stopped can't be killed either, and that is when it is told.
    groups.iter().for_each(|group| drop(group.signal(Signal::STOP)));
    let (mut known, mut found) = (BTreeSet::new(), Vec::new());
    let looks = if groups.is_empty() { 0 } else { MAX_LOOKS };
    for _ in 0..looks {
        let Ok(look) = Look::take() else { break };
        let mut fresh = Vec::new();
        for group in groups {
            let family = look.family(group).unwrap_or_default().into_iter();
            let left = family.filter(|one| one.group != group.leader);
            fresh.extend(left.filter(|one| known.insert(one.place())));
        }
        let moving: Vec<&Stat> = fresh.iter().filter(|one| !one.stands_still()).collect();
        moving.iter().for_each(|one| drop(one.signal(Signal::STOP)));
        let are_all = moving.is_empty();
        found.append(&mut fresh);
        if are_all {
            break;
        }
    }
    found
}

/// One service's processes, as its engine stops them again and again.
#[derive(Debug)]
pub(super) struct Family {
    group: ProcessGroup,
    cgroup: Option<Cgroup>,
    /// Who was found so far, parents first: they need not be looked for before they are stopped, nor at all before they
    /// run on.
    known: Vec<Stat>,
}

impl Family {
    pub(super) fn new(group: ProcessGroup, cgroup: Option<Cgroup>) -> Self {
        Self { group, cgroup, known: Stat::read(group.leader).into_iter().collect() }
    }

    /// Begins to stop it. [`Self::is_still`] does the rest.
    pub(super) fn stop(&mut self) -> io::Result<()> {
        // Also one that has lost its parent: it stands still, and is to run on with the others.
        self.known.retain(Stat::lives_on);
        self.group.signal(Signal::STOP).map(drop)
    }

    /// Whether all that is to stop stands still: to be asked until it is so.
    pub(super) fn is_still(&mut self) -> io::Result<bool> {
        if !halt(&self.known, &self.group)? {
            return Ok(false);
        }
        let (any, fresh) = self.learn()?;
        // The kernel stops a group with whatever is being started in it. Who was outside and ran until now may have
        // started others that this look has missed.
        let only_group = fresh.iter().all(|one| one.group == self.group.leader);
        Ok(any && only_group && halt(&fresh, &self.group)?)
    }

    /// Looks who belongs to it: whether anybody does, and who was not known.
    pub(super) fn learn(&mut self) -> io::Result<(bool, Vec<Stat>)> {
        let mut family = match &self.cgroup {
            Some(cgroup) => enclosed(cgroup)?,
            None => Look::take()?.family(&self.group)?,
        };
        family.retain(Stat::is_living);
        let any = !family.is_empty();
        let known: BTreeSet<_> = self.known.iter().map(Stat::place).collect();
        family.retain(|one| !known.contains(&one.place()));
        self.known.extend(&family);
        Ok((any, family))
    }

    pub(super) fn release(&self) -> io::Result<()> {
        release(&self.known, &self.group).map(drop)
    }

    /// Kills it. If it is in a control group, that is to be killed as well: it has those who are not known here.
    pub(super) fn kill(&mut self) -> io::Result<()> {
        if self.cgroup.is_none() {
            self.known.extend(round_up(&[self.group]));
        }
        let sent = self.group.signal(Signal::KILL);
        let group = self.group.leader;
        self.known.retain(|one| {
            one.group != group && matches!(one.signal(Signal::KILL), Ok(Sent::Delivered))
        });
        sent.map(drop)
    }

    /// Whether nothing is left of it, after it was killed.
    pub(super) fn is_gone(&self) -> bool {
        self.group.is_gone() && !self.known.iter().any(Stat::lives_on)
    }
}

#[cfg(test)]
mod tests;
