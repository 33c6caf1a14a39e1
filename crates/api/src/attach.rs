//! Streams that people hold on to: a service's log, and a command that runs beside it. The request asks
//! the connection to become one; from then on both sides send words, each in a frame. Between nodes the
//! same words are sent.

use std::io;

use flocker_quic::frame;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

pub use flocker_documents::attach::{AttachRequest, AttachTo, PeerRequest, Said};

/// What the connection is asked to become.
pub const PROTOCOL: &str = "flocker-attach";
/// The longest word.
pub const MOST_BYTES: usize = 1 << 20;

/// A stream of bytes in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Reads a word; `None` at the end. Not cancel safe.
///
/// # Errors
/// What broke the stream, or that it sends something else.
pub async fn hear<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<T>> {
    match frame::read_frame(from, MOST_BYTES).await {
        Ok(bytes) => frame::decode(&bytes).map(Some).map_err(io::Error::other),
        Err(frame::FrameError::Truncated) => Ok(None),
        // How a TCP connection ends when its peer is gone.
        Err(frame::FrameError::Io(error)) if is_disconnection(&error) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn is_disconnection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionReset, HostUnreachable, TimedOut, UnexpectedEof};
    error.raw_os_error().is_some()
        && matches!(error.kind(), ConnectionReset | HostUnreachable | TimedOut)
        || error.kind() == UnexpectedEof
}

/// Writes a word.
///
/// # Errors
/// What broke the stream.
pub async fn say<T: Serialize>(to: &mut (impl AsyncWrite + Unpin), word: &T) -> io::Result<()> {
    let bytes = frame::encode(word).map_err(io::Error::other)?;
    frame::write_frame(to, &bytes).await.map_err(io::Error::other)?;
    to.flush().await
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use flocker_model::exec::{Input, Window};

    fn bytes_of<T: Serialize>(word: &T) -> Vec<u8> {
        frame::encode(word).expect("it has a form")
    }

    #[test]
    fn the_wire_form_stands() {
        assert_eq!(bytes_of(&Said::Out("hi".into())), b"\x00\x02hi");
        assert_eq!(bytes_of(&Said::Err("hi".into())), b"\x01\x02hi");
        assert_eq!(bytes_of(&Said::Note("x".into())), b"\x02\x01x");
        assert_eq!(bytes_of(&Said::Ended(3)), b"\x03\x03");
        assert_eq!(bytes_of(&Said::Failed("x".into())), b"\x04\x01x");
        assert_eq!(bytes_of(&Input::Bytes("hi".into())), b"\x00\x02hi");
        assert_eq!(bytes_of(&Input::End), b"\x01");
        let window = Window { rows: 24, columns: 300 };
        assert_eq!(bytes_of(&Input::Window(window)), b"\x02\x18\xac\x02");
    }

    #[tokio::test]
    async fn words_come_as_they_were_said_and_long_ones_not_at_all() {
        let (mut here, mut there) = tokio::io::duplex(64);
        let word = Said::Out(vec![b'x'; 10_000].into());
        let (said, heard) = tokio::join!(say(&mut here, &word), hear::<Said>(&mut there));
        said.expect("writes");
        assert_eq!(heard.expect("reads"), Some(word));
        here.write_all(&u32::MAX.to_le_bytes()).await.expect("writes");
        assert!(hear::<Said>(&mut there).await.is_err());
        drop(here);
        assert_eq!(hear::<Said>(&mut there).await.expect("it is over"), None);
    }

    proptest! {
        #[test]
        fn hostile_words_are_refused_or_read(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(word) = frame::decode::<Said>(&bytes) {
                prop_assert_eq!(frame::decode::<Said>(&bytes_of(&word)).expect("reads"), word);
            }
            if let Ok(word) = frame::decode::<Input>(&bytes) {
                prop_assert_eq!(frame::decode::<Input>(&bytes_of(&word)).expect("reads"), word);
            }
            drop(serde_json::from_slice::<AttachRequest>(&bytes));
        }
    }
}
