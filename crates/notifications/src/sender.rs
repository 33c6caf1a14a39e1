//! Sends the notifications that are this node's turn. Each receiver has its own task, so one that hangs
//! delays nothing else. Without receivers, no status is collected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::diagnosis::examination::Diagnosis;
use flocker_api::ReceiverKind;
use flocker_base::{BootTime, Name};
use flocker_documents::finding::Kind;
use flocker_gossip::map::Annotation;
use flocker_tasks::supervisor::Supervisor;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::alert::Alert;
use crate::annotations::{NOTIFY_FAILURE, NOTIFY_RECEIVER, NOTIFY_TOLD};
use crate::message::Message;
use crate::records::{Failure, Receiver};
use crate::tracker::Tracker;
use crate::{deliver, receivers};

/// How often the nodes are asked for their problems while there are receivers.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after the first failure, which doubles up to the longest.
const MIN_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(120);
/// The time for the record of an attempt to reach the other nodes.
const SPREAD: Duration = Duration::from_millis(300);
/// One message a second, which is Slack's limit.
const MAX_PER_POLL: usize = 3;

/// Finds what is wrong with the cluster.
pub type Diagnose = fn(Arc<Context>) -> BoxFuture<'static, Diagnosis>;

pub fn spawn(supervisor: &Supervisor, cx: &Arc<Context>, diagnose: Diagnose) {
    let cx = Arc::clone(cx);
    supervisor.spawn("notifications", move |stop| {
        let cx = Arc::clone(&cx);
        async move { stop.run_until_cancelled(Box::pin(run(cx, diagnose))).await.unwrap_or(Ok(())) }
    });
}

async fn run(cx: Arc<Context>, diagnose: Diagnose) -> Result<()> {
    let mut senders: BTreeMap<Name, (Receiver, Arc<Mutex<Sender>>)> = BTreeMap::new();
    // The receivers for which it has been another node's turn since their last step.
    let mut paused: BTreeSet<Name> = BTreeSet::new();
    let mut tasks = JoinSet::new();
    loop {
        let is_active = !senders.is_empty() || !tasks.is_empty();
        cx.next_round(POLL_INTERVAL, |view| is_active || !receivers(view).is_empty()).await;
        while let Some(ended) = tasks.try_join_next() {
            ended?;
        }
        let mut own = receivers(&cx.map_view());
        senders.retain(|_, (receiver, _)| own.contains(receiver));
        paused.retain(|name| senders.contains_key(name));
        let is_leaving = cx.removed.is_set() || cx.shutting_down.load(Relaxed);
        own.retain(|receiver| !is_leaving && receiver.sender(&cx) == cx.name_of(cx.me));
        let others = senders.iter().filter(|(_, (receiver, _))| !own.contains(receiver));
        paused.extend(others.map(|(name, _)| name.clone()));
        let is_needed = own.iter().any(|receiver| receiver.kind != ReceiverKind::Heartbeat);
        let diagnosis = Arc::new(if is_needed {
            diagnose(Arc::clone(&cx)).await
        } else {
            Diagnosis::default()
        });
        for receiver in own {
            let (_, sender) = senders.entry(receiver.name.clone()).or_insert_with(|| {
                (receiver.clone(), Arc::new(Mutex::new(Sender::new(&cx, receiver.clone()))))
            });
            if let Ok(mut sender) = Arc::clone(sender).try_lock_owned() {
                if paused.remove(&receiver.name) {
                    let tracker = sender.tracker.for_next_turn();
                    *sender = Sender { tracker, ..Sender::new(&cx, receiver) };
                }
                let diagnosis = Arc::clone(&diagnosis);
                let now = cx.now();
                tasks.spawn_boxed(async move { sender.step(now, &diagnosis).await });
            }
        }
    }
}

fn backoff(failures: u32) -> Duration {
    failures
        .checked_sub(1)
        .map_or(Duration::ZERO, |more| (MIN_BACKOFF * (1 << more.min(10))).min(MAX_BACKOFF))
}

/// Sends to one receiver while it is this node's turn.
pub struct Sender {
    cx: Arc<Context>,
    receiver: Receiver,
    tracker: Tracker,
    next: BootTime,
    failures: u32,
    /// The records that the map has refused, by id. A full disk must be reported too, and only once.
    unsaved: BTreeMap<String, Option<Alert>>,
}

