//! Begins, records and ends an operation.
//!
//! A node makes its claim, and then asks its peers for theirs. Of two connected nodes at least one sees the other's
//! claim, so they never both proceed. There is no quorum, and an interrupted operation excludes nothing.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::StoreId;
use flocker_base::sync::locked;
use flocker_gossip::map::Annotation;
use rand::RngExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::of_map;
use super::{Context, barrier};
use crate::state::operation_records::own::Claim;
use crate::state::operation_records::{
    self, Kind, MAX_ATTEMPTS, Record, State, Stored, Subject, Verdict,
};

/// How long a command waits for short operations.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it waits for other projects to choose their names, if its client cannot repeat it.
const NAMES_TIMEOUT: Duration = Duration::from_secs(600);
/// How long it waits for one that it [preempts](Record::preempts).
const PREEMPT_DELAY: Duration = Duration::from_secs(10);
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// These leave room for the rest of a record.
pub const MAX_PARAMETER_BYTES: usize = 24 * 1024;
const MAX_ERROR_CHARS: usize = 500;

/// An operation that this node drives. If it is dropped after a step, it counts as interrupted.
pub struct Operation {
    cx: Arc<Context>,
    claim: Claim,
    /// What the next step stores.
    parameters: Mutex<Value>,
    /// The peers that answered its last barrier, so that a silent one delays it only once.
    peers: Mutex<Vec<StoreId>>,
}

/// Who has sent the request that this task serves, or else this node.
pub fn caller(cx: &Context) -> String {
    flocker_api::caller().unwrap_or_else(|| cx.name.to_string())
}

/// Claims a subject and brings the map up to date. `command` continues the operation if no agent can.
pub async fn begin(
    cx: &Arc<Context>,
    subject: Subject,
    kind: Kind,
    command: impl Into<String>,
) -> Result<Operation, ApiError> {
    let record = Record { command: command.into(), ..new_record(cx, subject, kind) };
    Box::pin(acquire(cx, record, WAIT_TIMEOUT)).await
}

/// Held from the choice of names until they are in the map, so that two projects never get the same one.
pub async fn lock_names(cx: &Arc<Context>) -> Result<Operation, ApiError> {
    Box::pin(acquire(cx, new_record(cx, Subject::Cluster, Kind::Names), NAMES_TIMEOUT)).await
}

/// The same for a request that must be answered soon. `None` if others are still ahead by then.
pub async fn try_lock_names(cx: &Arc<Context>) -> Option<Operation> {
    Box::pin(acquire(cx, new_record(cx, Subject::Cluster, Kind::Names), WAIT_TIMEOUT)).await.ok()
}

/// Excludes later operations for work that a controller does, and repeats after a crash, in any case.
pub fn announce(cx: &Context, subject: Subject, kind: Kind) -> Claim {
    cx.operations.claim(Record { state: State::Running, ..new_record(cx, subject, kind) })
}

/// Brings the map up to date for a command on one service or volume, which no operation may have.
pub async fn admit(cx: &Context, subject: &Subject) -> Result<(), ApiError> {
    let record = new_record(cx, subject.clone(), Kind::Edit);
    let began = cx.now();
    loop {
        let (rivals, _) = Box::pin(find_rivals(cx, &record)).await;
        if rivals.is_empty() {
            return save_with(cx, verdicts(cx, &record));
        }
        let waited = cx.now().saturating_since(began);
        tokio::time::sleep(pause(cx, &rivals, waited, WAIT_TIMEOUT)?).await;
    }
}

/// Whether the subject's data may be partly replaced at this moment.
pub fn is_replacing_data(cx: &Context, subject: &Subject) -> bool {
    operation_records::all(&cx.map_view()).iter().any(|stored| {
        stored.record.kind.replaces_data()
            && stored.record.subject.overlaps(subject)
            && (is_running(cx, stored) || stored.is_resumable(cx.clock.wall()))
    })
}

