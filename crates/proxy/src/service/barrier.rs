//! Keeps all connections from a new server until the sessions that must return first have: subscribers, blocked
//! workers, and those that check its data. One that comes too late is closed, because it may have missed a message.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use flocker_base::sync::locked;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::activity::Activity;
use super::orders::{Action, Answer, Order, Stage};

/// The barrier opens if none of the missing sessions has shown up for this long.
const PATIENCE: Duration = Duration::from_secs(5);
/// The same while one is being restored on a slow server.
const RESTORING: Duration = Duration::from_secs(15);
/// Both are counted in steps, so that a stall of this node does not count against the sessions.
pub(super) const STEP: Duration = Duration::from_millis(100);

/// The sessions of one drain that the service's next server has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Returning {
    pub(super) round: u32,
    pub(super) count: usize,
}

#[derive(Debug)]
pub(crate) struct Barrier {
    pub(super) returning: Returning,
    pub(super) created: Instant,
    state: Mutex<State>,
    progress: Notify,
    pub(crate) opened: CancellationToken,
}

#[derive(Debug, Default)]
struct State {
    is_watched: bool,
    restored: usize,
    is_data_lost: bool,
    members: Vec<Weak<Activity>>,
}

impl Barrier {
    pub(super) fn new(returning: Returning) -> Arc<Self> {
        Arc::new(Self {
            returning,
            created: Instant::now(),
            state: Mutex::default(),
            progress: Notify::new(),
            opened: CancellationToken::new(),
        })
    }

    pub(crate) const fn round(&self) -> u32 {
        self.returning.round
    }

    const fn order(&self, action: Action) -> Order {
        Order { round: self.round(), action }
    }

    /// Lets a returning session through. If the barrier has opened meanwhile, it cuts the session, which may have been
    /// told a history that the loss of data has ended.
    pub(crate) fn admit(self: &Arc<Self>, activity: &Arc<Activity>) {
        let mut state = locked(&self.state);
        if self.opened.is_cancelled() {
            return activity.cut.cancel();
        }
        state.members.retain(|member| member.strong_count() > 0);
        state.members.push(Arc::downgrade(activity));
        activity.join(self);
        activity.set_order(self.order(Action::Gather));
        self.progress.notify_one();
    }

    /// Notes a member's new answer.
    pub(super) fn hear(&self, answer: Answer) {
        let mut state = locked(&self.state);
        match answer.stage {
            _ if answer.round != self.round() => return,
            Stage::Restored => state.restored += 1,
            Stage::DataLost => state.is_data_lost = true,
            _ => return,
        }
        self.progress.notify_one();
    }

    /// True for the first caller, who has to run [`Self::watch`].
    pub(crate) fn needs_watcher(&self) -> bool {
        !std::mem::replace(&mut locked(&self.state).is_watched, true)
    }

    fn patience(&self) -> Duration {
        let state = locked(&self.state);
        let mut members = state.members.iter().filter_map(Weak::upgrade);
        if state.is_data_lost || state.restored >= self.returning.count {
            Duration::ZERO
        } else if members.any(|member| member.answer().stage != Stage::Restored) {
            RESTORING
        } else {
            PATIENCE
        }
    }

    /// Opens the barrier when it is time. Before that it calls `on_data_lost` if a session has reported so.
    pub(crate) async fn watch(&self, on_data_lost: impl FnOnce()) {
        let mut waited = Duration::ZERO;
        while waited < self.patience() {
            let has_progressed = timeout(STEP, self.progress.notified()).await.is_ok();
            waited = if has_progressed { Duration::ZERO } else { waited + STEP };
        }
        if locked(&self.state).is_data_lost {
            on_data_lost();
        }
        self.open();
    }

    /// Lets everybody through, and cuts the members that are not restored yet.
    pub(super) fn open(&self) {
        let mut state = locked(&self.state);
        let restored = self.order(Action::Gather).answer(Stage::Restored);
        for member in std::mem::take(&mut state.members).iter().filter_map(Weak::upgrade) {
            if member.answer() == restored && !state.is_data_lost {
                member.set_order(self.order(Action::Run));
            } else {
                member.cut.cancel();
            }
        }
        self.opened.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::activity::Activities;

    /// Two sessions return and give these answers. How long the barrier stays closed, whether it reports lost data,
    /// and which of them it cuts.
    async fn outcome(stages: [Stage; 2]) -> (Duration, bool, [bool; 2]) {
        let (barrier, all) =
            (Barrier::new(Returning { round: 3, count: 2 }), Activities::default());
        let members = stages.map(|stage| {
            let member = all.connection(None, CancellationToken::new());
            member.coordinate();
            barrier.admit(&member);
            member.set_answer(member.order().answer(stage));
            member
        });
        let mut is_data_lost = false;
        barrier.watch(|| is_data_lost = true).await;
        (barrier.created.elapsed(), is_data_lost, members.map(|member| member.cut.is_cancelled()))
    }

    #[tokio::test(start_paused = true)]
    async fn it_opens_when_all_are_restored_and_cuts_the_others() {
        use Stage::{DataLost, Restored, Running};
        assert_eq!(outcome([Restored, Restored]).await, (Duration::ZERO, false, [false, false]));
        assert_eq!(outcome([Restored, Running]).await, (RESTORING, false, [false, true]));
        assert_eq!(outcome([Restored, DataLost]).await, (Duration::ZERO, true, [true, true]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_that_joins_while_lost_data_is_noticed_is_cut() {
        let barrier = Barrier::new(Returning { round: 3, count: 3 });
        let all = Activities::default();
        let [keeper, before_opening, after_opening] = [(); 3].map(|()| {
            let session = all.connection(None, CancellationToken::new());
            session.coordinate();
            session
        });
        barrier.admit(&keeper);
        keeper.set_answer(keeper.order().answer(Stage::DataLost));
        barrier.watch(|| barrier.admit(&before_opening)).await;
        barrier.admit(&after_opening);
        assert!(before_opening.cut.is_cancelled());
        assert!(after_opening.cut.is_cancelled());
    }
}
