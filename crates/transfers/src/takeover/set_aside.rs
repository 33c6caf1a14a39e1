//! Has the data that a takeover has copied renamed, so that no backup script goes on saving it.

use std::collections::BTreeSet;

use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_api::{ApiError, ErrorCode};
use flocker_gossip::model::ProjectSpec;
use flocker_manifest::project::Project;
use flocker_protocol::compose::is_within;
use flocker_protocol::messages::{MachineCommand, Place};

use super::Task;
use super::findings::{Machine, host_paths};
use crate::{Coordinator, End, Site, WORK_TIMEOUT};

/// A place that is out of date once the project runs here.
pub(super) struct OldData {
    site: Site,
    link: End,
    place: Place,
    /// Its path in the Compose file.
    relative: Option<String>,
    /// Why it stays in place, if it does.
    obstacle: Option<&'static str>,
}

/// What decides whether a place can be set aside. Pure.
pub(super) struct Takeover<'a> {
    pub(super) project: &'a Project,
    pub(super) record: &'a ProjectSpec,
    pub(super) machine: &'a Machine,
    /// See [`flocker_protocol::messages::TakeoverOptions::source_paths`].
    pub(super) source_paths: Option<&'a BTreeSet<String>>,
}

/// Docker names such a volume with 64 random digits, so no script refers to it.
fn is_anonymous(place: &Place) -> bool {
    matches!(place, Place::DockerVolume(name)
        if name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

impl Takeover<'_> {
    /// The places on Docker Compose's machine that these tasks copy.
    pub(super) fn old_data(&self, tasks: &[Task]) -> Result<Vec<OldData>, ApiError> {
        let machine = self.machine;
        let mut all = Vec::<OldData>::new();
        for Task { copy, source, .. } in tasks {
            let is_composes =
                copy.site == machine.site || (copy.site == Site::Client && machine.is_clients);
            if !is_composes
                || is_anonymous(&copy.place)
                || all.iter().any(|known| known.place == copy.place)
            {
                continue;
            }
            let details = self.record.volume_details.get(&copy.key);
            let relative = details.and_then(|details| details.path.clone());
            let relative = relative.filter(|_| matches!(copy.place, Place::Path(_)));
            let obstacle = self.obstacle(copy.site, &copy.place, relative.as_ref());
            if obstacle.is_none() {
                self.require_no_reader(&copy.place)?;
            }
            let place = copy.place.clone();
            all.push(OldData { site: copy.site, link: *source, place, relative, obstacle });
        }
        Ok(all)
    }

    fn obstacle(
        &self,
        site: Site,
        place: &Place,
        relative: Option<&String>,
    ) -> Option<&'static str> {
        let is_path = matches!(place, Place::Path(_));
        let Some(sources) = self.source_paths else {
            return (is_path || site == Site::Client).then_some("this flocker command is too old");
        };
        let Place::Path(path) = place else { return None };
        let services = self.project.deployment.services.iter();
        let mut in_use = services.flat_map(|draft| host_paths(&draft.engine));
        if relative.is_some_and(|relative| sources.contains(relative)) {
            Some("it has the project's own files")
        } else if in_use.any(|(used, _)| used.starts_with(path)) {
            Some("a service mounts it by an absolute path")
        } else {
            None
        }
    }

    /// A running container would keep its mount whatever the name, and fail at its next start.
    fn require_no_reader(&self, place: &Place) -> Result<(), ApiError> {
        let mut running = self.machine.survey.others.iter().filter(|other| other.is_running);
        let reader = running.find(|other| other.mounts.iter().any(|mount| is_within(mount, place)));
        let Some(name) = reader.map(|reader| &reader.name) else { return Ok(()) };
        let text = format!(
            "the container {name} on {} reads {place}, and would go on reading the old files",
            self.machine.name
        );
        Err(ApiError::new(ErrorCode::Busy, text)
            .hint(format!("add it to the project, or stop it first: docker stop {name}")))
    }
}

impl Coordinator {
    /// What a plan says of each place.
    pub(super) fn announce(&self, old: &OldData) -> String {
        let place = format!("{} on {}", old.place, self.name_of(old.site));
        match old.obstacle {
            None => format!("{place} is set aside afterwards, so that no script reads old files"),
            Some(why) => format!("{place} stays, and does not get the services' writes: {why}"),
        }
    }

    /// Returns a note for each place that has moved, and adds a warning for each that could not.
    pub(super) async fn set_aside(
        &mut self,
        all: &[OldData],
        warnings: &mut Vec<String>,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        for old in all {
            if old.obstacle.is_some() {
                continue;
            }
            let command = |reply| MachineCommand::SetAside {
                place: old.place.clone(),
                relative: old.relative.clone(),
                reply,
            };
            let moved = match old.site {
                Site::Node(node) if lacks(&self.cx, node, Capability::Keeping) => {
                    Err(ApiError::internal("that node runs an older release"))
                }
                _ => self.links[old.link].ask(command, WORK_TIMEOUT).await,
            };
            let place = format!("{} on {}", old.place, self.name_of(old.site));
            match moved {
                Ok(None) => {}
                Ok(Some(path)) => notes.push(format!(
                    "the old files of {place} are now in {}: check the scripts that used them",
                    path.display()
                )),
                Err(error) => warnings.push(format!(
                    "{place} is not set aside ({}): move or remove it, or a backup script goes on \
                     saving its old files",
                    error.message
                )),
            }
        }
        notes
    }
}
