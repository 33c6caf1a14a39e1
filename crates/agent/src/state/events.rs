//! The event log: a numbered ring buffer that is saved from time to time. It is for operators only, so a
//! file that cannot be read or written never stops the agent.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_access::owners::Owners;
use flocker_api::{EventEntry, EventList, ServiceFailure};
use flocker_base::sync::locked;
use flocker_base::{Clock, Name, ServiceId, WallTime, durable};
use flocker_engine::stored_failure;
use flocker_gossip::membership::{Event, EventKind};
use flocker_gossip::model::ServiceSpec;
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

mod about;
mod failures;

use super::changes::Changes;
use crate::names::Names;
pub use about::About;
use failures::Failures;

/// The most events that are kept; the oldest give way.
const MAX_EVENTS: usize = 1000;

/// The largest file that is read, in bytes.
const MAX_FILE: u64 = 16 << 20;

/// The longest that a caller may wait for the next event.
const LONGEST_WAIT: Duration = Duration::from_secs(20);

/// Events whose kind begins so are passed on to the other nodes, which cannot observe them.
const SHARED: [&str; 13] = [
    "certificate.",
    "dns.",
    "move.undone",
    "node.availability",
    "placement.",
    "pool.",
    "service.data-kept",
    "service.replaced",
    "service.restarted",
    "snapshots.",
    "volume.expired",
    "volume.promoted",
    "volume.rolled-back",
];
/// The most events that one node passes on at a time.
const MAX_SHARED: usize = 32;
const MAX_IMPORTED_CHARS: usize = 2000;

/// The newest events.
#[derive(Debug, Default)]
pub struct EventLog {
    ring: Mutex<VecDeque<EventEntry>>,
    /// The number of the newest event.
    newest: watch::Sender<u64>,
    /// Those of services that failed, beside all others, which may be many.
    failures: Mutex<Failures>,
    /// Those that the other nodes have yet to be told.
    outbox: Mutex<Vec<EventEntry>>,
    file: Option<PathBuf>,
    /// The number of the newest event in the file.
    saved: AtomicU64,
    /// The same when the agent started.
    loaded: u64,
    names: Names,
}

impl EventLog {
    /// The log in this file, or an empty one.
    pub fn open(file: PathBuf) -> Self {
        let read = File::open(&file).map(|it| BufReader::new(it.take(MAX_FILE))).ok();
        let ring: Option<VecDeque<EventEntry>> =
            read.and_then(|it| serde_json::from_reader(it).ok());
        let mut ring = ring.unwrap_or_default();
        // Release 0.5 stored no project.
        for event in ring.iter_mut().filter(|event| event.project.is_none()) {
            event.text = stored_failure(&event.text);
        }
        let loaded = ring.back().map_or(0, |it| it.sequence);
        let (newest, saved) = (watch::Sender::new(loaded), loaded.into());
        let (ring, file) = (ring.into(), Some(file));
        Self { ring, newest, file, saved, loaded, ..Self::default() }
    }

    /// Shows these names in place of ids in the events that are added.
    pub fn with_names(self, names: Names) -> Self {
        Self { names, ..self }
    }

    pub fn is_unsaved(&self) -> bool {
        *self.newest.borrow() != self.saved.load(Relaxed)
    }

    /// Writes the file. It blocks.
    pub fn save(&self) {
        let Some(file) = &self.file else { return };
        let ring = locked(&self.ring).clone();
        let text = serde_json::to_vec(&ring).map_err(io::Error::from);
        match text.map(|it| durable::write_plain(file, &it, 0o600)) {
            Ok(Ok(())) => self.saved.store(ring.back().map_or(0, |it| it.sequence), Relaxed),
            outcome => tracing::debug!(?outcome, "cannot save the events"),
        }
    }

    /// Adds an event: what kind it is, whom it is about, and a line for people.
    pub fn add(&self, at: WallTime, kind: &str, about: About<'_>, text: String) {
        let view = self.names.view().filter(|_| !matches!(about, About::Cluster(_)));
        let owners = view.map(|view| Owners::of(&view)).unwrap_or_default();
        self.add_among(&owners, at, kind, about, text);
    }

    /// The same, with the owners at the time of the event. Its project is stored, because its subject's name may later
    /// be another project's.
    pub fn add_among(
        &self,
        owners: &Owners,
        at: WallTime,
        kind: &str,
        about: About<'_>,
        text: String,
    ) {
        let mut event = EventEntry {
            sequence: 0,
            at,
            kind: kind.to_owned(),
            subject: about.name().to_owned(),
            project: about.project(owners),
            text,
        };
        event.text = self.names.resolve(&event.text);
        if is_shared(&event) {
            let mut outbox = locked(&self.outbox);
            if outbox.len() < MAX_EVENTS {
                outbox.push(event.clone());
            }
        }
        self.append(event);
    }

    /// The events that are added from now on.
    pub fn changes(&self) -> Changes {
        Changes::of(self.newest.subscribe())
    }

    /// Whether there are events to pass on.
    pub fn has_shared(&self) -> bool {
        !locked(&self.outbox).is_empty()
    }