impl Sender {
    pub fn new(cx: &Arc<Context>, receiver: Receiver) -> Self {
        let failures = receiver.failure(&cx.map_view()).map_or(0, |failure| failure.count);
        let next = cx.now() + backoff(failures);
        Self {
            cx: Arc::clone(cx),
            receiver,
            tracker: Tracker::default(),
            next,
            failures,
            unsaved: BTreeMap::new(),
        }
    }

    pub async fn step(&mut self, now: BootTime, diagnosis: &Diagnosis) {
        self.save().await;
        let mut due = self.tracker.step(now, diagnosis, &self.told());
        let own = Kind::ReceiverFailing.of_item(self.receiver.name.as_str());
        due.retain(|message| message.alert.problem() != own);
        // The record of another node's failure can arrive late, after a partition.
        let recorded =
            self.receiver.failure(&self.cx.map_view()).map_or(0, |failure| failure.count);
        self.failures = self.failures.max(recorded);
        if now < self.next {
            return;
        }
        let (cx, receiver) = (Arc::clone(&self.cx), self.receiver.clone());
        let outcome = if receiver.kind == ReceiverKind::Heartbeat {
            self.next = now + HEARTBEAT_INTERVAL;
            deliver(&cx, &receiver, &Message::test(), async {}).await
        } else if !due.is_empty() {
            self.send(&due).await
        } else if self.failures > 0 && self.tracker.is_settled(&own) {
            // With nothing left to deliver, the failure ends once the receiver can be reached.
            Box::pin(async { receiver.address(&cx)?.connect().await.map(drop) }).await
        } else {
            return;
        };
        match outcome {
            Ok(()) => self.clear_failure().await,
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(receiver = %receiver.name, error, "cannot send a notification");
                self.failures = self.failures.saturating_add(1);
                self.next = cx.now().max(now) + backoff(self.failures);
                let failure = Failure { node: cx.name_of(cx.me), count: self.failures, error };
                self.write(vec![NOTIFY_FAILURE.set(&receiver.name, &failure)]).await;
            }
        }
    }

    async fn send(&mut self, due: &[Message]) -> Result<()> {
        let (cx, receiver) = (Arc::clone(&self.cx), self.receiver.clone());
        for message in due.iter().take(MAX_PER_POLL) {
            // A node that is cut off cannot connect, and so leaves no record of what only it sees.
            let before = async {
                self.unsaved.insert(message.alert.id(), Some(message.alert.clone()));
                self.save().await;
                tokio::time::sleep(SPREAD).await;
            };
            deliver(&cx, &receiver, message, before).await?;
            self.unsaved.insert(message.alert.id(), message.confirmed());
            self.save().await;
        }
        Ok(())
    }

    async fn clear_failure(&mut self) {
        self.failures = 0;
        if self.receiver.failure(&self.cx.map_view()).is_some() {
            self.write(vec![NOTIFY_FAILURE.remove(&self.receiver.name)]).await;
        }
    }

    fn told(&self) -> Vec<Alert> {
        let view = self.cx.map_view();
        let saved = NOTIFY_TOLD
            .under(&view, &self.receiver.name)
            .filter(|(id, _)| !self.unsaved.contains_key(id));
        // A record of a later release may have another id here, and could then never be removed.
        let saved = saved.filter_map(|(id, value)| {
            serde_json::from_value::<Alert>(value?).ok().filter(|alert| alert.id() == id)
        });
        saved.chain(self.unsaved.values().flatten().cloned()).collect()
    }

    async fn save(&mut self) {
        let key = |id: &String| (self.receiver.name.clone(), id.clone());
        let edit = |(id, told): (&String, &Option<Alert>)| match told {
            Some(told) => NOTIFY_TOLD.set(&key(id), &serde_json::json!(told)),
            None => NOTIFY_TOLD.remove(&key(id)),
        };
        let edits: Vec<_> = self.unsaved.iter().map(edit).collect();
        if !edits.is_empty() && self.write(edits).await {
            self.unsaved.clear();
        }
    }

    /// Whether the edits were stored. They are not if the receiver has been removed or replaced.
    async fn write(&self, edits: Vec<Annotation>) -> bool {
        let map = self.cx.map.clone();
        let stored = NOTIFY_RECEIVER.readable(&self.cx.map_view(), &self.receiver.name);
        stored.as_ref() == Some(&self.receiver)
            && matches!(spawn_blocking(move || map.edit_annotated(&[], &edits)).await, Ok(Ok(())))
    }
}
