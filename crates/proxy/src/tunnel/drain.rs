//! Finds a safe moment to close a tunnel when its service is to stop: outside a transaction for a
//! database, between commands for IMAP, and for any other protocol after a short silence outside a transfer.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use flocker_base::Protocol;
use flocker_base::sync::locked;
use tokio::time::Instant;

use crate::service::TunnelSlot;
use crate::service::activity::{ConnectionKind, ConnectionStatus, Piece};

mod frames;
mod http2;
mod imap;
pub(crate) mod mysql;
mod postgres;
pub(crate) mod tracker;
mod websocket;

use self::tracker::Tracker;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use self::tracker::read_any;

/// Silence for so long is taken for an end of a part.
const SILENCE: Duration = Duration::from_millis(20);
/// Who is never silent may ask nothing more after this.
const TALKATIVE: Duration = Duration::from_millis(200);
/// Who has asked may wait for the answer's end for so long, where nobody knows whether it was a question.
pub(crate) const UNANSWERED: Duration = Duration::from_secs(4);
/// Who has logged in has so long for the first question, which may come from another continent.
pub(crate) const FIRST_QUESTION: Duration = Duration::from_millis(500);
/// How often it is looked whether a client that was not listened to is needed after all.
const LOOK: Duration = Duration::from_millis(2);
/// Why a conversation ends.
pub(crate) const WHY: &str = "flocker: the service is moving or stopping, connect again";

/// Who is to say something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// Nobody knows: nobody here speaks this, or it is encrypted.
    Unknown,
    /// The client, and nothing is left undone.
    Between,
    /// The client, within a transaction.
    Open,
    /// The server, or whoever is in the middle of something.
    Running,
}

impl Turn {
    const fn of(is_under_way: bool, in_transaction: bool) -> Self {
        match (is_under_way, in_transaction) {
            (true, _) => Self::Running,
            (false, true) => Self::Open,
            (false, false) => Self::Between,
        }
    }
}

/// One conversation.
#[derive(Debug)]
pub(crate) struct DrainTracker<'a> {
    slot: &'a TunnelSlot,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// How often a piece has come, or was taken.
    pieces: u64,
    tongue: Option<Box<dyn Tracker>>,
    /// Since when the client is logged in, if it has not asked anything yet: it may be about to.
    fresh_since: Option<Instant>,
    has_greeted: bool,
    is_over: bool,
    /// When the client last spoke after the service.
    asked_at: Option<Instant>,
    /// The service has said something since.
    is_answered: bool,
    /// There was no silence to end at: the client's next question is not passed on.
    is_late: bool,
    /// Pieces that somebody has not taken yet.
    passing: u32,
}

/// One side of it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Speaker {
    Client,
    Service,
}

