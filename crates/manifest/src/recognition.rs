//! Recognizes the services of one project that replicate one another, by their images, commands, variables and
//! configuration files. Pure.
//!
//! A member never fails over, so a wrong guess does harm. A cluster is certain only if its servers are named to
//! one another. With less evidence it has a [`Doubt`], and is only advised.

mod candidate;
mod guess;
mod kinds;
mod links;
mod mentions;
mod primary;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub use candidate::{Candidate, needs_majority};
pub use guess::{Doubt, Guess};
use kinds::{KINDS, Kind};
use links::{Known, Server};

/// Services that seem to replicate one another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cluster {
    /// The name of their software.
    pub kind: String,
    /// The indices of the services. A doubtful cluster may include the members of a certain one.
    pub members: Vec<usize>,
    /// Why they are only advised.
    pub doubt: Option<Doubt>,
}

/// Each certain cluster of known software: its kind, and the indices of its services.
#[must_use]
pub fn recognize(all: &[Candidate]) -> Vec<(&'static str, Vec<usize>)> {
    Survey::of(all).certain()
}

/// A project's services, and whom each of them names.
#[derive(Debug)]
pub struct Survey<'a>(Vec<Server<'a>>);

impl<'a> Survey<'a> {
    /// Reads the settings of all services, including jobs and clients.
    #[must_use]
    pub fn of(all: &'a [Candidate]) -> Self {
        Self(links::servers(all))
    }

    /// The one of these members that the others copy, if it is PostgreSQL, MySQL or Redis and nothing elects another.
    #[must_use]
    pub fn fixed_primary(&self, members: &[usize]) -> Option<usize> {
        primary::fixed(&self.0, members)
    }

    /// Whether nothing elects among these members, and their primary may be any instance of a set.
    #[must_use]
    pub fn is_unelected_set(&self, members: &[usize]) -> bool {
        primary::is_unelected_set(&self.0, members)
    }

    /// The clusters, in the order of their evidence.
    #[must_use]
    pub fn clusters(&self) -> Vec<Cluster> {
        let certain = |(kind, members): (&str, Vec<usize>)| {
            let doubt = self.is_unelected_set(&members).then_some(Doubt::Unelected);
            Cluster { kind: kind.to_owned(), members, doubt }
        };
        let mut found: Vec<_> = self.certain().into_iter().map(certain).collect();
        self.add_general(&mut found, None, Server::is_mutual_peer);
        for kind in KINDS {
            let taken = members_of(&found);
            let of_others = members_of(found.iter().filter(|other| other.kind != kind.name));
            for members in self.connect_known(kind, &of_others, Known::resembles) {
                if members.iter().any(|index| !taken.contains(index)) {
                    let kind = kind.name.to_owned();
                    found.push(Cluster { kind, members, doubt: Some(Doubt::Unnamed) });
                }
            }
        }
        self.add_general(&mut found, Some(Doubt::Purpose), Server::names_sibling);
        // A cluster of unknown software may be another's coordinator.
        let mut coordinators = members_of(&found);
        coordinators.retain(|index| !self.0[*index].own.is_known());
        coordinators.extend(self.0.iter().filter(|one| one.coordinates()).map(|one| one.index));
        self.add_general(&mut found, Some(Doubt::Coordinator), |one, other| {
            one.shares_coordinator(other, &coordinators)
        });
        self.add_general(&mut found, Some(Doubt::Names), Server::is_called_replica_of);
        found
    }

    fn certain(&self) -> Vec<(&'static str, Vec<usize>)> {
        let mut found = Vec::new();
        let mut taken = BTreeSet::new();
        for kind in KINDS {
            for members in self.connect_known(kind, &taken, Known::replicates) {
                taken.extend(members.iter().copied());
                let is_voter = |index: &usize| {
                    kind.voters.is_some_and(|(_, marker)| self.0[*index].own.has_any(&[marker]))
                };
                let (voters, others): (Vec<_>, Vec<_>) = members.into_iter().partition(is_voter);
                found.extend(kind.voters.map(|(name, _)| (name, voters)));
                found.push((kind.name, others));
            }
        }
        found.retain(|(_, members)| self.has_several(members));
        found
    }

    fn has_several(&self, members: &[usize]) -> bool {
        members.iter().map(|index| self.0[*index].own.instances).sum::<usize>() > 1
    }

    fn free(&self, taken: &BTreeSet<usize>) -> Vec<&Server<'a>> {
        self.0.iter().filter(|one| one.own.may_be_member && !taken.contains(&one.index)).collect()
    }

    fn connect_known<'s>(
        &'s self,
        kind: &'static Kind,
        taken: &BTreeSet<usize>,
        is_linked: impl Fn(&Known<'s>, &Known<'s>) -> bool,
    ) -> Vec<Vec<usize>> {
        let servers = self.free(taken).into_iter().filter(|one| one.own.runs(kind.programs));
        self.connect(servers.map(|one| (one.index, Known::of(one, kind))).collect(), is_linked)
    }

    /// Adds the clusters that a sign of any software finds among the remaining services.
    fn add_general(
        &self,
        found: &mut Vec<Cluster>,
        doubt: Option<Doubt>,
        is_linked: impl Fn(&Server<'a>, &Server<'a>) -> bool,
    ) {
        let free =
            self.free(&members_of(&*found)).into_iter().map(|one| (one.index, one)).collect();
        let clusters = self.connect(free, |one: &&Server<'a>, other: &&Server<'a>| {
            one.own.software == other.own.software && is_linked(one, other)
        });
        for members in clusters {
            found.push(Cluster { kind: self.0[members[0]].own.software.clone(), members, doubt });
        }
    }

    /// The connected components with several instances. A set alone is one if it is linked to itself.
    fn connect<T>(
        &self,
        mut left: Vec<(usize, T)>,
        is_linked: impl Fn(&T, &T) -> bool,
    ) -> Vec<Vec<usize>> {
        let mut found = Vec::new();
        left.reverse();
        while let Some(first) = left.pop() {
            let is_linked_to_itself = is_linked(&first.1, &first.1);
            let mut members = Vec::new();
            let mut reached = vec![first];
            while let Some((index, member)) = reached.pop() {
                members.push(index);
                reached.extend(left.extract_if(.., |(other_index, other)| {
                    (is_linked(&member, other) || is_linked(other, &member))
                        && self.0[index].own.reaches(self.0[*other_index].own)
                }));
            }
            members.sort_unstable();
            if (members.len() > 1 || is_linked_to_itself) && self.has_several(&members) {
                found.push(members);
            }
        }
        found
    }
}

fn members_of<'a>(clusters: impl IntoIterator<Item = &'a Cluster>) -> BTreeSet<usize> {
    clusters.into_iter().flat_map(|cluster| cluster.members.iter().copied()).collect()
}
