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