impl<'a> DrainTracker<'a> {
    /// `protocol` is what is known to be spoken: this node has seen the login then.
    pub(crate) fn new(slot: &'a TunnelSlot, protocol: Option<Protocol>) -> Self {
        let state = State {
            pieces: 0,
            tongue: protocol.and_then(tracker::of),
            fresh_since: Some(Instant::now()),
            has_greeted: false,
            is_over: false,
            asked_at: None,
            is_answered: true,
            is_late: false,
            passing: 0,
        };
        Self { slot, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn hear(&self, state: &mut State, speaker: Speaker, said: &[u8]) {
        if matches!(speaker, Speaker::Service) && !std::mem::replace(&mut state.has_greeted, true) {
            self.slot.activity.note_greeting(said);
        }
        state.hear(speaker, said);
        let is_mid_work =
            matches!((state.turn(), speaker), (Turn::Open, _) | (Turn::Running, Speaker::Client));
        self.slot.activity.is_mid_work.store(is_mid_work, Relaxed);
    }

    /// Notes what was said and has been passed on already. An error if the conversation ends with it.
    pub(crate) fn note(&self, speaker: Speaker, said: &[u8]) -> io::Result<()> {
        self.hear(&mut self.state(), speaker, said);
        self.wants_client().map(drop)
    }

    /// Notes what each side said before the tunnel began.
    pub(crate) fn note_early(&self, service: &[u8], client: &[u8]) -> io::Result<()> {
        let early = [(Speaker::Service, service), (Speaker::Client, client)];
        let mut early = early.into_iter().filter(|(_, said)| !said.is_empty());
        early.try_for_each(|(speaker, said)| self.note(speaker, said))
    }

    /// The server sends WebSocket frames from now on.
    pub(crate) fn follow_websocket(&self) {
        self.state().tongue = Some(Box::<websocket::WebSocket>::default());
        let kind = ConnectionKind::Stream;
        self.slot.activity.set(ConnectionStatus { kind, ..ConnectionStatus::default() });
    }

    /// Whether more of the client's is to be read: one that asks without waiting for the answers would never leave a
    /// moment to end at. An error if this is that moment.
    fn wants_client(&self) -> io::Result<bool> {
        let mut state = self.state();
        let may_end = state.tongue.as_ref().is_some_and(|tongue| tongue.ends_by_itself());
        let is_between = state.is_between();
        if state.is_fresh() || !(may_end || is_between) || !self.slot.asked.is_cancelled() {
            return Ok(true);
        }
        state.is_over |= is_between;
        if is_between { Err(over()) } else { Ok(false) }
    }

    /// Notes that the service has said all: whatever was open is over.
    pub(crate) fn note_hung_up(&self) {
        let mut state = self.state();
        (state.tongue, state.is_answered) = (None, true);
        self.slot.activity.is_mid_work.store(false, Relaxed);
        self.slot.activity.encrypted.forget();
    }

    /// Waits while a drain holds an encrypted database connection. False if these bytes must never pass.
    pub(crate) async fn admit(&self, speaker: Speaker, bytes: &[u8]) -> bool {
        let encrypted = &self.slot.activity.encrypted;
        if matches!(speaker, Speaker::Client) {
            return encrypted.admit(bytes).await;
        }
        encrypted.note_server(bytes);
        true
    }

    /// Whether all that is said has to be looked at, to know whose turn it is.
    pub(crate) fn is_followed(&self) -> bool {
        self.state().tongue.is_some()
    }

    /// Notes what was said, before it is passed on and can be answered: until it is taken nobody is silent. None if it
    /// goes no further, for it would have no answer: the conversation ends at the next silence.
    pub(crate) fn pass(&self, speaker: Speaker, said: &[u8]) -> Option<Passing<'_>> {
        self.pass_piece(speaker, said, said.len())
    }

    /// The same for a flood, of which nothing is looked at.
    pub(crate) fn pass_flood(&self, speaker: Speaker, length: usize) -> Option<Passing<'_>> {
        self.state().tongue = None;
        self.pass_piece(speaker, &[], length)
    }

    fn pass_piece(&self, speaker: Speaker, seen: &[u8], length: usize) -> Option<Passing<'_>> {
        let (mut state, activity) = (self.state(), &self.slot.activity);
        let is_client = matches!(speaker, Speaker::Client);
        let is_question = is_client && state.is_answered;
        if state.is_late && is_question && state.turn() == Turn::Unknown && !activity.is_transfer()
        {
            return None;
        }
        self.hear(&mut state, speaker, seen);
        state.passing += 1;
        // A protocol that is followed says itself when it is busy: short commands with long replies are no transfer.
        let is_followed = state.turn() != Turn::Unknown;
        let _piece = if is_followed { None } else { activity.piece(is_client, length) };
        if is_client && !is_question && activity.is_transfer() {
            // The time for a reply counts from the end of an upload.
            state.asked_at = Some(Instant::now());
        }
        Some(Passing { talk: self, speaker, _piece })
    }

    /// Ends once nobody has said anything for so long.
    pub(crate) async fn silent_for(&self, span: Duration) {
        let mut before = None;
        loop {
            let pieces = Some(self.state().pieces);
            if before == pieces {
                return;
            }
            before = pieces;
            tokio::time::sleep(span).await;
        }
    }

    /// Ends when the service is to stop and the conversation can end.
    pub(crate) async fn ended(&self) -> io::Error {
        self.slot.asked.cancelled().await;
        let began = Instant::now();
        while !self.state().is_between() || self.state().is_fresh() {
            let is_silent = tokio::select! {
                biased;
                () = self.silent_for(SILENCE) => true,
                () = tokio::time::sleep(TALKATIVE) => false,
            };
            let mut state = self.state();
            state.is_late = began.elapsed() >= TALKATIVE;
            // Who has asked is silent until the answer comes, and that may be a long one.
            let is_awaited = state.asked_at.is_some_and(|asked| asked.elapsed() < UNANSWERED);
            let is_whole = is_silent && state.is_answered && state.passing == 0;
            let is_under_way = is_awaited && !is_whole || self.slot.activity.is_transfer();
            let is_at_rest = state.is_between() && !state.is_about_to_ask();
            if (state.turn() == Turn::Unknown && !is_under_way) || is_at_rest {
                break;
            }
        }
        self.state().is_over = true;
        over()
    }

    /// What the client is told at the end, if it ended so and there is a word for it.
    pub(crate) fn farewell(&self) -> Option<Vec<u8>> {
        let state = self.state();
        let tongue = state.tongue.as_ref().filter(|_| state.is_over && state.passing == 0)?;
        tongue.can_say_farewell().then(|| tongue.farewell(WHY))?
    }
}

