//! What the loader tells the agent of a service, beyond [`flocker_model::Behaviour::recognized`].
//!
//! It is a field of the behaviour's label that `Behaviour` does not have. An agent of any release rewrites
//! that label, so a guess is never stored and restarts nothing.

use std::fmt;

use flocker_base::Name;
use flocker_model::ContainerOptions;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

const LABEL: &str = "org.flocker.behaviour";
const FIELD: &str = "guess";

/// Why services that look like a cluster are not made members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Doubt {
    /// Their settings fit one cluster, but nothing names them to one another.
    Unnamed,
    /// One names another, for an unknown purpose.
    Purpose,
    /// They only name the same ZooKeeper, etcd or the like.
    Coordinator,
    /// They are only called like a primary and its replicas.
    Names,
    /// Their primary is an instance of a set, and nothing elects another.
    Unelected,
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unnamed => "they have a cluster's settings, but do not all name one another",
            Self::Purpose => "one names another, but not in a known setting",
            Self::Coordinator => "they name the same coordinator, but not one another",
            Self::Names => "only their names suggest it",
            Self::Unelected => "nothing seems to elect a primary among them",
        })
    }
}

/// What a service seems to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Guess {
    /// The fixed primary of its cluster, by its name in the file.
    pub primary: Option<Name>,
    /// See [`super::Survey::is_unelected_set`].
    pub is_unelected: bool,
    /// Why it is not recognized, a name for its possible cluster, and that cluster's first services.
    pub doubt: Option<(Doubt, String, Vec<Name>)>,
}

fn fields(options: &ContainerOptions) -> Map<String, Value> {
    options.label(LABEL).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

impl Guess {
    /// The guess in a service as it was loaded.
    #[must_use]
    pub fn of(options: &ContainerOptions) -> Self {
        let guess = fields(options).remove(FIELD);
        guess.and_then(|guess| serde_json::from_value(guess).ok()).unwrap_or_default()
    }

    /// The next change of the behaviour removes it.
    pub(crate) fn attach(&self, options: &mut ContainerOptions) {
        let mut fields = fields(options);
        fields.insert(FIELD.to_owned(), json!(self));
        options.set_label(LABEL, Some(Value::Object(fields).to_string()));
    }
}
