//! The order in which an ensemble grows and shrinks. Pure.
//!
//! New members start before old ones restart. Members that a release removes leave in two steps:
//!
//! 1. Those go that the old configuration can spare, which leaves it a majority and one more. From five to
//!    three, four remain, and these cannot form separate majorities of both configurations.
//! 2. The rest go once the staying members have restarted with the new configuration.

use std::collections::HashSet;

use flocker_base::{Name, ServiceId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::lifecycle::{self, Phase};
use flocker_records::{ensembles, updates};
use flocker_releases_core::definitions::{Definitions, owns};
use flocker_releases_core::passes::{self, Work};
use flocker_releases_core::target::Target;

#[cfg(test)]
mod tests;

use super::pairs::Pair;
use super::turns::Wait;
use crate::rpc::MemberState;

/// Members with their states. One that is down has none.
pub(crate) type States = [(Name, Option<MemberState>)];

fn project_of<'a>(view: &'a MapView, service: &ServiceSpec) -> Option<&'a Name> {
    view.projects().find(|project| owns(project, service)).map(|project| &project.spec.name)
}

fn are_siblings(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    one.options().ensemble().is_some_and(|name| other.options().ensemble() == Some(name))
}

/// The release of a member's project, while it is being applied.
fn unfinished_release(view: &MapView, member: &ServiceSpec) -> Option<(Target, Work)> {
    member.options().ensemble()?;
    let project = project_of(view, member)?;
    let work = passes::unfinished(view, project)?;
    Some((Target::read(view, project)?, work))
}

/// The definitions of the releases that have this service, newest first.
fn releases_with<'a>(
    view: &'a MapView,
    service: &'a ServiceSpec,
) -> impl Iterator<Item = Definitions> + 'a {
    let bodies = project_of(view, service).into_iter().flat_map(move |project| {
        let all = flocker_releases_core::whole(view, project).into_iter();
        all.filter_map(move |release| release.body(view, project))
    });
    bodies.map(|body| body.definitions).filter(move |all| all.services.contains_key(&service.name))
}

/// A sibling that the current release adds, and whose record has yet to arrive.
pub(crate) fn unwritten(view: &MapView, member: &ServiceSpec) -> Option<Name> {
    let (target, work) = unfinished_release(view, member)?;
    let mut siblings = target.body.definitions.specs().filter(|other| are_siblings(member, other));
    siblings
        .find(|other| work.has_service(&other.name) && view.service_named(&other.name).is_none())
        .map(|other| other.name.clone())
}

/// The siblings that were added after this member, are to start before it restarts, and have never been healthy.
pub(crate) fn newcomers(view: &MapView, member: &ServiceSpec) -> Vec<Name> {
    let is_new = |other: &&ServiceSpec| {
        other.id != member.id
            && are_siblings(member, other)
            && !other.stopped
            && lifecycle::progress(view, other.id).healthy.is_none()
            && !needs_an_update(view, other)
            && releases_with(view, member).any(|all| !all.services.contains_key(&other.name))
    };
    let siblings = ensembles::siblings(view, member).into_iter();
    siblings.filter(is_new).map(|other| other.name.clone()).collect()
}

/// Whether a member waits for a service, such as a migration job, that in turn waits for a sibling.
fn needs_an_update(view: &MapView, member: &ServiceSpec) -> bool {
    let mut seen = HashSet::new();
    let mut waiting = vec![member];
    while let Some(service) = waiting.pop() {
        let Phase::Waiting(dependency) = lifecycle::phase(view, service) else { continue };
        let needed = lifecycle::named(view, &dependency.service);
        if needed.iter().any(|other| are_siblings(member, other)) {
            return true;
        }
        waiting.extend(needed.into_iter().filter(|other| seen.insert(other.id)));
    }
    false
}

/// An ensemble from which the current release removes members.
#[derive(Clone, Debug)]
pub struct Shrink {
    /// The old configuration, with the members that have left already.
    before: Vec<Name>,
    /// The new configuration.
    pub staying: Vec<Name>,
    /// In the order of their removal, which leaves no gap in a set's numbers.
    pub(crate) leaving: Vec<Name>,
    /// Whether the staying members have their new definitions, and no update is pending.
    is_updated: bool,
}

impl Shrink {
    /// `None` also if there is no majority to keep.
    pub fn of(view: &MapView, member: &ServiceSpec) -> Option<Self> {
        #[derive(PartialEq, Eq, Hash)]
        struct Member(ServiceId);

        if view.service(&member.id).is_some_and(|listed| listed.spec == *member) {
            view.memoized(Member(member.id), || Self::read(view, member))
        } else {
            Self::read(view, member)
        }
    }