/// Something that is being passed on.
#[derive(Debug)]
pub(crate) struct Passing<'a> {
    talk: &'a DrainTracker<'a>,
    speaker: Speaker,
    _piece: Option<Piece<'a>>,
}

impl Passing<'_> {
    /// It has been taken. Ends when more of its speaker's is to be read; an error if the conversation ends instead.
    pub(crate) async fn done(self) -> io::Result<()> {
        let (talk, speaker) = (self.talk, self.speaker);
        drop(self);
        while !talk.wants_client()? && matches!(speaker, Speaker::Client) {
            // Boxed: few connections ever come here, and each would keep room for it.
            Box::pin(tokio::time::sleep(LOOK)).await;
        }
        Ok(())
    }
}

impl Drop for Passing<'_> {
    fn drop(&mut self) {
        let mut state = self.talk.state();
        (state.passing, state.pieces) = (state.passing - 1, state.pieces + 1);
    }
}

impl State {
    fn turn(&self) -> Turn {
        self.tongue.as_ref().map_or(Turn::Unknown, |tongue| tongue.turn())
    }

    /// Whether nothing is left undone, and both sides know it.
    fn is_between(&self) -> bool {
        self.passing == 0 && self.turn() == Turn::Between
    }

    const fn is_fresh(&self) -> bool {
        self.fresh_since.is_some()
    }

    fn is_about_to_ask(&self) -> bool {
        self.fresh_since.is_some_and(|since| since.elapsed() < FIRST_QUESTION)
    }

    fn hear(&mut self, speaker: Speaker, said: &[u8]) {
        let (is_first, was_unknown) = (self.pieces == 0, self.turn() == Turn::Unknown);
        self.pieces += 1;
        match speaker {
            Speaker::Client if self.is_answered && !tracker::is_pong(said) => {
                (self.asked_at, self.is_answered) = (Some(Instant::now()), false);
            }
            Speaker::Client => {}
            Speaker::Service => self.is_answered = true,
        }
        if matches!(speaker, Speaker::Client) && self.turn() != Turn::Unknown {
            self.fresh_since = None;
        }
        if is_first && self.tongue.is_none() && http2::begins(speaker, said) {
            self.tongue = Some(Box::<http2::Http2>::default());
        }
        self.tongue.take_if(|tongue| tongue.hear(speaker, said).is_err());
        if self.tongue.is_none() && matches!(speaker, Speaker::Service) {
            self.tongue = tracker::after(said, is_first);
        }
        // This is the end of the login.
        if self.is_fresh() && was_unknown && self.turn() != Turn::Unknown {
            self.fresh_since = Some(Instant::now());
        }
    }
}

