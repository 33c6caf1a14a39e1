//! The audit log. Every node has the entries of all nodes. An entry changes once, when its call ends, so two copies
//! merge without a conflict.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flocker_base::{StoreId, WallTime};
use flocker_documents::access::{AuditEntry, AuditResult};
use flocker_documents::{ApiError, ErrorCode};
use serde::{Deserialize, Serialize};

pub mod describe;

pub const MAX_ACCEPTED: usize = 10_000;
pub const MAX_REFUSED: usize = 2_000;
const MAX_STARTED: usize = 1_000;
const MAX_AGE: Duration = Duration::from_secs(366 * 24 * 3600);
const MAX_REASON_CHARS: usize = 300;

/// When a call began, on which node, and its number there.
pub type Id = (WallTime, StoreId, u64);

/// When a node has opened its log, and a version of that. The count restarts with the agent.
pub type Cursor = (WallTime, u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    pub store: StoreId,
    pub number: u64,
    #[serde(flatten)]
    pub entry: AuditEntry,
}

impl Stored {
    pub const fn id(&self) -> Id {
        (self.entry.at, self.store, self.number)
    }

    /// `None` means success.
    #[must_use]
    pub fn ended(mut self, error: Option<&ApiError>) -> Self {
        let code = error.map(|error| error.code);
        self.entry.code = code;
        self.entry.result = match code {
            None => AuditResult::Succeeded,
            Some(
                ErrorCode::NotPermitted
                | ErrorCode::Usage
                | ErrorCode::BadManifest
                | ErrorCode::NotFound,
            ) => AuditResult::Refused,
            Some(_) => AuditResult::Failed,
        };
        let denial = error.filter(|error| error.code == ErrorCode::NotPermitted);
        self.entry.reason = denial.map(|error| printable(&error.message, MAX_REASON_CHARS));
        self
    }
}

fn printable(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[derive(Debug, Default)]
pub struct Log {
    /// Each with the version of the log that added it.
    entries: BTreeMap<Id, (u64, Stored)>,
    version: u64,
}

impl Log {
    /// Increases with every entry that is added or ended.
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Oldest first.
    pub fn entries(&self) -> impl Iterator<Item = &Stored> {
        self.entries.values().map(|(_, stored)| stored)
    }

    pub fn merge(&mut self, entries: impl IntoIterator<Item = Stored>, now: WallTime) {
        for new in entries {
            let has_started = |stored: &Stored| stored.entry.result == AuditResult::Started;
            let old = self.entries.get(&new.id());
            if old.is_none_or(|(_, old)| has_started(old) && !has_started(&new)) {
                self.version += 1;
                self.entries.insert(new.id(), (self.version, new));
            }
        }
        self.trim(now);
    }

    /// At most so many of the chosen entries that have changed after a version, and the version that they reach.
    pub fn after(
        &self,
        version: u64,
        most: usize,
        is_chosen: impl Fn(&Stored) -> bool,
    ) -> (Vec<Stored>, u64) {
        let mut newer: Vec<_> = self
            .entries
            .values()
            .filter(|(at, stored)| *at > version && is_chosen(stored))
            .collect();
        newer.sort_by_key(|(at, _)| *at);
        let reached = newer.get(most).map_or(self.version, |(first_left, _)| first_left - 1);
        (newer.into_iter().take(most).map(|(_, stored)| stored.clone()).collect(), reached)
    }

    /// Refused calls have room of their own. In each class, the caller with the most entries loses its oldest, so a
    /// flood pushes out only its own caller's.
    fn trim(&mut self, now: WallTime) {
        self.entries.retain(|(at, ..), _| now.saturating_since(*at) <= MAX_AGE);
        let classes: [(usize, &[AuditResult]); 3] = [
            (MAX_ACCEPTED, &[AuditResult::Succeeded, AuditResult::Failed]),
            (MAX_REFUSED, &[AuditResult::Refused]),
            (MAX_STARTED, &[AuditResult::Started]),
        ];
        for (limit, results) in classes {
            let members = || self.entries().filter(|stored| results.contains(&stored.entry.result));
            let excess = members().count().saturating_sub(limit);
            if excess == 0 {
                continue;
            }
            let mut by_caller: BTreeMap<&str, VecDeque<Id>> = BTreeMap::new();
            for stored in members() {
                by_caller.entry(&stored.entry.by).or_default().push_back(stored.id());
            }
            let evict = |_| by_caller.values_mut().max_by_key(|ids| ids.len())?.pop_front();
            let evicted: Vec<Id> = (0..excess).filter_map(evict).collect();
            for id in evicted {
                self.entries.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::Name;

    use super::*;

    const NOW: WallTime = WallTime::from_millis(1_800_000_000_000);

    fn started(by: &str, number: usize) -> Stored {
        let mut entry =
            AuditEntry::new(NOW, Name::new("eu-1").expect("a name"), "deploy".to_owned());
        by.clone_into(&mut entry.by);
        Stored { store: StoreId::from_bytes([1; 16]), number: number as u64, entry }
    }

    #[test]
    fn a_flood_pushes_out_neither_accepted_calls_nor_those_of_others() {
        let mut log = Log::default();
        let denied = ApiError::new(ErrorCode::NotPermitted, "no");
        log.merge([started("ada", 0).ended(None), started("ada", 1).ended(Some(&denied))], NOW);
        log.merge(
            (2..30_000).map(|n| started("ci", n).ended((n > 15_000).then_some(&denied))),
            NOW,
        );
        let count = |by: &str, result| {
            log.entries().filter(|it| it.entry.by == by && it.entry.result == result).count()
        };
        assert_eq!(
            [AuditResult::Succeeded, AuditResult::Refused].map(|it| count("ada", it)),
            [1, 1]
        );
        assert_eq!(count("ci", AuditResult::Succeeded), MAX_ACCEPTED - 1);
        assert_eq!(count("ci", AuditResult::Refused), MAX_REFUSED - 1);
        log.merge([], NOW + MAX_AGE + Duration::from_secs(1));
        assert_eq!(log.entries().count(), 0);
    }

    #[test]
    fn a_copy_made_page_by_page_has_each_call_with_its_end() {
        let (mut log, mut copy, mut version) = (Log::default(), Log::default(), 0);
        log.merge((0..7).map(|n| started("ci", n)), NOW);
        log.merge([started("ci", 2).ended(None), started("ci", 2)], NOW);
        while version < log.version() {
            let (page, reached) = log.after(version, 3, |_| true);
            copy.merge(page, NOW);
            version = reached;
        }
        assert!(copy.entries().eq(log.entries()));
        assert_eq!(copy.entries().nth(2).map(|it| it.entry.result), Some(AuditResult::Succeeded));
    }

    #[test]
    fn only_the_text_of_a_denial_is_kept() {
        let reason = |code| started("ci", 0).ended(Some(&ApiError::new(code, "a\nb"))).entry.reason;
        assert_eq!(reason(ErrorCode::NotPermitted).as_deref(), Some("a b"));
        assert_eq!(reason(ErrorCode::Usage), None);
    }
}