pub fn is_running(cx: &Context, stored: &Stored) -> bool {
    if stored.driver == cx.me {
        return cx.operations.claims().iter().any(|claim| claim.id == stored.record.id);
    }
    stored.record.state == State::Running && cx.is_live(stored.driver)
}

/// Makes this node the driver of an interrupted operation, if a majority of the nodes confirms that it is one.
pub async fn adopt(cx: &Arc<Context>, old: &Record) -> Option<Operation> {
    let operation = begin(cx, old.subject.clone(), old.kind, "").await.ok()?;
    let has_majority = (locked(&operation.peers).len() + 1) * 2 > barrier::members(cx).len();
    let stored = operation_records::all(&cx.map_view()).into_iter().find(|stored| {
        stored.record.id == old.id
            && !is_running(cx, stored)
            && stored.is_resumable(cx.clock.wall())
    });
    let stored = stored.filter(|_| has_majority)?;
    locked(&operation.parameters).clone_from(&stored.record.parameters);
    let record = Record {
        id: operation.record().id,
        state: State::Running,
        attempts_left: stored.record.attempts_left - 1,
        is_waiting: false,
        ..stored.record.clone()
    };
    operation.store(record, vec![stored.overrule(Verdict::Superseded)]).await.ok()?;
    Some(operation)
}

impl Operation {
    pub fn by(&self) -> String {
        self.record().by
    }

    pub fn subject(&self) -> Subject {
        self.record().subject
    }

    pub fn kind(&self) -> Kind {
        self.record().kind
    }

    pub fn command(&self) -> String {
        self.record().command
    }

    /// Changes the command with which a person continues it.
    pub fn set_command(&self, command: String) {
        self.claim.with(|record| record.command = command);
    }

    pub fn current_step(&self) -> String {
        self.record().step.unwrap_or_default()
    }

    /// Sets what a resumption needs. The next step stores it, unencrypted.
    pub fn set_parameters(&self, parameters: &impl Serialize) -> Result<(), ApiError> {
        let value = serde_json::to_value(parameters)
            .map_err(|error| ApiError::internal(format!("cannot record the operation: {error}")))?;
        if value.to_string().len() > MAX_PARAMETER_BYTES {
            let text = format!("the {} is too large to be recorded", self.record().title());
            return Err(ApiError::new(ErrorCode::Usage, text).hint("select fewer things at a time"));
        }
        *locked(&self.parameters) = value;
        Ok(())
    }

