//! What a Compose file says of a container beyond the released [`ContainerOptions`]. It is stored in a
//! Docker label, so that agents of release 0.2 still run the container, as they would have without it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use flocker_base::Name;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::ContainerOptions;
use crate::options::is_default;

const LABEL: &str = "org.flocker.behaviour";
const LABELS: &str = "Labels";

/// The default is the behaviour of release 0.2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Behaviour {
    /// The service has no `x-flocker`. It gets no `HOST`, `PORT` or link variables, and restarts in place.
    #[serde(skip_serializing_if = "is_default")]
    pub plain: bool,
    /// The dependencies with `required: false`.
    #[serde(skip_serializing_if = "is_default")]
    pub optional: BTreeSet<Name>,
    /// The fields of the health check that the file leaves to the image.
    #[serde(skip_serializing_if = "is_default")]
    pub inherited: BTreeSet<CheckField>,
    /// Whether TCP connections from containers bypass the proxy. By default they do unless it has a volume.
    #[serde(skip_serializing_if = "is_default")]
    pub direct: Option<bool>,
    /// Whether its mount of Docker's socket shows the cluster. By default its image decides.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_socket: Option<bool>,
    /// Its `ipv4_address` in each network that has one.
    #[serde(skip_serializing_if = "is_default")]
    pub addresses: BTreeMap<String, Ipv4Addr>,
    /// Services of a project with the same name here replicate one another. In a deployment, an empty name
    /// says that the service does not, and none leaves it to be recognized.
    #[serde(skip_serializing_if = "is_default")]
    pub member_of: Option<String>,
    /// Only in a deployment: the name of the cluster that it seems to be in, and that cluster's number of services.
    #[serde(skip_serializing_if = "is_default")]
    pub recognized: Option<(String, usize)>,
    /// Whether its volume is a plain directory, or in its node's pool. By default it stays where it is.
    #[serde(skip_serializing_if = "is_default")]
    pub plain_directory: Option<bool>,
    /// How clients find the primary among those members.
    #[serde(skip_serializing_if = "is_default")]
    pub primary: Option<Primary>,
    /// `update_config.delay` of a set or a member, in milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub update_delay_ms: u64,
    /// `update_config.parallelism` of a set, if it is not 1. 0 means all.
    #[serde(skip_serializing_if = "is_default")]
    pub update_parallelism: Option<u16>,
    /// The times at which the job runs, as a cron expression.
    #[serde(skip_serializing_if = "is_default")]
    pub schedule: Option<String>,
    /// It was deployed only for `flocker run`.
    #[serde(skip_serializing_if = "is_default")]
    pub on_demand: bool,
}

/// A name for whichever member passes a test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Primary {
    /// The host name.
    pub name: String,
    /// The command that succeeds only in the primary.
    pub test: Vec<String>,
    /// Whether this member's routes and published ports lead to the primary too.
    pub follow: bool,
}

/// A timing field of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CheckField {
    /// `interval`.
    Interval,
    /// `timeout`.
    Timeout,
    /// `retries`.
    Retries,
    /// `start_period`.
    StartPeriod,
}

impl ContainerOptions {
    /// The container's behaviour.
    #[must_use]
    pub fn behaviour(&self) -> Behaviour {
        self.label(LABEL).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// The database cluster that the container is a member of.
    #[must_use]
    pub fn member_of(&self) -> Option<String> {
        self.behaviour().member_of.filter(|name| !name.is_empty())
    }

    /// Whether it runs only in one-off containers: on a schedule, or on demand.
    #[must_use]
    pub fn is_dormant(&self) -> bool {
        self.job && {
            let behaviour = self.behaviour();
            behaviour.on_demand || behaviour.schedule.is_some()
        }
    }

    /// Changes the container's behaviour. The default leaves no label.
    pub fn change_behaviour(&mut self, change: impl FnOnce(&mut Behaviour)) {
        let mut behaviour = self.behaviour();
        change(&mut behaviour);
        self.set_label(
            LABEL,
            serde_json::to_string(&behaviour).ok().filter(|_| !is_default(&behaviour)),
        );
    }

    /// The value of one of the container's Docker labels.
    #[must_use]
    pub fn label(&self, name: &str) -> Option<&str> {
        self.config.get(LABELS)?.get(name)?.as_str()
    }

    /// Sets or removes one of the container's Docker labels.
    pub fn set_label(&mut self, name: &str, value: Option<String>) {
        if self.label(name) == value.as_deref() {
            return;
        }
        let entry = self.config.entry(LABELS.to_owned()).or_insert_with(|| Map::new().into());
        let Value::Object(labels) = entry else { return };
        match value {
            Some(value) => labels.insert(name.to_owned(), value.into()),
            None => labels.remove(name),
        };
        if labels.is_empty() {
            self.config.remove(LABELS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_one_label_and_the_default_leaves_no_trace() {
        let mut options = ContainerOptions::default();
        options.change_behaviour(|behaviour| behaviour.plain = true);
        options
            .change_behaviour(|behaviour| behaviour.inherited = [CheckField::StartPeriod].into());
        assert_eq!(options.label(LABEL), Some(r#"{"plain":true,"inherited":["start_period"]}"#));
        assert_eq!(options.check(), Ok(()));
        options.change_behaviour(|behaviour| *behaviour = Behaviour::default());
        assert!(options.is_empty());
    }
}
