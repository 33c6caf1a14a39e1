//! Requests for a service's log or for a command that runs beside it, and the messages of the reply.

use bytes::Bytes;
use flocker_base::{Name, ServiceId};
use flocker_model::exec::{Ended, LogQuery, Order, Output};
use serde::{Deserialize, Serialize};

use super::error::ApiError;

/// Exit codes above this say which signal ended a command, as a shell has it.
const OF_SIGNAL: i32 = 128;

/// A request to attach to a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_has_the_code_that_a_shell_gives_it() {
        let ended = |how| Said::from(Output::Ended(how));
        assert_eq!(ended(Ended::Code(3)), Said::Ended(3));
        assert_eq!(ended(Ended::Signal(9)), Said::Ended(137));
        let Said::Failed(text) = ended(Ended::Unknown) else { panic!("it is not known") };
        assert!(Said::error_of(&text).message.contains("exit status is unknown"));
        assert!(!Said::error_of("{").message.is_empty());
    }
}
