//! Lets a move wait for the long work in progress while new work goes on. Long polls would overlap for ever, so
//! their repetitions are held meanwhile ([why](../../../../docs/adr/0036-long-work-in-a-move.md)).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::activity::{Activities, Work};
use super::pattern::{Pattern, PatternFilter};

/// How often a wait checks whether it is over.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Work that ends within this time is short enough to hold other requests for.
const SHORT: Duration = Duration::from_millis(500);
/// A request that has taken between these may be a long poll. The drain has time for shorter ones.
const MIN_POLL: Duration = Duration::from_secs(5);
const MAX_POLL: Duration = Duration::from_secs(60);
/// How much longer than its predecessor a poll may take.
const POLL_SLACK: Duration = Duration::from_secs(2);
const MAX_PATTERNS: usize = 65_536;
/// Within this time a request outside a route is reported as in progress, even by a distant node.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// The requests that may be long polls.
#[derive(Clone, Debug, Default)]
struct Polls {
    /// The longest that a request with each pattern has taken.
    took: BTreeMap<Pattern, Duration>,
    outside_routes: PatternFilter,
}

/// Requests that wait before the gate.
#[derive(Debug)]
pub(super) struct HeldPolls {
    polls: Polls,
    released: CancellationToken,
}

/// The end of a wait for long work. Keep it until the drain is over: it holds repetitions of long polls.
#[derive(Debug, Default)]
pub struct Settled {
    /// How much longer the drain may need, because long work keeps overlapping.
    pub overlap: Duration,
    _polls: Option<DropGuard>,
}

impl Activities {
    /// If requests with this pattern are held, what is cancelled at their release.
    pub(crate) fn held(
        &self,
        pattern: impl FnOnce() -> Option<Pattern>,
    ) -> Option<CancellationToken> {
        let held = self.held_polls.load();
        let held = held.as_ref().filter(|it| !it.released.is_cancelled())?;
        held.polls.took.contains_key(&pattern()?).then(|| held.released.clone())
    }

    /// The patterns that are held outside routes.
    pub(crate) fn held_filter(&self) -> PatternFilter {
        let held = self.held_polls.load();
        let held = held.as_ref().filter(|it| !it.released.is_cancelled());
        held.map(|it| it.polls.outside_routes).unwrap_or_default()
    }

    /// Waits for the work in progress, and then for the work that began meanwhile. Fails with what outlasts `limit`.
    pub(crate) async fn settle(&self, limit: Duration) -> Result<Settled, Vec<Work>> {
        let (mut polls, released) = (Polls::default(), CancellationToken::new());
        let guard = released.clone().drop_guard();
        match self.outwait(limit, &mut polls, &CancellationToken::new()).await {
            // With a limit this short, the drain decides what is long.
            _ if limit < SHORT => return Ok(Settled::default()),
            Ok(took) if took < SHORT && polls.took.is_empty() => return Ok(Settled::default()),
            first => first?,
        };
        let held = HeldPolls { polls: polls.clone(), released: released.clone() };
        self.held_polls.store(Some(Arc::new(held)));
        if !polls.outside_routes.is_empty() {
            self.live().iter().for_each(|it| it.set_held_filter(polls.outside_routes));
            sleep(REPORT_DELAY).await;
        }
        let took = self.outwait(limit, &mut polls, &released).await?;
        let overlap = if took < SHORT { Duration::ZERO } else { took };
        Ok(Settled { overlap, _polls: Some(guard) })
    }

