//! Commands run inside a service and queries of its log: the values that the API and the engine share.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A command to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Order {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The terminal size. Without it, the command uses pipes instead of a terminal.
    pub terminal: Option<Window>,
}

/// A terminal's size, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// Its height.
    pub rows: u16,
    /// Its width.
    pub columns: u16,
}

/// What is said to the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// Bytes of its standard input.
    Bytes(Bytes),
    /// There are no more.
    End,
    /// Its terminal has another size now.
    Window(Window),
}

/// What the command says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// On its standard output, or on its terminal.
    Out(Bytes),
    /// On its standard error.
    Err(Bytes),
    /// The last word: it has ended.
    Ended(Ended),
    /// The last word: nobody knows how it ended, for this reason.
    Lost(String),
}

/// How a service ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// With this code.
    Code(i32),
    /// By this signal.
    Signal(i32),
    /// Not known: it was started by an agent that has died since, and only a parent learns more.
    Unknown,
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::Unknown => f.write_str("unknown cause"),
        }
    }
}

/// Selects the log output to return.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LogQuery {
    /// Return only this many of the newest lines.
    pub tail: Option<u64>,
    /// Return only output written within this duration before now, as far as write times are known.
    pub since: Option<Duration>,
    /// Keep streaming new output.
    pub follow: bool,
}

/// What a command changes of its service's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Overrides {
    /// `USER[:GROUP]`.
    pub user: Option<String>,
    /// The working directory.
    pub directory: Option<String>,
    /// Additional variables.
    pub variables: Vec<(String, String)>,
    /// Whether it gets all capabilities.
    pub privileged: bool,
    /// Whether it runs on in the background, without input or output.
    pub detach: bool,
}

/// One side of a copy: it writes a tar archive, or reads one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CopyEnd {
    /// Archives a path.
    Source {
        /// With `/.` at its end, only the contents of that directory.
        path: String,
        /// Whether a link at that path is followed.
        follow: bool,
    },
    /// Extracts into a directory. Any other path becomes the name of the archive's first entry.
    Destination {
        /// With `/.` at its end, it has to be a directory.
        path: String,
        /// Whether owners and set-id bits are kept.
        owners: bool,
    },
}

/// A process of a service, with the ids that it has on its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Process {
    /// Its effective user.
    pub uid: u32,
    /// Its id.
    pub pid: u32,
    /// Its parent's.
    pub parent: u32,
    /// The processor time that it and its exited children have used.
    pub cpu_ms: u64,
    /// The start of its command line.
    pub command: String,
}
