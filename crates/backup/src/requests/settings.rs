//! Switches backups on and off, and changes their policies. A location is stored only after every live
//! node has used it.

use flocker_agent::context::Context;
use flocker_agent::context::edits::store;
use flocker_agent::context::lookup::find_volume;
use flocker_agent::state::events::About;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, StoreId};
use flocker_protocol::backup::{BackupCommand, Enable, Enabled, Policy};
use flocker_protocol::reply::Reply;
use flocker_protocol::with_hint;
use flocker_records::annotations::BACKUP_POLICY;
use flocker_restic::{Access, Call, Key, Restic, ResticError};
use futures_util::future::try_join_all;

use super::MAX_AT_ONCE;
use crate::annotations::{BACKUP_RECORD, BACKUP_SETTINGS, BACKUP_UNSHOWN_KEY};
use crate::records::{self, Settings};
use crate::requests::Reporter;
use crate::{diagnosis, schedule, seal, unseal};

fn usage(text: &str) -> ApiError {
    ApiError::new(ErrorCode::Usage, text)
}

fn check(policy: Policy) -> Result<Policy, ApiError> {
    Some(policy)
        .filter(|policy| schedule::PERIODS.contains(&policy.every()))
        .ok_or_else(|| usage("--every must be from 10s to 366d"))
}

pub(super) async fn enable(user: &Reporter, request: Enable) -> Result<Enabled, ApiError> {
    let (cx, view) = (&user.cx, user.cx.map_view());
    // Unreadable settings hold the key of the existing backups, which a new one must not replace.
    let old = BACKUP_SETTINGS.get(&view, &());
    let old = if request.key.is_some() { old.unwrap_or_default() } else { old? };
    let policy = check(request.policy.or(old.as_ref().map(|old| old.policy).unwrap_or_default()))?;
    let is_new_key = old.is_none() && request.key.is_none();
    let access = merge(cx, old.as_ref(), request)?;
    let restic = crate::open(cx, access.clone(), crate::unobserved()).await?;
    let full = view.nodes().filter(|node| !node.removed && !node.witness).map(|node| node.store);
    let (live, down): (Vec<_>, Vec<_>) = full.partition(|node| cx.is_live(*node));
    on_all(user, &live, BackupCommand::CheckProgram).await?;
    if is_new_key {
        store(cx, vec![BACKUP_UNSHOWN_KEY.set(&(), &seal(cx, &access.key)?)]).await?;
    }
    let is_created = create_or_open(cx, &restic).await?;
    let probed = on_all(user, &live, |reply| BackupCommand::Probe(access.clone(), reply)).await;
    probed.map_err(|error| {
        with_hint(error, "every node must reach the same storage at that location")
    })?;
    let running =
        old.filter(|old| old.location == access.location && !old.policy.off && !is_created);
    let since = running.map_or_else(|| cx.clock.wall(), |old| old.since);
    let settings =
        Settings { location: access.location.clone(), sealed: seal(cx, &access)?, policy, since };
    let mut changes = vec![BACKUP_SETTINGS.set(&(), &settings)];
    // The location has been emptied since these results.
    let stale = settings.recorded(&view).into_iter().map(Some).chain([None]).filter(|_| is_created);
    changes.extend(stale.map(|subject| BACKUP_RECORD.remove(&settings.record_key(subject))));
    store(cx, changes).await?;
    cx.events.add(
        cx.clock.wall(),
        "backup.enabled",
        About::Cluster(cx.name.as_str()),
        format!("backups go to {}", access.location),
    );
    let mut warnings = Vec::from_iter(
        down.into_iter()
            .map(|node| format!("node {} is down, and was not tested", cx.name_of(node))),
    );
    warnings.extend(
        diagnosis::status(&cx.map_view(), since)
            .not_covered
            .iter()
            .map(|what| format!("not backed up: {what}")),
    );
    user.warn(warnings).await;
    let mut nodes = Vec::from_iter(live.into_iter().map(|node| cx.name_of(node)));
    nodes.sort();
    Ok(Enabled {
        location: access.location,
        nodes,
        recovery_key: unshown_key(cx).filter(|key| *key == access.key),
    })
}

