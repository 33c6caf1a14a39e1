//! What keeps a copy of a project from acting on the world, as requests and definitions state it.

use std::fmt;

use flocker_base::Name;
use flocker_model::ContainerOptions;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The Docker setting that holds a [`Mark`]. No Compose key sets it. Earlier releases store it unchanged, but
/// refuse to create a container with such a value, whereas they would ignore a label.
const SETTING: &str = "Isolation";
/// Their error quotes this key.
const KEY: &str = "requires-flocker-0.4";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restrictions {
    /// The containers reach only one another.
    pub network: bool,
    /// No scheduled job runs.
    pub schedules: bool,
}

impl Restrictions {
    pub const ALL: Self = Self { network: true, schedules: true };

    pub const fn any(self) -> bool {
        self.network || self.schedules
    }

    /// The line that tells how to lift these restrictions of a project.
    pub fn how_to_lift(self, project: &Name) -> String {
        let names = [("network", self.network), ("schedules", self.schedules)];
        let names = Vec::from_iter(names.iter().filter(|(_, is_set)| *is_set).map(|own| own.0));
        format!("to open it: flocker isolation -p {project} --lift {}", names.join(","))
    }

    pub const fn union(self, other: Self) -> Self {
        Self {
            network: self.network || other.network,
            schedules: self.schedules || other.schedules,
        }
    }
}

impl fmt::Display for Restrictions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.network, self.schedules) {
            (true, true) => "network isolated, schedules off",
            (true, false) => "network isolated",
            (false, true) => "schedules off",
            (false, false) => "not isolated",
        })
    }
}

/// The restrictions that a copy was made with. Each of its definitions has them, so no node can know a
/// service without them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Shared by all that one command has copied, and by no later copy of the same name.
    pub id: String,
    pub project: Option<Name>,
    pub restrictions: Restrictions,
}

impl Mark {
    /// What a client puts into a deployment. The agent completes it.
    pub const REQUEST: Self =
        Self { id: String::new(), project: None, restrictions: Restrictions::ALL };

    /// An unreadable mark restricts everything.
    pub fn of(options: &ContainerOptions) -> Option<Self> {
        let stored = options.host_config.get(SETTING)?.as_object()?;
        Some(stored.get(KEY).and_then(|mark| Self::deserialize(mark).ok()).unwrap_or(Self::REQUEST))
    }

    pub fn set(options: &mut ContainerOptions, mark: Option<&Self>) {
        if let Some(mark) = mark {
            options.host_config.insert(SETTING.to_owned(), json!({ KEY: mark }));
        } else if Self::of(options).is_some() {
            options.host_config.remove(SETTING);
        }
    }
}

/// The restrictions in force for one project, or for the services that belong to none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolated {
    pub project: Option<Name>,
    #[serde(flatten)]
    pub restrictions: Restrictions,
}
