//! The request to roll a whole project back, and the plans and results of rollbacks.

use std::collections::BTreeMap;
use std::fmt;

use flocker_api::{ApiError, ContainerChange, Schema};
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

/// What a way back does with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    SetBack,
    Kept,
    CreatedEmpty,
    Missing,
}

/// The fate of a volume, or of a member of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFate {
    pub volume: Name,
    pub fate: Fate,
}

impl fmt::Display for VolumeFate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self.fate {
            Fate::SetBack => "gets its earlier data",
            Fate::Kept => "keeps its present data",
            Fate::CreatedEmpty => "is created empty",
            Fate::Missing => "was removed, and does not return",
        };
        write!(f, "volume {} {text}", self.volume)
    }
}

/// What the rollback of one service would do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServicePlan {
    pub service: Name,
    pub revision: u32,
    /// The settings and secrets that change.
    pub changes: Vec<String>,
    pub volumes: Vec<VolumeFate>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
}

impl Schema for ServicePlan {
    const SCHEMA: &'static str = "flocker.service-rollback-plan/1";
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
    /// For each service, the release whose definition it gets.
    #[serde(default)]
    pub services: BTreeMap<Name, u32>,
    /// Empty without data.
    #[serde(default)]
    pub volumes: Vec<VolumeFate>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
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

    /// A line for each change, for each service that differs from the release, and for each volume.
    pub fn lines(&self) -> Vec<String> {
        let others = self.services.iter().filter(|(_, release)| **release != self.release);
        let others = others.map(|(name, release)| {
            format!("service {name} gets its definition of release {release}, which ran then")
        });
        let volumes = self.volumes.iter().map(ToString::to_string);
        self.changes.iter().cloned().chain(others).chain(volumes).collect()
    }

    pub fn text(&self) -> String {
        let mut text =
            format!("project {} was rolled back to release {}", self.project, self.release);
        let mut others: Vec<u32> = self.services.values().copied().collect();
        others.retain(|release| *release != self.release);
        others.sort_unstable();
        others.dedup();
        if !others.is_empty() {
            let others = Vec::from_iter(others.iter().map(|number| format!("release {number}")));
            text = format!("{text} (as it ran, with parts of {})", others.join(" and "));
        }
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