/// Returns whether the repository of definitions is new. Another cluster's is refused.
async fn create_or_open(cx: &Context, restic: &Restic) -> Result<bool, ApiError> {
    let foreign = usage(&format!("{} has the backups of another cluster", restic.access.location))
        .hint("choose another prefix, so that those stay as they are");
    let is_created = match restic.run(Call::new("init")).await {
        Err(ResticError::Exists(_)) => false,
        created => created.map(|_| true)?,
    };
    match crate::snapshots(restic).await {
        Err(error @ ResticError::WrongKey(_)) => {
            return Err(ApiError::from(error)
                .hint("if those are another cluster's backups, choose another prefix"));
        }
        Err(error) => return Err(error.into()),
        Ok(all)
            if all
                .iter()
                .flat_map(|snapshot| snapshot.values("cluster"))
                .any(|id| id != cx.node.cluster.to_string()) =>
        {
            return Err(foreign);
        }
        Ok(_) => {}
    }
    Ok(is_created)
}

fn unshown_key(cx: &Context) -> Option<Key> {
    unseal(cx, &BACKUP_UNSHOWN_KEY.readable(&cx.map_view(), &())?).ok()
}

pub(super) async fn key_shown(cx: &Context) -> Result<(), ApiError> {
    store(cx, vec![BACKUP_UNSHOWN_KEY.remove(&())]).await
}

/// The key stays when the location changes. The credentials do not: they are not for that server.
fn merge(cx: &Context, old: Option<&Settings>, request: Enable) -> Result<Access, ApiError> {
    let old = old.map(|old| unseal::<Access>(cx, &old.sealed)).transpose();
    let old = if request.key.is_some() { old.unwrap_or_default() } else { old? };
    let location = request.location.or(old.as_ref().map(|old| old.location.clone()));
    let location = location.ok_or_else(|| usage("a location is required the first time"))?;

    let key = request.key.or(old.as_ref().map(|old| old.key.clone())).or_else(|| unshown_key(cx));
    let upload_limit = request.upload_limit.or(old.as_ref().and_then(|old| old.upload_limit));
    let credentials = request
        .credentials
        .or(old.filter(|old| old.location == location).map(|old| old.credentials));
    Ok(Access {
        location,
        key: key.unwrap_or_else(|| Key::generate(&cx.random32())),
        credentials: credentials.unwrap_or_default(),
        upload_limit: upload_limit.filter(|limit| *limit > 0),
    })
}

async fn on_all(
    user: &Reporter,
    nodes: &[StoreId],
    command: impl Fn(Reply<()>) -> BackupCommand + Sync,
) -> Result<(), ApiError> {
    let run = async |node| {
        let done = user.run_on(node, &command, "").await;
        done.map_err(|error| ApiError {
            message: format!("node {node} cannot make backups: {error}"),
            ..error
        })
    };
    for some in nodes.chunks(MAX_AT_ONCE) {
        try_join_all(some.iter().copied().map(run)).await?;
    }
    Ok(())
}

/// The location and the key stay, for restores.
pub(super) async fn disable(cx: &Context) -> Result<(), ApiError> {
    let Some(mut settings) = BACKUP_SETTINGS.get(&cx.map_view(), &())? else { return Ok(()) };
    settings.policy.off = true;
    store(cx, vec![BACKUP_SETTINGS.set(&(), &settings)]).await?;
    cx.events.add(
        cx.clock.wall(),
        "backup.disabled",
        About::Cluster(cx.name.as_str()),
        "backups were switched off".to_owned(),
    );
    Ok(())
}

pub(super) async fn set(
    cx: &Context,
    volume: &Name,
    policy: Policy,
    reset: bool,
) -> Result<(), ApiError> {
    let id = find_volume(cx, volume)?.id;
    let policy = if reset { policy } else { policy.or(records::own_policy(&cx.map_view(), id)) };
    store(cx, vec![BACKUP_POLICY.set(&id, &check(policy)?)]).await
}
