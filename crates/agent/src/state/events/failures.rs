//! The most recent failures of each service. Their texts are for display only.

use std::collections::{BTreeMap, VecDeque};

use flocker_api::ServiceFailure;
use flocker_base::{Name, ServiceId, WallTime};

/// The most that are kept of one service.
const MAX_PER_SERVICE: usize = 5;
/// The most services of which any are kept.
const MAX_SERVICES: usize = 10_000;
/// The longest text of one.
const MAX_CHARACTERS: usize = 1_000;

/// The newest failures, each service's newest last.
#[derive(Debug, Default)]
pub(super) struct Failures(BTreeMap<ServiceId, Record>);

#[derive(Debug, Default)]
pub(super) struct Record {
    recent: VecDeque<ServiceFailure>,
    /// Whether any was more than a slow start.
    pub(super) has_fault: bool,
    /// Whether the newest no longer explains why the service is down.
    is_resolved: bool,
}

impl Failures {
    /// Adds one. The same again counts up the one before.
    pub(super) fn add(
        &mut self,
        service: ServiceId,
        node: &Name,
        at: WallTime,
        text: &str,
    ) -> &mut Record {
        if self.0.len() >= MAX_SERVICES && !self.0.contains_key(&service) {
            let oldest =
                self.0.iter().min_by_key(|(_, record)| record.recent.back().map(|last| last.at));
            if let Some(oldest) = oldest.map(|(id, _)| *id) {
                self.0.remove(&oldest);
            }
        }
        let record = self.0.entry(service).or_default();
        record.is_resolved = false;
        let all = &mut record.recent;
        let text: String = text.chars().take(MAX_CHARACTERS).collect();
        match all.back_mut().filter(|last| last.text == text) {
            Some(last) => (last.at, last.times) = (at, last.times.saturating_add(1)),
            None => all.push_back(ServiceFailure { at, node: node.clone(), times: 1, text }),
        }
        if all.len() > MAX_PER_SERVICE {
            all.pop_front();
        }
        record
    }

    pub(super) fn has_fault(&self, service: ServiceId) -> bool {
        self.0.get(&service).is_some_and(|record| record.has_fault)
    }

    pub(super) fn resolve(&mut self, service: ServiceId) {
        if let Some(record) = self.0.get_mut(&service) {
            record.is_resolved = true;
        }
    }

    pub(super) fn is_unresolved(&self, service: ServiceId) -> bool {
        self.0.get(&service).is_some_and(|record| !record.is_resolved)
    }

    /// The newest text of each service.
    pub(super) fn newest(&self) -> Vec<(ServiceId, String)> {
        let newest = |(id, record): (&ServiceId, &Record)| {
            record.recent.back().map(|last| (*id, last.text.clone()))
        };
        self.0.iter().filter_map(newest).collect()
    }

    /// A service's, the newest first.
    pub(super) fn of(&self, service: ServiceId) -> Vec<ServiceFailure> {
        self.0.get(&service).into_iter().flat_map(|record| &record.recent).rev().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_are_kept_and_the_same_again_is_counted() {
        let (mut failures, node) = (Failures::default(), Name::new("a").expect("a name"));
        let id = |n: u32| {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&n.to_be_bytes());
            ServiceId::from_bytes(bytes)
        };
        for (second, text) in ["1", "2", "2", "3", "4", "5", "6"].iter().enumerate() {
            let at = WallTime::from_millis(second as u64);
            failures.add(id(1), &node, at, text);
        }
        let kept = failures.of(id(1));
        let shown: Vec<_> = kept.iter().map(|it| (it.text.as_str(), it.times)).collect();
        assert_eq!(failures.newest(), [(id(1), "6".to_owned())]);
        assert_eq!(shown, [("6", 1), ("5", 1), ("4", 1), ("3", 1), ("2", 2)]);
        failures.add(id(2), &node, WallTime::from_millis(9), &"é".repeat(5_000));
        assert_eq!(failures.of(id(2))[0].text.chars().count(), MAX_CHARACTERS);
        for n in 10..10_020 {
            failures.add(id(n), &node, WallTime::from_millis(u64::from(n)), "x");
        }
        assert_eq!(failures.0.len(), MAX_SERVICES);
        assert!(failures.of(id(1)).is_empty(), "the oldest gives way");
    }
}
