//! The mark of a project whose data a rollback or restore has begun to replace. Pure.
//!
//! Its volumes may be from different times, so they are not saved as a restore point or a backup. Another attempt
//! continues with the first attempt's undo point.

use flocker_base::Name;
use flocker_documents::{ApiError, ErrorCode};
use flocker_gossip::map::{Annotation, MapView};
use serde::{Deserialize, Serialize};

use crate::annotations::RELEASE_UNFINISHED;
use crate::definitions::Definitions;
use crate::{ReleaseId, requested, restore_points};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfinished {
    /// The restore point from before the first attempt.
    pub undo: String,
    /// The command of the last attempt that was a rollback. A restore marks the volumes that it has changed.
    pub rollback: Option<String>,
    /// The mark ends with this release, so that a node of 0.4.0 ends it too.
    pub release: Option<ReleaseId>,
}

/// The mark, for as long as no service has been started on the data.
pub fn read(view: &MapView, project: &Name) -> Option<Unfinished> {
    let mark = RELEASE_UNFINISHED.readable(view, project)??;
    let is_untouched = || {
        let undo = restore_points::find(view, project, &mark.undo);
        let is_replaced = |id| undo.as_ref().is_none_or(|point| point.volume(id).is_some());
        let found = Definitions::read(view, project);
        found.regular_specs().all(|it| it.stopped || !it.volume_id().is_some_and(is_replaced))
    };
    (mark.release == requested(view, project) && is_untouched()).then_some(mark)
}

pub fn store(project: &Name, mark: Unfinished) -> Annotation {
    RELEASE_UNFINISHED.set(project, &Some(mark))
}

/// The change that removes the mark, if there is one.
pub fn end(view: &MapView, project: &Name) -> Option<Annotation> {
    RELEASE_UNFINISHED.readable(view, project)??;
    Some(RELEASE_UNFINISHED.set(project, &None))
}

/// Refuses to build on data that is half replaced.
pub fn require_none(view: &MapView, project: &Name) -> Result<(), ApiError> {
    let Some(Unfinished { undo, .. }) = read(view, project) else { return Ok(()) };
    let text = format!("a rollback or restore has replaced only a part of project {project}");
    Err(ApiError::new(ErrorCode::Busy, text).hint(format!(
        "finish it as 'flocker status' says, or return to the restore point {undo} from before it"
    )))
}

/// The undo points of all marks, each with its project.
pub(crate) fn undo_points(view: &MapView) -> Vec<(Name, String)> {
    let marks = RELEASE_UNFINISHED.all(view).filter_map(|(project, mark)| Some((project, mark?)));
    let current = marks.filter(|(project, mark)| mark.release == requested(view, project));
    current.map(|(project, mark)| (project, mark.undo)).collect()
}
