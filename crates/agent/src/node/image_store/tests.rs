//! What a peer may send instead of an image.

use std::io;
use std::path::Path;

use bytes::Bytes;
use flocker_quic::frame;
use flocker_replicate::{Stream, Transport};
use futures_util::TryStreamExt as _;
use proptest::prelude::*;

use super::*;

fn run<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().expect("runtime").block_on(future)
}

fn received(sent: Vec<u8>) -> io::Result<Vec<Bytes>> {
    run(pieces(io::Cursor::new(sent)).try_collect())
}

#[test]
fn an_image_is_whole_only_with_its_last_piece() {
    let mut sent = Vec::new();
    run(async {
        for piece in [&b"one"[..], b"two", b""] {
            frame::write_frame(&mut sent, piece).await.expect("writes");
        }
    });
    assert_eq!(received(sent.clone()).expect("whole"), ["one", "two"]);
    for length in 0..sent.len() {
        assert!(received(sent[..length].to_vec()).is_err(), "{length} bytes of it");
    }
}

#[test]
fn a_piece_is_refused_by_its_length() {
    let claimed = u32::try_from(MAX_PIECE + 1).expect("a length").to_le_bytes();
    let error = received(claimed.to_vec()).expect_err("too long").to_string();
    assert!(error.contains("exceeds the limit"), "{error}");
}

/// A peer's Docker may take minutes before it gives anything.
#[test]
fn the_first_piece_is_waited_for_longer_than_the_next() {
    let waited = |first: bool| {
        run(async {
            let (from, mut to) = tokio::io::duplex(MAX_MESSAGE_BYTES);
            if !first {
                frame::write_frame(&mut to, b"one").await.expect("writes");
            }
            let began = tokio::time::Instant::now();
            pieces(from).try_collect::<Vec<_>>().await.expect_err("late");
            began.elapsed()
        })
    };
    assert!(waited(true) >= FIRST_PIECE_DEADLINE);
    assert!(waited(false) < FIRST_PIECE_DEADLINE);
}

#[test]
fn a_name_leads_nowhere_else_in_dockers_interface() {
    for name in ["postgres:17", "host:5000/a/b", "a@sha256:00"] {
        assert!(is_name(name), "{name}");
    }
    for name in ["", "../containers/x", "a/../../info", "a//b", "a?all=1", "a b", "/a", "a%2fb"] {
        assert!(!is_name(name), "{name}");
    }
}

#[derive(Debug)]
struct Nobody;

#[async_trait::async_trait]
impl Transport for Nobody {
    async fn open(&self, _to: StoreId) -> io::Result<Box<dyn Stream>> {
        Err(io::ErrorKind::NotConnected.into())
    }
    fn region_of(&self, _peer: StoreId) -> Option<flocker_base::Name> {
        None
    }
}

#[test]
fn an_image_comes_once_until_it_is_gone() {
    let images = ImageStore::new(Path::new("/nowhere"), Arc::new(Nobody));
    let noted = [ImageState::Held, ImageState::Held, ImageState::Failed, ImageState::Held]
        .map(|state| images.note("postgres:17", state));
    assert_eq!(noted, [true, false, true, true]);
}

/// Nothing is asked of Docker for it: there is none.
#[test]
fn a_question_that_makes_no_sense_is_answered_at_once() {
    let images = ImageStore::new(Path::new("/nowhere"), Arc::new(Nobody));
    run(async {
        let (mut asker, mut asked) = tokio::io::duplex(MAX_MESSAGE_BYTES);
        let wanted = Wanted { image: "../info".to_owned(), architecture: "amd64".to_owned() };
        write(&mut asker, &wanted).await.expect("asks");
        images.serve(&mut asked).await.expect("answers");
        assert_eq!(read::<Answer>(&mut asker).await.expect("an answer"), Answer::NotHere);
        // One that says nothing is not waited for.
        let silent = images.serve(&mut asked).await.expect_err("late");
        assert_eq!(silent.kind(), io::ErrorKind::TimedOut);
    });
}

proptest! {
    #[test]
    fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        drop(run(read::<Wanted>(&mut &bytes[..])));
        drop(run(read::<Answer>(&mut &bytes[..])));
        drop(received(bytes));
    }
}