    fn read(view: &MapView, member: &ServiceSpec) -> Option<Self> {
        let (target, _) = unfinished_release(view, member)?;
        let counts =
            |other: &ServiceSpec| are_siblings(member, other) && !ensembles::was_setup(view, other);
        let members = |all: &Definitions| -> Vec<Name> {
            all.specs().filter(|other| counts(other)).map(|other| other.name.clone()).collect()
        };
        let wanted = &target.body.definitions;
        // A member that is renamed must give its volume up before its successor starts.
        let has_successor = |old: &ServiceSpec| {
            wanted.specs().any(|new| new.name == old.name || new.volume_id() == old.volume_id())
        };
        let mut leaving = target.surplus(view);
        leaving.retain(|old| counts(old) && !has_successor(old));
        leaving.sort_by_key(|old| (old.member.as_ref().map(|own| own.number), old.name.clone()));
        let before = members(&releases_with(view, leaving.last()?).next()?);
        let staying = members(wanted);
        let is_updated = wanted.specs().filter(|new| counts(new)).all(|new| {
            view.service(&new.id).is_some_and(|listed| {
                updates::is_same(&listed.written(), new) && updates::pending(view, listed).is_none()
            })
        });
        let keeps_majority = before.len() > 2
            && staying.iter().any(|name| before.contains(name))
            && !target.body.has_new_data
            && Pair::of(view, member).is_none();
        let leaving = leaving.into_iter().rev().map(|old| old.name).collect();
        keeps_majority.then_some(Self { before, staying, leaving, is_updated })
    }

    /// The member that is to be removed now. `all` has every member.
    pub(crate) fn next_to_leave(&self, all: &States) -> Option<&Name> {
        if count(all, &self.staying, |state| state.is_up) < self.staying.len() {
            return None;
        }
        if self.is_updated && count(all, &self.staying, |state| state.pending.is_some()) == 0 {
            return self.first_leaving(all, |_| true).or_else(|| self.leaving.first());
        }
        // The database may have expelled it already.
        let failed = self.first_leaving(all, |state| state.is_failing || state.is_stalled);
        failed.or_else(|| self.spare(all, |state| state.is_up))
    }

    /// A leaving member without which the old configuration has a majority, and one more, that pass this test.
    /// A single staying member would be a majority beside the old one, so then all leave before it restarts.
    fn spare(&self, all: &States, test: impl Fn(MemberState) -> bool) -> Option<&Name> {
        let first = self.first_leaving(all, |_| true)?;
        let is_alone = self.staying.len() == 1;
        let needed = if is_alone { self.leaving.len() } else { self.before.len() / 2 + 2 };
        (count(all, &self.before, test) > needed).then_some(first)
    }

    fn first_leaving(&self, all: &States, test: impl Fn(MemberState) -> bool) -> Option<&Name> {
        self.leaving.iter().find(|name| state_of(all, name).is_some_and(&test))
    }

    /// Why a member must not go down while the others are in these states.
    pub(crate) fn majority_wait(&self, others: &States) -> Option<Wait> {
        [&self.before, &self.staying].into_iter().find_map(|members| {
            let (down, _) =
                others.iter().find(|(name, state)| state.is_none() && members.contains(name))?;
            (count(others, members, |_| true) * 2 <= members.len())
                .then(|| Wait::NoMajority(down.clone()))
        })
    }

    /// Why no member may restart yet.
    pub(crate) fn restart_wait(&self, all: &States) -> Option<Wait> {
        self.spare(all, |_| true).cloned().map(Wait::Removal)
    }

    /// A member may be unable to follow a primary that its new configuration lacks.
    pub(crate) fn election_wait(&self, primary: Option<&Name>, others: &States) -> Option<Wait> {
        let Some(primary) = primary else { return Some(Wait::Election) };
        let must_step_down = self.leaving.contains(primary)
            && state_of(others, primary).is_some_and(|state| !state.has_stepped_down);
        must_step_down.then(|| Wait::After(primary.clone()))
    }
}

pub(crate) fn state_of(all: &States, member: &Name) -> Option<MemberState> {
    all.iter().find(|(name, _)| name == member)?.1
}

fn count(all: &States, members: &[Name], test: impl Fn(MemberState) -> bool) -> usize {
    members.iter().filter(|name| state_of(all, name).is_some_and(&test)).count()
}