    /// Waits for the work that is in progress now, and returns how long that took. Adds to `polls`, and cancels
    /// `released` if the long part of that work repeats none of them.
    async fn outwait(
        &self,
        limit: Duration,
        polls: &mut Polls,
        released: &CancellationToken,
    ) -> Result<Duration, Vec<Work>> {
        let (began, mut is_long) = (Instant::now(), false);
        let mut left: Vec<_> =
            self.in_progress().into_iter().map(|it| (it.pattern(), it)).collect();
        loop {
            let now = Instant::now();
            left.retain(|(pattern, it)| {
                let (is_over, age) = (it.is_over(now), now - it.since);
                if let Some(pattern) = *pattern
                    && is_over
                    && (MIN_POLL..=MAX_POLL + POLL_SLACK).contains(&age)
                    && polls.took.len() < MAX_PATTERNS
                {
                    let longest = polls.took.entry(pattern).or_default();
                    *longest = age.max(*longest);
                    if !it.is_on_route() {
                        polls.outside_routes.insert(pattern);
                    }
                }
                !is_over
            });
            let waited = now - began;
            if left.is_empty() {
                return Ok(waited);
            }
            let took = |pattern: Option<Pattern>| polls.took.get(&pattern?).copied();
            if waited >= SHORT
                && !std::mem::replace(&mut is_long, true)
                && !left.iter().any(|(pattern, _)| took(*pattern).is_some())
            {
                released.cancel();
            }
            // A poll gets as long as its predecessor took, even beyond the limit.
            let is_due =
                |pattern, since| took(pattern).is_some_and(|took| now - since < took + POLL_SLACK);
            if waited >= limit
                && (limit < SHORT || !left.iter().all(|(pattern, it)| is_due(*pattern, it.since)))
            {
                return Err(left.iter().map(|(_, it)| it.describe(now)).collect());
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::service::activity::{ConnectionKind, ConnectionStatus};
    use crate::service::requests::RequestLine;

    const SECOND: Duration = Duration::from_secs(1);

    /// A client's path, the second at which it begins, how many seconds each request takes, and how many it sends.
    /// A `#` in the path stands for the number of the request.
    type Client = (&'static str, u32, u32, u32);

    /// Begins a wait of 30 s just after the last of the first three clients. How many seconds it took, its overlap or
    /// the paths that outlasted it, and the paths that it held for longer than a moment.
    async fn settled(clients: &[Client]) -> (u64, Result<u64, Vec<String>>, Vec<&'static str>) {
        let (all, held) = (Activities::default(), std::cell::RefCell::new(Vec::new()));
        let requests = join_all(clients.iter().map(async |&(path, start, takes, count)| {
            sleep(SECOND * start).await;
            for number in 0..count {
                let target = path.replace('#', &(start * 100 + number).to_string());
                let line = RequestLine::new(b"GET", target.as_bytes());
                if let Some(released) = all.held(|| Some(Pattern::of(line.as_bytes())))
                    && tokio::time::timeout(SECOND, released.cancelled()).await.is_err()
                {
                    held.borrow_mut().push(path);
                    released.cancelled().await;
                }
                let _request = all.requests.enter(None, line);
                sleep(SECOND * takes).await;
            }
        }));
        let wait = async {
            sleep(SECOND * clients.iter().take(3).map(|it| it.1).max().unwrap_or(0) + SHORT / 5)
                .await;
            let began = Instant::now();
            let outcome = all.settle(30 * SECOND).await;
            let rounded = |span: Duration| (span + SECOND / 2).as_secs();
            let paths = |left: Vec<Work>| left.into_iter().map(|it| it.detail).collect();
            (rounded(began.elapsed()), outcome.map(|it| rounded(it.overlap)).map_err(paths))
        };
        let (took, outcome) = tokio::join!(requests, wait).1;
        (took, outcome, held.take())
    }

    #[tokio::test(start_paused = true)]
    async fn long_work_is_awaited_but_not_for_ever() {
        assert_eq!(settled(&[]).await, (0, Ok(0), vec![]));
        assert_eq!(settled(&[("/file", 0, 14, 1)]).await, (14, Ok(0), vec![]));
        assert_eq!(
            settled(&[("/file", 0, 99, 1)]).await,
            (30, Err(vec!["GET /file".into()]), vec![])
        );
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_merely_overlap_are_neither_refused_nor_held() {
        let clients = [("/a", 0, 25, 1), ("/b", 0, 2, 20), ("/c", 0, 1, 40), ("/a", 26, 1, 1)];
        assert_eq!(settled(&clients).await, (26, Ok(1), vec![]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_polls_are_held_until_the_last_has_ended() {
        for (path, takes) in [("/poll", 10), ("/poll", 25), ("/poll/#", 30), ("/poll", 45)] {
            let poll = |start| (path, start, takes, 4);
            let clients = [poll(0), poll(takes / 3), poll(takes * 2 / 3), ("/", 0, 1, 150)];
            let (took, outcome, held) = settled(&clients).await;
            assert!(took <= u64::from(takes) * 2 && outcome.is_ok(), "{takes}: {took} {outcome:?}");
            assert!(held.len() >= 2 && !held.contains(&"/"), "{takes}: {held:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_outside_a_route_is_awaited_although_it_is_reported_late() {
        let (all, is_held) = (Activities::default(), std::cell::Cell::new(false));
        let (connection, kind) =
            (all.connection(None, CancellationToken::new()), ConnectionKind::Http);
        connection.describe(b"GET /poll");
        let polls = async {
            for _ in 0..3 {
                if connection.held_filter().may_contain(Pattern::of(b"GET /poll")) {
                    return is_held.set(true);
                }
                for (is_busy, after) in [(true, SHORT), (false, 25 * SECOND)] {
                    sleep(after).await;
                    connection.set(ConnectionStatus { kind, obstacle: None, is_busy });
                }
            }
        };
        let wait = async {
            sleep(SECOND).await;
            let settled = all.settle(30 * SECOND).await.expect("it ends");
            assert!(is_held.get(), "a poll is still in progress");
            assert!(!all.connection(None, CancellationToken::new()).held_filter().is_empty());
            drop(settled);
            assert!(all.connection(None, CancellationToken::new()).held_filter().is_empty());
        };
        tokio::join!(polls, wait);
    }
}
