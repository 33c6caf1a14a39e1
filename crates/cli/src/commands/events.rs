//! `flocker events`: polls the agent and prints each event once. While it follows a context, it changes to
//! another node if its own is lost.

use std::time::Duration;

use flocker_api::{ErrorCode, EventEntry, EventList, EventQuery};

use super::{Context, NOTHING_CHANGED, unless_interrupted};
use crate::args;
use crate::output::{self, Ended};

/// How long the agent is to wait for the next event, and the time for its answer.
const WAIT: Duration = Duration::from_secs(15);
const ANSWER: Duration = Duration::from_secs(25);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The most by which two nodes' times of one event are expected to differ.
const SKEW: Duration = Duration::from_secs(5);
/// As many events as a node keeps.
const MAX_REMEMBERED: usize = 1000;

/// The latest events that were printed.
#[derive(Default)]
struct Shown(Vec<EventEntry>);

impl Shown {
    fn add(&mut self, events: &[EventEntry]) {
        self.0.extend_from_slice(events);
        self.0.drain(..self.0.len().saturating_sub(MAX_REMEMBERED));
    }

    /// Whether an event in another node's history is still to be printed.
    fn lacks(&self, event: &EventEntry) -> bool {
        let is_old = self.0.last().is_some_and(|last| last.at.saturating_since(event.at) > SKEW);
        let is_same = |shown: &EventEntry| {
            shown.text == event.text && event.at.saturating_since(shown.at) <= SKEW
        };
        !is_old && !self.0.iter().any(is_same)
    }
}

pub(crate) async fn events(context: &Context, args: &args::Events) -> Result<(), Ended> {
    // While it follows, the agent takes its time.
    let within = context.timeout().filter(|within| !args.follow || *within > ANSWER);
    let (mut query, mut shown, mut has_switched) = (EventQuery::default(), Shown::default(), false);
    let can_switch =
        args.follow && context.remote().is_some_and(|remote| remote.nodes.hosts.len() > 1);
    loop {
        let client = context.client_with(within.unwrap_or(ANSWER));
        let mut list = match unless_interrupted(client.events(&query), NOTHING_CHANGED).await {
            Err(error) if can_switch && error.code != ErrorCode::Interrupted => {
                output::note(&crate::error::line(&error, context.json()));
                let reconnect = async {
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    context.connect().await
                };
                unless_interrupted(reconnect, NOTHING_CHANGED).await?;
                // Each node numbers its events itself.
                (query, has_switched) = (EventQuery::default(), true);
                continue;
            }
            list => list?,
        };
        if std::mem::take(&mut has_switched) {
            list.events.retain(|event| shown.lacks(event));
            list.missed = 0;
        }
        shown.add(&list.events);
        query.after = list.newest;
        if args.follow {
            query.wait_ms = u64::try_from(WAIT.as_millis()).unwrap_or(u64::MAX);
        }
        show(context, list, args.follow)?;
        if !args.follow {
            return Ok(());
        }
    }
}

fn show(context: &Context, mut list: EventList, follows: bool) -> Result<(), Ended> {
    if context.json() {
        // While it follows, a list without events says nothing.
        return if follows && list.events.is_empty() { Ok(()) } else { output::document(list) };
    }
    if list.missed > 0 {
        output::note(&format!("{} earlier events are no longer kept", list.missed));
    }
    list.events.retain(|event| context.style().wide || !event.is_detail());
    output::result(&crate::render::events(&list))
}

#[cfg(test)]
mod tests {
    use flocker_base::WallTime;

    use super::*;

    #[test]
    fn another_nodes_history_adds_only_what_is_new() {
        let event = |second: u64, text: &str| EventEntry {
            sequence: 0,
            at: WallTime::from_millis(second * 1000),
            kind: String::new(),
            subject: String::new(),
            project: None,
            text: text.to_owned(),
        };
        let mut shown = Shown::default();
        shown.add(&[event(100, "moved")]);
        let theirs =
            [event(10, "joined"), event(99, "died"), event(101, "moved"), event(120, "moved")];
        assert_eq!(theirs.map(|event| shown.lacks(&event)), [false, true, false, true]);
    }
}