    pub fn parameters<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        T::deserialize(&*locked(&self.parameters)).map_err(|error| {
            ApiError::internal(format!("cannot read the operation's record: {error}"))
        })
    }

    /// Records that a step begins, here and on the peers. Fails if another operation has taken over.
    pub async fn step(&self, name: &str) -> Result<(), ApiError> {
        let mut record = self.record();
        let is_first = record.step.replace(name.to_owned()).is_none();
        record.parameters.clone_from(&locked(&self.parameters));
        let verdicts = if is_first { verdicts(&self.cx, &record) } else { Vec::new() };
        Box::pin(self.store(record, verdicts)).await
    }

    /// Fails unless this node is sure that it still drives the operation. A majority that has lost sight of it
    /// may have finished the work, which must then not be repeated.
    pub(super) async fn confirm(&self) -> Result<(), ApiError> {
        if Box::pin(barrier::reaches_half(&self.cx)).await && !self.is_superseded() {
            return Ok(());
        }
        let text = format!("another node may have taken over the {}", self.record().title());
        Err(ApiError::new(ErrorCode::Fenced, text).hint("see 'flocker status' on another node"))
    }

    /// Runs the operation's last work, which starts services and waits for them. Another operation can
    /// preempt it: the work is then dropped, and `None` is returned.
    pub async fn unless_preempted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.claim.with(|record| record.is_waiting = true);
        let mut changes = self.cx.map_changes();
        let superseded = changes.wait_for(|| self.is_superseded().then_some(()));
        tokio::select! {
            biased;
            () = superseded => None,
            outcome = work => Some(outcome),
        }
    }

    /// Removes the record, unless the work has failed because this agent is stopping.
    pub async fn end<T>(self, result: Result<T, ApiError>) -> Result<T, ApiError> {
        // A command that had nothing left to do still completes an interrupted one.
        if result.is_ok() && self.record().step.is_none() && self.kind() != Kind::Edit {
            save_with(&self.cx, verdicts(&self.cx, &self.record()))?;
        }
        if result.is_ok() || !self.cx.shutting_down.load(Ordering::SeqCst) {
            self.claim.with(|record| record.step = None);
        }
        self.release().await;
        result
    }

    /// Like [`Self::end`], but a failure after a step stays in status for a person to continue.
    pub async fn end_or_stand<T>(self, result: Result<T, ApiError>) -> Result<T, ApiError> {
        if !self.cx.shutting_down.load(Ordering::SeqCst) {
            self.claim.with(|record| record.attempts_left = 0);
        }
        self.end_or_retry(result).await
    }

    /// Like [`Self::end`], but a failure after a step counts as an interruption.
    pub async fn end_or_retry<T>(self, result: Result<T, ApiError>) -> Result<T, ApiError> {
        let error = match result {
            Ok(value) => return self.end(Ok(value)).await,
            Err(error) => error,
        };
        let text = self.cx.with_names(&error.message).chars().take(MAX_ERROR_CHARS).collect();
        self.claim.with(|record| record.error = Some(text));
        self.release().await;
        Err(error)
    }

    pub fn is_superseded(&self) -> bool {
        self.claim.is_superseded()
    }

    fn record(&self) -> Record {
        self.claim.with(|record| record.clone())
    }

    async fn store(&self, record: Record, verdicts: Vec<Annotation>) -> Result<(), ApiError> {
        let before = self.claim.with(|own| std::mem::replace(own, record));
        if let Err(error) = self.cx.operations.save(verdicts) {
            self.claim.with(|own| *own = before);
            return Err(of_map(&error));
        }
        let peers = locked(&self.peers).clone();
        let answers = barrier::exchange(&self.cx, peers).await;
        *locked(&self.peers) = answers.into_keys().collect();
        if self.claim.is_superseded() {
            let text = format!("another node has taken over the {}", before.title());
            return Err(ApiError::new(ErrorCode::Busy, text).hint("see 'flocker status'"));
        }
        Ok(())
    }

    async fn release(self) {
        let peers = locked(&self.peers).clone();
        drop(self.claim);
        Box::pin(barrier::exchange(&self.cx, peers)).await;
    }
}

fn new_record(cx: &Context, subject: Subject, kind: Kind) -> Record {
    Record {
        id: locked(&cx.random).random(),
        kind,
        subject,
        state: State::Claiming,
        step: None,
        by: caller(cx),
        started: cx.clock.wall(),
        command: String::new(),
        parameters: Value::Null,
        attempts_left: MAX_ATTEMPTS,
        error: None,
        is_waiting: false,
    }
}

/// Waits until the record has a claim and no rival. While another is ahead it only watches, because even
/// a brief claim would hold that one up.
async fn acquire(
    cx: &Arc<Context>,
    record: Record,
    timeout: Duration,
) -> Result<Operation, ApiError> {
    cx.operations.has_map.subscribe().wait_for(|has_map| *has_map).await.map(drop).ok();
    let began = cx.now();
    let mut claim = Some(cx.operations.claim(record.clone()));
    loop {
        let (rivals, peers) = find_rivals(cx, &record).await;
        if let Some(claim) = claim.take_if(|_| rivals.is_empty()) {
            claim.with(|record| record.state = State::Running);
            let cx = Arc::clone(cx);
            return Ok(Operation { cx, claim, parameters: Mutex::default(), peers: peers.into() });
        }
        let is_next = rivals.iter().all(|(_, rival)| record.precedes(rival));
        let kept = claim.take().filter(|_| is_next);
        claim = kept.or_else(|| is_next.then(|| cx.operations.claim(record.clone())));
        if rivals.is_empty() {
            continue;
        }
        // In a long queue the next one is always about to give up, and then nobody would get a turn.
        let timeout = if is_next && record.kind == Kind::Names { timeout * 2 } else { timeout };
        let waited = cx.now().saturating_since(began);
        let pause = pause(cx, &rivals, waited, timeout)?;
        if waited >= PREEMPT_DELAY {
            preempt(cx, &record, &rivals)?;
        }
        tokio::time::sleep(pause).await;
    }
}

