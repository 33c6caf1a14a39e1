//! The wire form of a session's messages, and how a session goes that its giver alone can't end.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::{BootTime, Clock, Epoch, Head, ManualClock, StoreId, VolumeId, WallTime};

use super::pipe::Content;
use super::wire::{Frame, Link, Message, Purpose};
use super::{Admit, Outlet, SessionConfig, SessionError};
use crate::backend::Backend;
use crate::backend::memory::MemoryBackend;
use crate::bandwidth::Bandwidth;
use crate::fence::{Fence, FenceRefusal, Reason};
use crate::hooks::Still;
use crate::model::{Ancestor, MAX_DETAIL, MAX_LINEAGE, SnapshotInfo, StreamHeader, UNKNOWN_LENGTH};

fn header() -> StreamHeader {
    let head = Head::new(Epoch::new(1, 2), 3);
    StreamHeader {
        snapshot: SnapshotInfo {
            volume: VolumeId::from_bytes([1; 16]),
            head,
            guid: [2; 16],
            parent: Some([3; 16]),
            taken_at: WallTime::from_millis(4),
            bytes: 5,
            files: 6,
        },
        base: None,
        lineage: vec![Ancestor { guid: [2; 16], head }],
        length: 7,
        detail: vec![8],
    }
}

fn hex(message: &Message) -> String {
    let bytes = postcard::to_stdvec(message).expect("encodes");
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn messages_keep_their_bytes() {
    let ones = "01".repeat(16);
    let twos = "02".repeat(16);
    let threes = "03".repeat(16);
    let hello = Message::Hello {
        version: 1,
        purpose: Purpose::Pull,
        volume: VolumeId::from_bytes([1; 16]),
        epoch: Epoch::new(1, 2),
        backend: "dir".into(),
    };
    assert_eq!(hex(&hello), format!("00010110{ones}010203646972"));
    let refused = Message::Refused { reason: Reason::NotHeld, text: "x".into() };
    assert_eq!(hex(&refused), "01030178");
    let have = Message::Have { held: Vec::new(), partial: Some((None, [2; 16])) };
    assert_eq!(hex(&have), format!("02000100{twos}"));
    let offer = format!("0310{ones}010203{twos}01{threes}0405060001{twos}010203070108");
    assert_eq!(hex(&Message::Offer(Box::new(header()))), offer);
    assert_eq!(hex(&Message::Want { offset: 300, token: vec![9] }), "04ac020109");
    assert_eq!(hex(&Message::End { checksum: [2; 32] }), format!("05{twos}{twos}"));
    let ack = Message::Ack { guid: [2; 16], head: Head::new(Epoch::new(1, 2), 3) };
    assert_eq!(hex(&ack), format!("06{twos}010203"));
    assert_eq!(hex(&Message::Done), "07");
}

#[tokio::test]
async fn the_largest_messages_fit_in_a_frame() {
    let (near, far) = tokio::io::duplex(1024);
    let head = Head::new(Epoch::new(u32::MAX, u64::MAX), u64::MAX);
    let mut largest = header();
    largest.lineage = vec![Ancestor { guid: [255; 16], head }; MAX_LINEAGE];
    largest.detail = vec![255; MAX_DETAIL];
    let held = vec![Ancestor { guid: [255; 16], head }; super::wire::HAVE_MAX];
    let messages = [
        Message::Offer(Box::new(largest)),
        Message::Have { held, partial: Some((Some([255; 16]), [255; 16])) },
    ];
    let (mut near, mut far) =
        (Link::new(near, SessionConfig::default()), Link::new(far, SessionConfig::default()));
    for message in messages {
        let (sent, came) =
            tokio::join!(near.send(&message), far.message(Duration::from_secs(5), "reading"));
        sent.expect("sent");
        assert_eq!(came.expect("came"), message);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_given_up() {
    let (near, _far) = tokio::io::duplex(16);
    let mut link = Link::new(near, SessionConfig::default());
    let waited = link.next(Duration::from_secs(9), "waiting").await;
    assert!(matches!(waited, Err(SessionError::TimedOut(..))), "{waited:?}");
    let stuck = link.data(&Content::Plain(vec![0; 1000].into())).await;
    assert!(matches!(stuck, Err(SessionError::TimedOut(..))), "{stuck:?}");
}

#[tokio::test]
async fn data_comes_as_it_went() {
    let (near, far) = tokio::io::duplex(1 << 20);
    let (mut near, mut far) =
        (Link::new(near, SessionConfig::default()), Link::new(far, SessionConfig::default()));
    let data = Content::Plain(vec![9; super::wire::DATA_MAX].into());
    near.data(&data).await.expect("sent");
    match far.next(Duration::from_secs(5), "reading").await.expect("came") {
        Frame::Data(came) => assert_eq!(came, data),
        Frame::Message(message) => panic!("{message:?}"),
    }
}

/// Whoever asks leads the volume.
#[derive(Debug)]
struct Leads;

impl Fence for Leads {
    fn may_write(&self, _: VolumeId) -> Option<Epoch> {
        Some(Epoch::new(0, 1))
    }

    fn admit(&self, _: VolumeId, _: StoreId, _: Epoch) -> Result<(), FenceRefusal> {
        Ok(())
    }
}

#[test]
fn large_copies_leave_places_to_what_is_small() {
    let places = tokio::sync::Semaphore::new(1);
    let admit = Admit::Push(&Leads, StoreId::from_bytes([1; 16]), Epoch::new(0, 1), &places);
    let mut whole = StreamHeader { length: UNKNOWN_LENGTH, ..header() };
    whole.snapshot.bytes = 1 << 40;
    let place = admit.place(&whole).expect("there is one");
    let refused = admit.place(&StreamHeader { length: 1 << 40, ..header() });
    assert!(matches!(refused, Err(SessionError::Refused { reason: Reason::Busy, .. })));
    let delta = StreamHeader { base: Some([9; 16]), ..whole.clone() };
    assert!(admit.place(&delta).expect("it needs none").is_none());
    assert!(admit.place(&header()).expect("it needs none").is_none());
    drop(place);
    assert!(admit.place(&whole).is_ok());
}

#[expect(clippy::disallowed_methods, reason = "a user's file in a test, not a state file")]
fn change(backend: &dyn Backend, volume: VolumeId, live: &Path, number: u8) {
    std::fs::write(live.join("a"), [number]).expect("write");
    let (epoch, now) = (Epoch::new(0, 1), WallTime::default());
    let taken = backend.snapshot(volume, epoch, now, [number; 16], &Still).expect("snapshot");
    taken.expect("it changed");
}

#[tokio::test]
async fn a_volume_that_changes_all_the_time_is_delivered_as_far_as_it_came() {
    let volume = VolumeId::from_bytes([1; 16]);
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new().expect("memory"));
    backend.create(volume).expect("create");
    let live = backend.promote(volume).expect("promote");
    change(&*backend, volume, &live, 1);
    let (near, far) = tokio::io::duplex(1 << 20);
    let clock = Arc::new(ManualClock::new(BootTime::ZERO, WallTime::default()));
    let outlet = Outlet { clock, bandwidth: Arc::default(), region: None };
    let giving = super::push(near, SessionConfig::default(), &backend, &Leads, volume, &outlet);
    let taking = async {
        let mut link = Link::new(far, SessionConfig::default());
        let within = Duration::from_secs(60);
        link.message(within, "hello").await.expect("hello");
        link.send(&Message::Have { held: Vec::new(), partial: None }).await.expect("sent");
        for number in 2.. {
            let header = match link.message(within, "an offer").await.expect("it ends well") {
                Message::Offer(header) => *header,
                Message::Done => return number - 2,
                other => panic!("{other:?}"),
            };
            link.send(&Message::Want { offset: 0, token: Vec::new() }).await.expect("sent");
            while let Frame::Data(_) = link.next(within, "content").await.expect("it comes") {}
            // Before this one is there, there is a newer one.
            change(&*backend, volume, &live, number);
            let SnapshotInfo { guid, head, .. } = header.snapshot;
            link.send(&Message::Ack { guid, head }).await.expect("sent");
        }
        unreachable!("there are not so many numbers")
    };
    let (delivered, taken) = tokio::join!(giving, taking);
    let delivered = delivered.expect("what was acknowledged counts");
    assert!(taken > 1, "{taken}");
    assert_eq!(delivered.info.guid, [taken; 16], "the last that was taken");
}

/// Goes with the runtime's time, which a test can have stand still.
#[derive(Debug)]
struct Paused(tokio::time::Instant);

impl Clock for Paused {
    fn boot(&self) -> BootTime {
        BootTime::ZERO + self.0.elapsed()
    }

    fn wall(&self) -> WallTime {
        WallTime::default()
    }
}

#[tokio::test(start_paused = true)]
async fn content_waits_until_the_bandwidth_limit_lets_it_go() {
    let began = tokio::time::Instant::now();
    let limit = "100KB/s".parse().expect("a limit");
    let bandwidth = Arc::new(Mutex::new(Bandwidth::new(vec![limit])));
    let outlet = Outlet { clock: Arc::new(Paused(began)), bandwidth, region: None };
    let (near, far) = tokio::io::duplex(16 << 20);
    let (mut near, mut far) =
        (Link::new(near, SessionConfig::default()), Link::new(far, SessionConfig::default()));
    let piece = Content::Plain(vec![7; 100_000].into());
    for _ in 0..60 {
        outlet.send(&mut near, &piece, false).await.expect("sent");
    }
    let took = began.elapsed();
    assert!((58..=60).contains(&took.as_secs()), "six megabytes took {took:?}");
    // A piece that waits for longer than a peer does has signs of life before it.
    let large = Content::Plain(vec![7; 128 * 1024].into());
    for _ in 0..20 {
        outlet.wait(100_000, false);
    }
    outlet.send(&mut near, &large, false).await.expect("sent");
    let (mut whole, mut signs) = (0, 0);
    while whole < 61 {
        match far.next(Duration::from_secs(1), "reading").await.expect("it came") {
            Frame::Data(content) if content.len() == 0 => signs += 1,
            Frame::Data(_) => whole += 1,
            Frame::Message(message) => panic!("{message:?}"),
        }
    }
    assert!(signs >= 3, "{signs}");
}
