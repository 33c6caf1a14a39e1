//! The request to roll a whole project back, and its result.

use flocker_api::{ApiError, Schema};
use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Rollback {
    pub project: Name,
    pub to: Option<u32>,
    pub point: Option<String>,
    pub data: bool,
    /// Whether only to find the target and check it.
    pub is_plan: bool,
}

impl Rollback {
    pub fn command(&self) -> String {
        let mut line = format!("flocker rollback --all -p {}", self.project);
        line.extend(self.to.map(|number| format!(" --to {number}")));
        line.extend(self.point.as_ref().map(|name| format!(" --point {name}")));
        line.extend(self.data.then_some(" --data"));
        line
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RolledBack {
    pub project: Name,
    /// The release whose definitions return.
    pub release: u32,
    /// The restore point whose data returns.
    pub point: Option<String>,
    #[serde(rename = "taken_unix_ms")]
    pub taken: Option<WallTime>,
    /// The restore point with the replaced data.
    pub kept: Option<String>,
    pub changes: Vec<String>,
    pub warnings: Vec<String>,
}

impl Schema for RolledBack {
    const SCHEMA: &'static str = "flocker.project-rollback/1";
}

impl RolledBack {
    /// The request for exactly this target.
    pub fn request(&self) -> Rollback {
        Rollback {
            project: self.project.clone(),
            to: self.point.is_none().then_some(self.release),
            point: self.point.clone(),
            data: self.point.is_some(),
            is_plan: false,
        }
    }

    pub fn text(&self) -> String {
        let mut text =
            format!("project {} was rolled back to release {}", self.project, self.release);
        text.extend(self.point.as_ref().map(|name| format!(" with the data of {name}")));
        if self.kept.is_some() {
            let undo = Rollback { point: self.kept.clone(), ..self.request() };
            text = format!("{text}; to undo that: {}", undo.command());
        }
        text
    }
}

/// The error of a wait whose release is no longer the current one.
pub fn replaced(project: &Name) -> ApiError {
    ApiError::internal(format!("another release of project {project} has replaced this one"))
        .hint(format!("see which: flocker history -p {project}"))
}