fn over() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the service is stopping")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transaction_ends_first_and_what_is_unknown_at_a_silence() {
        let slot = TunnelSlot::default();
        let talk = DrainTracker::new(&slot, None);
        let soon = Duration::from_secs(1);
        let ready = |status: u8| [&b"C\0\0\0\x0aBEGIN\0Z\0\0\0\x05"[..], &[status]].concat();
        talk.note(Speaker::Service, &ready(b'T')).expect("goes on");
        slot.asked.cancel();
        assert!(tokio::time::timeout(soon, talk.ended()).await.is_err(), "a transaction is open");
        talk.note(Speaker::Client, b"Q\0\0\0\x0bcommit\0").expect("goes on");
        assert!(tokio::time::timeout(soon, talk.ended()).await.is_err(), "it is being committed");
        assert_eq!(talk.farewell(), None);
        talk.note(Speaker::Service, &ready(b'I')).expect_err("this is the moment");
        let farewell = talk.farewell().expect("a last word");
        assert!(farewell.starts_with(b"E") && farewell.windows(5).any(|it| it == b"57P01"));
        let unknown = DrainTracker::new(&slot, None);
        unknown.note(Speaker::Service, b"anything").expect("goes on");
        tokio::time::timeout(soon, unknown.ended()).await.expect("at the first silence");
        assert_eq!(unknown.farewell(), None, "nobody knows what it would understand");
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_asked_something_unknown_is_answered_first() {
        let (slot, moment) = (TunnelSlot::default(), Duration::from_secs(1));
        slot.asked.cancel();
        let talk = DrainTracker::new(&slot, None);
        talk.note(Speaker::Client, b"\x17\x03\x03a question").expect("goes on");
        assert!(tokio::time::timeout(moment, talk.ended()).await.is_err(), "it has no answer yet");
        talk.note(Speaker::Service, b"\x17\x03\x03an answer").expect("goes on");
        talk.note(Speaker::Service, b"\x17\x03\x03the rest of it").expect("goes on");
        tokio::time::timeout(moment, talk.ended()).await.expect("at the next silence");
        // What may have been none is not waited for without end.
        talk.note(Speaker::Client, b"\x17\x03\x03a word").expect("goes on");
        tokio::time::timeout(UNANSWERED + moment, talk.ended()).await.expect("after a while");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pong_is_no_question() {
        let slot = TunnelSlot::default();
        slot.asked.cancel();
        let talk = DrainTracker::new(&slot, None);
        talk.note(Speaker::Service, b"\x89\x02hi").expect("goes on");
        talk.note(Speaker::Client, b"\x8a\x82\0\0\0\0hi").expect("goes on");
        tokio::time::timeout(SILENCE * 3, talk.ended()).await.expect("at the first silence");
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_answer_comes_to_its_end_and_a_stream_without_one_does_not() {
        let slot = TunnelSlot::default();
        slot.asked.cancel();
        let talk = DrainTracker::new(&slot, None);
        let lasted = |pieces: u32| {
            let talk = &talk;
            async move {
                let start = Instant::now();
                talk.note(Speaker::Client, b"\x17\x03\x03a question").expect("goes on");
                let answer = async {
                    for _ in 0..pieces {
                        talk.note(Speaker::Service, b"\x17\x03\x03a piece").expect("goes on");
                        tokio::time::sleep(SILENCE / 4).await;
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    _over = talk.ended() => start.elapsed(),
                    () = answer => Duration::MAX,
                }
            }
        };
        let long = SILENCE / 4 * 200;
        assert!((long..long + SILENCE * 3).contains(&lasted(200).await), "it is a second long");
        assert!((UNANSWERED..UNANSWERED + TALKATIVE * 2).contains(&lasted(u32::MAX).await));
    }

    #[tokio::test(start_paused = true)]
    async fn short_commands_with_long_replies_are_no_transfer_if_the_protocol_is_followed() {
        let reply =
            [b"* 1 FETCH (BODY[] {40000}\r\n", &[b'x'; 40_000][..], b")\r\na OK\r\n"].concat();
        for (protocol, is_transfer) in [(Some(Protocol::Imap), false), (None, true)] {
            let slot = TunnelSlot::default();
            let talk = DrainTracker::new(&slot, protocol);
            for _ in 0..20 {
                talk.pass(Speaker::Client, b"a FETCH 1 BODY[]\r\n").expect("passes");
                talk.pass(Speaker::Service, &reply).expect("passes");
                tokio::time::sleep(SILENCE).await;
            }
            assert_eq!(slot.activity.is_transfer(), is_transfer, "{protocol:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_is_not_ended_by_its_pauses_or_its_length() {
        let (client, service) = (Speaker::Client, Speaker::Service);
        let cases = [("", service, 0), ("", client, 0), ("SSH-2.0-x", client, 100)];
        for (greeting, sender, reply) in cases {
            let slot = TunnelSlot::default();
            let talk = DrainTracker::new(&slot, None);
            talk.note(service, greeting.as_bytes()).expect("goes on");
            let transfer = async |blocks| {
                for _ in 0..blocks {
                    talk.pass_flood(sender, 32_768).expect("passes");
                    if reply > 0 {
                        talk.pass_flood(service, reply).expect("passes");
                    }
                    tokio::time::sleep(SILENCE * 3).await;
                }
            };
            transfer(5).await;
            slot.asked.cancel();
            tokio::select! {
                () = transfer(200) => {}
                _over = talk.ended() => panic!("{sender:?} is cut"),
            }
            tokio::time::timeout(UNANSWERED + TALKATIVE, talk.ended()).await.expect("it is over");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_asks_all_the_time_ends_before_the_next_question() {
        let slot = TunnelSlot::default();
        slot.asked.cancel();
        for thinks in [SILENCE / 4, SILENCE * 3, TALKATIVE * 2] {
            let talk = DrainTracker::new(&slot, None);
            let busy = async {
                for rounds in 0_u32.. {
                    if talk.pass(Speaker::Client, b"a question").is_none() {
                        return rounds * thinks;
                    }
                    tokio::time::sleep(thinks).await;
                    talk.note(Speaker::Service, b"an answer").expect("goes on");
                }
                Duration::MAX
            };
            tokio::select! {
                biased;
                lasted = busy => assert!(lasted < TALKATIVE * 2 + thinks, "{lasted:?}"),
                _over = talk.ended() => panic!("in the middle of an answer"),
            }
        }
        // Nor does it matter that nobody answers.
        let deaf = DrainTracker::new(&slot, None);
        let asks = async {
            while deaf.note(Speaker::Client, b"a line").is_ok() {
                tokio::time::sleep(SILENCE / 4).await;
            }
        };
        let limit = tokio::time::sleep(UNANSWERED + TALKATIVE * 2);
        tokio::select! {
            _over = deaf.ended() => {}
            () = asks => {}
            () = limit => panic!("it lasts too long"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_slow_client_has_not_taken_yet_is_no_silence() {
        let (slot, moment) = (TunnelSlot::default(), SILENCE * 20);
        slot.asked.cancel();
        let talk = DrainTracker::new(&slot, None);
        talk.note(Speaker::Client, b"\x17\x03\x03a question").expect("goes on");
        let passing = talk.pass(Speaker::Service, b"\x17\x03\x03a long answer").expect("goes on");
        assert!(tokio::time::timeout(moment, talk.ended()).await.is_err(), "it is being taken");
        drop(passing);
        tokio::time::timeout(moment, talk.ended()).await.expect("now it is");
        let known = DrainTracker::new(&slot, Some(Protocol::Imap));
        known.note(Speaker::Client, b"a1 NOOP\r\n").expect("goes on");
        let passing = known.pass(Speaker::Service, b"a1 OK done\r\n").expect("goes on");
        assert!(tokio::time::timeout(moment, known.ended()).await.is_err(), "nor is it an end");
        passing.done().await.expect_err("this is the moment");
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_answer_does_not_hide_an_open_transaction() {
        let (slot, soon) = (TunnelSlot::default(), Duration::from_secs(5));
        let talk = DrainTracker::new(&slot, Some(Protocol::Postgres));
        assert!(talk.is_followed(), "nothing of it may go by unseen");
        talk.note(Speaker::Client, b"Q\0\0\0\x0aBEGIN\0").expect("goes on");
        talk.note(Speaker::Service, b"C\0\0\0\x0aBEGIN\0Z\0\0\0\x05T").expect("goes on");
        slot.asked.cancel();
        assert!(tokio::time::timeout(soon, talk.ended()).await.is_err(), "a transaction is open");
        assert!(!DrainTracker::new(&slot, None).is_followed());
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_just_logged_in_may_ask_once() {
        let ready = b"Z\0\0\0\x05I";
        let (slot, soon) = (TunnelSlot::default(), Duration::from_secs(1));
        slot.asked.cancel();
        let silent = DrainTracker::new(&slot, None);
        silent.note(Speaker::Service, ready).expect("it is about to ask");
        tokio::time::timeout(soon, silent.ended()).await.expect("it says nothing");
        assert!(silent.farewell().is_some());
        let unused = DrainTracker::new(&slot, Some(Protocol::Postgres));
        let asks = DrainTracker::new(&slot, None);
        tokio::time::sleep(FIRST_QUESTION).await;
        unused.note(Speaker::Service, b"N\0\0\0\x05\0").expect("a notice");
        tokio::time::timeout(SILENCE * 3, unused.ended()).await.expect("it has had its time");
        asks.note(Speaker::Service, ready).expect("it is about to ask");
        let far = Duration::from_millis(300);
        assert!(
            tokio::time::timeout(far, asks.ended()).await.is_err(),
            "its question is on the way"
        );
        asks.note(Speaker::Client, b"Q\0\0\0\x0dselect 1\0").expect("goes on");
        assert!(tokio::time::timeout(soon, asks.ended()).await.is_err(), "it has no answer yet");
        asks.note(Speaker::Service, ready).expect_err("this is the moment");
    }

    #[tokio::test(start_paused = true)]
    async fn who_asks_ahead_is_not_listened_to_unless_the_server_waits_for_it() {
        let (slot, soon) = (TunnelSlot::default(), Duration::from_secs(1));
        slot.asked.cancel();
        let needs: [(Protocol, &[u8], &[u8]); 5] = [
            (Protocol::Postgres, b"Q\0\0\0\x04", b"Z\0\0\0\x05T"),
            (Protocol::Postgres, b"Q\0\0\0\x04", b"G\0\0\0\x04"),
            (Protocol::Mysql, b"\x01\0\0\0\x03", b"\x07\0\0\x01\0\0\0\x03\0\0\0"),
            (Protocol::Mysql, b"\x01\0\0\0\x03", b"\x02\0\0\x01\xfbf"),
            (Protocol::Imap, b"a1 AUTHENTICATE PLAIN\r\n", b"+ \r\n"),
        ];
        for (protocol, question, answer) in needs {
            let talk = DrainTracker::new(&slot, Some(protocol));
            let mut next = Box::pin(talk.pass(Speaker::Client, question).expect("goes on").done());
            assert!(tokio::time::timeout(soon, &mut next).await.is_err(), "{protocol} is read on");
            talk.note(Speaker::Service, answer).expect("goes on");
            tokio::time::timeout(soon, next).await.expect("it is needed").expect("goes on");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_whose_server_has_hung_up_is_not_waited_for() {
        let slot = TunnelSlot::default();
        let talk = DrainTracker::new(&slot, None);
        talk.note(Speaker::Service, b"Z\0\0\0\x05T").expect("goes on");
        talk.note_hung_up();
        slot.asked.cancel();
        tokio::time::timeout(SILENCE * 3, talk.ended()).await.expect("at the first silence");
    }

    #[tokio::test(start_paused = true)]
    async fn what_becomes_secret_is_unknown_again() {
        let (slot, soon) = (TunnelSlot::default(), Duration::from_secs(1));
        let talk = DrainTracker::new(&slot, None);
        slot.asked.cancel();
        talk.note(Speaker::Service, b"* OK ready\r\n").expect("a greeting is no answer");
        talk.note(Speaker::Client, b"a1 STARTTLS\r\n").expect("goes on");
        talk.note(Speaker::Service, b"a1 OK begin\r\n").expect("goes on");
        talk.note(Speaker::Client, b"\x16\x03\x01").expect("goes on");
        talk.note(Speaker::Service, b"\x16\x03\x03").expect("goes on");
        tokio::time::timeout(soon, talk.ended()).await.expect("at the first silence");
        assert_eq!(talk.farewell(), None);
    }
}