    /// The next events to pass on.
    pub fn take_shared(&self) -> Vec<EventEntry> {
        let mut outbox = locked(&self.outbox);
        let count = outbox.len().min(MAX_SHARED);
        outbox.drain(..count).collect()
    }

    /// Adds the events that another node has passed on.
    pub fn import(&self, at: WallTime, events: Vec<EventEntry>) {
        for event in events.into_iter().filter(is_shared).take(MAX_SHARED) {
            let cut = |text: String| text.chars().take(MAX_IMPORTED_CHARS).collect();
            let (kind, subject, text) = (cut(event.kind), cut(event.subject), cut(event.text));
            self.append(EventEntry {
                sequence: 0,
                at,
                kind,
                subject,
                project: event.project,
                text,
            });
        }
    }

    fn append(&self, event: EventEntry) {
        let mut ring = locked(&self.ring);
        let sequence = ring.back().map_or(0, |last| last.sequence) + 1;
        ring.push_back(EventEntry { sequence, ..event });
        if ring.len() > MAX_EVENTS {
            ring.pop_front();
        }
        drop(ring);
        self.newest.send_replace(sequence);
    }

    /// Adds an event, unless the newest about its subject says the same.
    pub fn add_news(&self, at: WallTime, kind: &str, about: About<'_>, text: String) {
        let resolved = self.names.resolve(&text);
        let told = |ring: &VecDeque<EventEntry>| {
            let newest = ring.iter().rev().find(|e| e.subject == about.name());
            newest.is_some_and(|e| e.text == resolved && e.sequence > self.loaded)
        };
        if !told(&locked(&self.ring)) {
            self.add(at, kind, about, text);
        }
    }

    /// Adds that a service did not start or did not go on here, and why.
    pub fn failed(&self, at: WallTime, node: &Name, service: &ServiceSpec, why: &str) {
        self.add_failure(at, node, service, why, true);
    }

    /// Shows a slow start among a service's failures.
    pub(crate) fn slow_start(&self, at: WallTime, node: &Name, service: &ServiceSpec) {
        let why = "it is running but has not become ready; it may be migrating data, or be stuck";
        self.add_failure(at, node, service, why, false);
    }

    /// Whether a service has failed here by more than a slow start.
    pub(crate) fn has_fault(&self, service: ServiceId) -> bool {
        locked(&self.failures).has_fault(service)
    }

    /// Notes that a service's failures so far do not explain a later start or outage. They stay in its history.
    pub(crate) fn resolve_failures(&self, service: ServiceId) {
        locked(&self.failures).resolve(service);
    }

    pub fn has_unresolved_failure(&self, service: ServiceId) -> bool {
        locked(&self.failures).is_unresolved(service)
    }

    fn add_failure(
        &self,
        at: WallTime,
        node: &Name,
        service: &ServiceSpec,
        why: &str,
        is_fault: bool,
    ) {
        locked(&self.failures).add(service.id, node, at, &self.names.resolve(why)).has_fault |=
            is_fault;
        let text = format!("{} on {node}: {why}", service.name);
        self.add_news(at, "service.failed", About::Service(service.name.as_str()), text);
    }

    /// A service's failures, the newest first.
    pub fn failures_of(&self, service: ServiceId) -> Vec<ServiceFailure> {
        locked(&self.failures).of(service)
    }

    /// The newest failure of each service that has any.
    pub(crate) fn newest_failures(&self) -> Vec<(ServiceId, String)> {
        locked(&self.failures).newest()
    }

    /// The events after this number; with none, those that come within the wait.
    pub async fn after(&self, sequence: u64, wait: Duration) -> EventList {
        let mut newest = self.newest.subscribe();
        // A number from before a crash can be larger than any here: it means all there are.
        let after = if sequence > *newest.borrow() { 0 } else { sequence };
        if !wait.is_zero() {
            let news = newest.wait_for(|newest| *newest > after);
            // Without news the list is empty.
            let _ = timeout(wait.min(LONGEST_WAIT), news).await;
        }
        let ring = locked(&self.ring);
        let events: Vec<_> = ring.iter().filter(|e| e.sequence > after).cloned().collect();
        let oldest = ring.front().map_or(0, |first| first.sequence);
        EventList {
            missed: oldest.saturating_sub(after + 1),
            newest: ring.back().map_or(0, |last| last.sequence),
            events,
        }
    }

    /// To an agent that has restarted, every node seems to join. The log knows which of them are new.
    fn news_of(&self, node: &Name, kind: EventKind) -> Option<EventKind> {
        let ring = locked(&self.ring);
        let last = ring
            .iter()
            .rfind(|event| event.subject == node.as_str() && event.kind.starts_with("node."));
        match (kind, last.map(|event| event.kind.as_str())) {
            (EventKind::Joined, Some("node.suspected" | "node.left")) => Some(EventKind::Returned),
            (EventKind::Joined, Some(last)) if last != "node.removed" => None,
            _ => Some(kind),
        }
    }

