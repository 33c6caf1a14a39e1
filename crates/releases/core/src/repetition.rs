//! Recognizes the repetition of a rollback or restore whose user has never learnt that it had succeeded. Pure.
//!
//! The undo of a repetition returns to the state before the first attempt, and not to that attempt's result.

use std::time::Duration;

use flocker_base::{Name, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use serde::{Deserialize, Serialize};

use crate::annotations::RELEASE_REPORTED;
use crate::current;

/// After this long, the same command is a new one.
const WINDOW: Duration = Duration::from_secs(3600);

/// The rollback or restore that has made a release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub command: String,
    /// The restore point from before its first attempt.
    pub undo: String,
}

/// The undo point of the attempt that this command repeats, if it repeats one.
pub fn first_undo(view: &MapView, project: &Name, command: &str, now: WallTime) -> Option<String> {
    let release = current(view, project)?;
    let is_unreported = RELEASE_REPORTED.readable(view, project) != Some(release.id)
        && now.saturating_since(release.created) < WINDOW;
    release.attempt.filter(|it| is_unreported && it.command == command).map(|it| it.undo)
}

/// The record that a user has been told of the current release's success.
pub fn report(view: &MapView, project: &Name) -> Option<Annotation> {
    let release = current(view, project).filter(|release| release.attempt.is_some())?;
    RELEASE_REPORTED.update(view, project, &release.id)
}
