//! Makes a backup now: the definitions, then a restore point of each project, then the uploads.

use std::collections::BTreeMap;

use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::operation;
use flocker_api::ApiError;
use flocker_base::VolumeId;
use flocker_protocol::backup::{Backup, BackupCommand, Selection, Upload};
use futures_util::future::join_all;

use super::{MAX_AT_ONCE, subjects};
use crate::requests::Reporter;
use crate::{choice, definitions, point};

/// One failure does not keep the other volumes from being backed up.
pub(super) async fn run(user: &Reporter, selection: &Selection) -> Result<Vec<Backup>, ApiError> {
    let cx = &user.cx;
    catch_up(cx).await;
    let settings = crate::settings(cx)?;
    let mut volumes = subjects(user, selection)?;
    let mut done = Vec::new();
    if selection.volume.is_none() || !definitions::is_stored(cx, &settings).await {
        done.push(user.job("backup", None, BackupCommand::Create).await);
    }
    let mut projects = point::covered(&cx.map_view());
    projects.retain(|_, own| own.iter().any(|volume| volumes.contains(&Some(*volume))));
    let mut uploads = BTreeMap::<VolumeId, Upload>::new();
    for (project, own) in &projects {
        let taking = async {
            point::admit(cx, project).await?;
            if selection.volume.is_some() || !point::is_supported(cx) {
                return Ok(BTreeMap::new());
            }
            point::take(cx, &settings, project, own, &operation::caller(cx)).await
        };
        match Box::pin(taking).await {
            Ok(taken) => uploads.extend(taken),
            Err(error) => {
                volumes.retain(|volume| volume.is_none_or(|volume| !own.contains(&volume)));
                done.push(user.conclude("backup", &format!("project {project}"), Err(error)).await);
            }
        }
    }
    let command = |subject: Option<VolumeId>, reply| match subject
        .and_then(|volume| uploads.get_key_value(&volume))
    {
        Some((volume, upload)) => BackupCommand::Upload(*volume, upload.clone(), reply),
        None => BackupCommand::Create(subject, reply),
    };
    for some in volumes.chunks(MAX_AT_ONCE) {
        done.extend(
            join_all(some.iter().copied().map(|volume| user.job("backup", volume, command))).await,
        );
    }
    if done.iter().all(Result::is_ok) && definitions::saved_at(cx, &settings).is_none() {
        done.push(user.job("backup", None, BackupCommand::Create).await);
    }
    for project in projects.keys() {
        let own = Vec::from_iter(
            done.iter()
                .flatten()
                .flatten()
                .filter(|backup| backup.project.as_ref() == Some(project)),
        );
        if let Some(why) = choice::inconsistency(&own) {
            user.warn([format!("the backup of project {project} is not from one instant: {why}")])
                .await;
        }
    }
    done.into_iter().filter_map(Result::transpose).collect()
}