    /// Notes what happens to nodes, until told to stop.
    pub async fn follow(
        &self,
        members: &mut broadcast::Receiver<Event>,
        clock: &dyn Clock,
        stop: CancellationToken,
    ) {
        loop {
            let event = tokio::select! {
                () = stop.cancelled() => return,
                event = members.recv() => event,
            };
            match event {
                Ok(mut event) => {
                    let Some(news) = self.news_of(&event.name, event.kind) else { continue };
                    event.kind = news;
                    let (kind, text) = of_node(&event);
                    self.add(clock.wall(), kind, About::Cluster(event.name.as_str()), text);
                }
                Err(broadcast::error::RecvError::Lagged(missed)) => {
                    let text =
                        format!("{missed} node events were dropped because they arrived too fast");
                    self.add(clock.wall(), "events.missed", About::Cluster("events"), text);
                }
                Err(broadcast::error::RecvError::Closed) => return stop.cancelled().await,
            }
        }
    }
}

fn is_shared(event: &EventEntry) -> bool {
    SHARED.iter().any(|prefix| event.kind.starts_with(prefix))
}

fn of_node(event: &Event) -> (&'static str, String) {
    let Event { name, region, incarnation, .. } = event;
    let start = incarnation.0;
    match event.kind {
        EventKind::Joined => ("node.joined", format!("{name} ({region}) joined the cluster")),
        EventKind::Left => ("node.left", format!("{name} ({region}) is shutting down")),
        EventKind::Restarted => {
            ("node.restarted", format!("{name} ({region}) restarted (start {start})"))
        }
        EventKind::Suspected => {
            ("node.suspected", format!("{name} ({region}) is not responding and may be down"))
        }
        EventKind::Returned => ("node.returned", format!("{name} ({region}) is responding again")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const AT: WallTime = WallTime::from_millis(1_800_000_000_000);

    #[tokio::test(start_paused = true)]
    async fn the_newest_are_kept_and_numbers_go_on() {
        let log = EventLog::default();
        assert_eq!(log.after(0, Duration::ZERO).await, EventList::default());
        for n in 0..1005 {
            log.add(AT, "node.joined", About::Cluster("a"), format!("{n}"));
        }
        let all = log.after(0, Duration::ZERO).await;
        assert_eq!((all.events.len(), all.missed, all.newest), (MAX_EVENTS, 5, 1005));
        let some = log.after(1003, Duration::ZERO).await;
        assert_eq!(some.events.iter().map(|e| e.sequence).collect::<Vec<_>>(), [1004, 1005]);
        assert_eq!(some.missed, 0);
        assert_eq!(
            log.after(9999, Duration::ZERO).await.events.len(),
            MAX_EVENTS,
            "of another run"
        );
        let newest = log.after(0, Duration::ZERO).await.newest;
        log.add_news(AT, "election.asked", About::Cluster("data"), "a asks".to_owned());
        log.add(AT, "node.joined", About::Cluster("b"), "b joined".to_owned());
        log.add_news(AT, "election.asked", About::Cluster("data"), "a asks".to_owned());
        assert_eq!(log.after(newest, Duration::ZERO).await.events.len(), 2, "said once");
    }

    #[test]
    fn a_node_joins_once() {
        let (log, node) = (EventLog::default(), Name::new("a").expect("a name"));
        for (last, expected) in [
            ("service.deployed", Some(EventKind::Joined)),
            ("node.joined", None),
            ("node.left", Some(EventKind::Returned)),
            ("node.removed", Some(EventKind::Joined)),
        ] {
            log.add(AT, last, About::Cluster("a"), String::new());
            assert_eq!(log.news_of(&node, EventKind::Joined), expected, "{last}");
        }
    }

    #[tokio::test]
    async fn events_survive_a_restart_and_a_damaged_file_is_ignored() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("events.json");
        durable::write_plain(&file, b"[{", 0o600).expect("writes");
        for count in 1..=2 {
            let log = EventLog::open(file.clone());
            log.add_news(AT, "image.missing", About::Cluster("a"), "again".to_owned());
            assert!(log.is_unsaved());
            log.save();
            let all = log.after(0, Duration::ZERO).await;
            assert_eq!(
                (all.events.len() as u64, all.newest, log.is_unsaved()),
                (count, count, false)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_is_woken_by_the_next_and_waits_no_longer_than_asked() {
        let log = Arc::new(EventLog::default());
        let began = tokio::time::Instant::now();
        assert_eq!(log.after(0, Duration::from_secs(5)).await.events, []);
        assert_eq!(began.elapsed(), Duration::from_secs(5));
        log.after(0, Duration::from_secs(500)).await;
        assert_eq!(began.elapsed(), Duration::from_secs(25), "bounded");
        let (waiting, adding) = (log.after(0, Duration::from_secs(9)), async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            log.add(AT, "node.left", About::Cluster("a"), "x".to_owned());
        });
        let (list, ()) = tokio::join!(waiting, adding);
        assert_eq!((list.events.len(), began.elapsed()), (1, Duration::from_secs(26)));
    }
}
