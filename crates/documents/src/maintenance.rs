//! Maintenance pages for a project's routes.

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;

/// An operation on maintenance pages. Each returns the resulting [`MaintenanceStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum MaintenanceRequest {
    /// List the projects that are in maintenance or have their own page.
    List,
    /// Answer the requests for a project's HTTP and HTTPS routes with a page and the status 503. While maintenance is on, a
    /// setting that is left out stays, and an empty one returns to its default.
    On {
        /// The project.
        project: Name,
        /// The text that replaces `{{message}}` in the page.
        message: Option<String>,
        /// The addresses and networks of the clients that still reach the services.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        allow: Option<Vec<String>>,
        /// The value of the header `Retry-After`.
        retry_after_seconds: u32,
        /// The project's own page from now on, as HTML. An empty one removes it.
        page: Option<String>,
    },
    /// Serve a project's routes again. Its own page stays, and is shown while a service is down.
    Off {
        /// The project.
        project: Name,
        /// The project's own page from now on, as HTML. An empty one removes it.
        page: Option<String>,
    },
}

/// The projects that are in maintenance or have their own page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct MaintenanceStatus {
    /// Ordered by name.
    pub projects: Vec<ProjectMaintenance>,
    /// What the operation does not cover.
    pub warnings: Vec<String>,
}

impl MaintenanceStatus {
    /// The status of these projects.
    #[must_use]
    pub const fn new(projects: Vec<ProjectMaintenance>, warnings: Vec<String>) -> Self {
        Self { projects, warnings }
    }
}

impl Schema for MaintenanceStatus {
    const SCHEMA: &'static str = "flocker.maintenance/1";
}

/// One project's page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProjectMaintenance {
    /// The project.
    pub project: Name,
    /// When its maintenance began. `None` while that is off.
    pub since: Option<WallTime>,
    /// The message on the page, unless that is the default one.
    pub message: Option<String>,
    /// The addresses and networks of the clients that still reach the services.
    pub allow: Vec<String>,
    /// The value of the header `Retry-After`. `None` while maintenance is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_seconds: Option<u32>,
    /// Whether the page is the project's own.
    pub has_own_page: bool,
}

impl ProjectMaintenance {
    /// A project that is not in maintenance, and has no page.
    #[must_use]
    pub const fn new(project: Name) -> Self {
        Self {
            project,
            since: None,
            message: None,
            allow: Vec::new(),
            retry_after_seconds: None,
            has_own_page: false,
        }
    }
}