/// Tells the rivals that only wait to end. They exclude this operation until they have.
fn preempt(cx: &Context, record: &Record, rivals: &[(StoreId, Record)]) -> Result<(), ApiError> {
    let mut all = operation_records::all(&cx.map_view());
    all.retain(|stored| {
        rivals.iter().any(|(_, rival)| rival.id == stored.record.id && record.preempts(rival))
    });
    save_with(cx, all.iter().map(|stored| stored.overrule(Verdict::Superseded)).collect())
}

/// The conflicting operations with their drivers, and the peers that have answered.
async fn find_rivals(cx: &Context, record: &Record) -> (Vec<(StoreId, Record)>, Vec<StoreId>) {
    let own = cx.operations.claims();
    let is_taken_here = own.iter().any(|claim| record.is_excluded_by(claim));
    let asked = if is_taken_here { Vec::new() } else { barrier::reachable(cx) };
    let mut claims = barrier::exchange(cx, asked).await;
    let peers = claims.keys().copied().collect();
    claims.insert(cx.me, own);
    // The map stands in for a live peer that has not answered.
    let mut rivals: Vec<_> = operation_records::all(&cx.map_view())
        .into_iter()
        .filter(|stored| !claims.contains_key(&stored.driver) && is_running(cx, stored))
        .map(|stored| (stored.driver, stored.record))
        .collect();
    for (node, claims) in claims {
        rivals.extend(claims.into_iter().map(|claim| (node, claim)));
    }
    rivals.retain(|(_, rival)| record.is_excluded_by(rival));
    (rivals, peers)
}

/// The time until the next attempt, or the refusal.
fn pause(
    cx: &Context,
    rivals: &[(StoreId, Record)],
    waited: Duration,
    timeout: Duration,
) -> Result<Duration, ApiError> {
    let running = || rivals.iter().filter(|(_, rival)| rival.state == State::Running);
    let overdue = running().chain(rivals).next().filter(|_| waited >= timeout);
    let Some((node, rival)) =
        running().find(|(_, rival)| !rival.kind.is_short() && !rival.is_waiting).or(overdue)
    else {
        let pause = (waited / 4).clamp(MIN_PAUSE, MAX_PAUSE);
        return Ok(locked(&cx.random).random_range(pause / 2..pause));
    };
    let text =
        format!("the {} by {} is in progress on {}", rival.title(), rival.by, cx.name_of(*node));
    Err(ApiError::new(ErrorCode::Busy, text).hint("wait for it to finish: flocker status"))
}

/// The changes that overrule the interrupted operations which this one affects.
fn verdicts(cx: &Context, record: &Record) -> Vec<Annotation> {
    let all = operation_records::all(&cx.map_view());
    // A conflicting one only waits, or does not run although its restarted driver has yet to record that.
    all.iter()
        .filter(|stored| record.conflicts_with(&stored.record) || !is_running(cx, stored))
        .filter_map(|stored| Some(stored.overrule(record.verdict_on(&stored.record)?)))
        .collect()
}

fn save_with(cx: &Context, verdicts: Vec<Annotation>) -> Result<(), ApiError> {
    if verdicts.is_empty() {
        return Ok(());
    }
    cx.operations.save(verdicts).map_err(|error| of_map(&error))
}
