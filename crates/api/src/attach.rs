//! Streams that people hold on to: a service's log, and a command that runs beside it. The request asks
//! the connection to become one; from then on both sides send words, each in a frame. Between nodes the
//! same words are sent.

use std::io;

use bytes::Bytes;
use flocker_base::{Name, ServiceId};
use flocker_model::exec::{Ended, LogQuery, Order, Output};
use flocker_quic::frame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::error::ApiError;

/// What the connection is asked to become.
pub const PROTOCOL: &str = "flocker-attach";
/// The longest word.
pub const MOST_BYTES: usize = 1 << 20;
/// Exit codes above this say which signal ended a command, as a shell has it.
const OF_SIGNAL: i32 = 128;

/// A stream of bytes in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A request to attach to a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AttachRequest {
    /// The service.
    pub service: Name,
    /// The node to read the log from. Defaults to the node that runs the service.
    #[serde(default)]
    pub node: Option<Name>,
    /// The stream to attach to.
    pub to: AttachTo,
}

/// The stream of a service to attach to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum AttachTo {
    /// The service's log.
    Log(LogQuery),
    /// A command run inside the service. Input is sent as [`flocker_model::exec::Input`] messages.
    Command(Order),
}

/// The same as one node asks another, in the first frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerRequest {
    /// The service.
    pub service: ServiceId,
    /// What an instance of it had as its id there, if it has no volume and none runs.
    #[serde(default)]
    pub instance: Option<ServiceId>,
    /// The stream to attach to.
    pub to: AttachTo,
}

/// A word of the answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Said {
    /// Bytes of the log, or of the command's standard output.
    Out(Bytes),
    /// Bytes of the command's standard error.
    Err(Bytes),
    /// For people: where it comes from now, or why nothing comes.
    Note(String),
    /// The last word: the command's exit code, or 0 at the end of a log.
    Ended(u8),
    /// The last word: an [`ApiError`], as JSON.
    Failed(String),
}

impl Said {
    /// That it failed, and why.
    #[must_use]
    pub fn failed(error: &ApiError) -> Self {
        // An error of words has always a JSON form.
        Self::Failed(serde_json::to_string(error).unwrap_or_default())
    }

    /// The error in [`Self::Failed`].
    #[must_use]
    pub fn error_of(text: &str) -> ApiError {
        serde_json::from_str(text).unwrap_or_else(|_other| {
            ApiError::internal("the command failed, and the agent gave no reason")
        })
    }
}

impl From<Output> for Said {
    fn from(output: Output) -> Self {
        match output {
            Output::Out(bytes) => Self::Out(bytes),
            Output::Err(bytes) => Self::Err(bytes),
            Output::Ended(Ended::Code(code)) => Self::Ended(u8::try_from(code).unwrap_or(u8::MAX)),
            Output::Ended(Ended::Signal(signal)) => {
                Self::Ended(u8::try_from(OF_SIGNAL + signal).unwrap_or(u8::MAX))
            }
            Output::Ended(Ended::Unknown) => {
                Self::failed(&ApiError::internal("the command's exit status is unknown"))
            }
            Output::Lost(why) => {
                Self::failed(&ApiError::internal(format!("lost contact with the command: {why}")))
            }
        }
    }
}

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
        Err(error) => Err(io::Error::other(error)),
    }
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

    #[test]
    fn an_end_has_the_code_that_a_shell_gives_it() {
        let ended = |how| Said::from(Output::Ended(how));
        assert_eq!(ended(Ended::Code(3)), Said::Ended(3));
        assert_eq!(ended(Ended::Signal(9)), Said::Ended(137));
        let Said::Failed(text) = ended(Ended::Unknown) else { panic!("it is not known") };
        assert!(Said::error_of(&text).message.contains("exit status is unknown"));
        assert!(!Said::error_of("{").message.is_empty());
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
