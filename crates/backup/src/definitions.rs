//! Saves and reads the cluster's definitions, with the images and deployed files that they need.
//! Secrets pass through pipes, and are never in a file of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::BASE64;
use flocker_agent::context::Context;
use flocker_agent::service::{bundles, images};
use flocker_api::ApiError;
use flocker_base::WallTime;
use flocker_gossip::model::{BundleId, ContainerSpec, ImagePin, SecretName, ServiceSpec};
use flocker_manifest::SecretValue;
use flocker_manifest::route::rules::url;
use flocker_notifications::annotations::NOTIFY_RECEIVER;
use flocker_notifications::records::sealing_name;
use flocker_protocol::api_token::TokenId;
use flocker_protocol::backup::{Attachments, Backup};
use flocker_protocol::link::on_thread;
use flocker_records::annotations::{NETWORK_RANGE, ROUTE_FROM_FILE, ROUTE_RULE, SCHEDULE};
use flocker_records::{groups, held_secrets, isolation, lifecycle, projects};
use flocker_releases_core::ran;
use flocker_releases_core::target::present;
use flocker_restic::{Call, Restic, ResticError};
use futures_util::{StreamExt as _, stream};
use tempfile::TempDir;
use tokio_util::io::ReaderStream;

use crate::annotations::BACKUP_RESTORED;
use crate::context::BackupContext;
use crate::layout::{self, Snapshot, Summary};
use crate::local;
use crate::locks::locking;
use crate::records::{self, Record, Settings};
use crate::saved::{
    Definitions, Repository, SavedProject, SavedReceiver, SavedService, SavedVolume, is_job,
    volume_owner,
};

const DEFINITIONS: &str = "definitions.json";
const IMAGE: &str = "image.tar";

/// What a backup saves: the map's records, with each project's services as they run.
pub fn capture(cx: &Context, settings: Option<&Settings>) -> Definitions {
    let (view, mut all) = (cx.map_view(), records(cx, settings));
    all.is_what_ran = true;
    let (mut absent, mut differs) = (Vec::new(), false);
    let mut secrets = Vec::new();
    let mut exit_codes = BTreeMap::new();
    for index in 0..all.services.len() {
        let saved = &all.services[index].spec;
        let Some((project, listed)) = all.service_owner(saved).zip(view.service(&saved.id)) else {
            continue;
        };
        let ran = ran::definition(&view, project, listed);
        let code = ran.as_ref().and_then(|spec| lifecycle::tasks::outcome(&view, spec));
        exit_codes.extend(code.map(|code| (saved.id, code)));
        match ran {
            None => absent.push(saved.id),
            Some(spec) if spec == listed.spec => {
                let is_unready = ran::was_never_ready(&view, project, listed);
                all.never_ready.extend(is_unready.then_some(spec.id));
            }
            Some(earlier) => {
                secrets.extend(held_values(cx, &earlier));
                let mut spec = groups::restorable(&view, &earlier, saved).unwrap_or(earlier);
                spec.stopped = saved.stopped;
                isolation::settle(&view, &mut spec);
                (all.services[index].spec, differs) = (spec, true);
            }
        }
    }
    all.secrets.extend(secrets);
    all.exit_codes = exit_codes;
    if differs || !absent.is_empty() {
        all.remove_services(&absent);
        ran::drop_absent_dependencies(all.services.iter_mut().map(|it| &mut it.spec).collect());
    }
    all
}

/// The values of secrets that a previous definition keeps while its update waits.
fn held_values(cx: &Context, service: &ServiceSpec) -> Vec<(SecretName, SecretValue)> {
    let view = cx.map_view();
    let open = |name: &SecretName| {
        let sealed = held_secrets::held(&view, service, name)?;
        let value = cx.certificate.sealing_key().ok()?.open(name, &sealed).ok()?;
        Some((name.clone(), SecretValue::new(value.to_vec())))
    };
    service.secrets.iter().filter_map(|used| open(&used.secret)).collect()
}

/// What this node's map has now.
pub(crate) fn records(cx: &Context, settings: Option<&Settings>) -> Definitions {
    let (view, mut all) = (cx.map_view(), Definitions::default());
    for project in view.projects() {
        let mut history = projects::history(&view, &project.name);
        if let Some(history) = &mut history {
            isolation::settle_history(&view, history);
        }
        all.projects.push(SavedProject { spec: project.spec.clone(), history });
    }
    let held = BTreeSet::from_iter(
        view.projects().flat_map(|own| flocker_releases_core::held(&view, &own.name)),
    );
    for service in view.services() {
        let progress = view.progress(&service.id).map(|listed| &listed.spec);
        let rules = progress.and_then(|progress| progress.rules.clone()).unwrap_or_default();
        let updates = progress.and_then(|progress| progress.policy);
        let mut spec = service.spec.clone();
        // A restore or rollback has stopped these, and not an operator.
        spec.stopped &= !held.contains(&spec.name);
        isolation::settle(&view, &mut spec);
        let runs = lifecycle::progress(&view, spec.id);
        if is_job(&spec)
            && (runs.started.is_none() || lifecycle::is_scheduled(&spec))
            && runs.exited.is_none()
            && SCHEDULE
                .under(&view, &spec.id)
                .all(|(_, history)| history.is_some_and(|history| history.runs.is_empty()))
        {
            all.never_run.insert(spec.id);
        }
        all.services.push(SavedService { spec, rules, updates });
    }
    for volume in view.volumes().filter(|volume| volume.policy.trash.is_none()) {
        let (id, name, policy) = (volume.id, volume.name.clone(), volume.policy.clone());
        all.volumes.push(SavedVolume { id, name, policy, backups: records::own_policy(&view, id) });
    }
    all.routes.extend(view.routes().map(|route| route.spec.clone()));
    let key = cx.certificate.sealing_key();
    // A revoked API token must not come back.
    for secret in view.secrets().filter(|secret| TokenId::of_secret(secret.name.as_str()).is_none())
    {
        let key = key.as_ref().map_err(String::clone);
        match key
            .and_then(|key| key.open(&secret.name, &secret.sealed).map_err(|why| why.to_string()))
        {
            Ok(value) => {
                all.secrets.insert(secret.name.clone(), SecretValue::new(value.to_vec()));
            }
            Err(why) => all.gaps.push(format!("secret {}: {why}", secret.name)),
        }
    }
    capture_cluster_settings(cx, &mut all);
    let Some(settings) = settings else { return all };
    for id in settings.recorded(&view).into_iter().chain(all.volumes.iter().map(|volume| volume.id))
    {
        let record = settings.record(&view, Some(id));
        let name = record.repository(Some(id));
        let (volume, project) = match all.volumes.iter().find(|volume| volume.id == id) {
            Some(volume) => (
                Some(volume.name.clone()),
                volume_owner(all.project_specs(), &volume.name).cloned(),
            ),
            None => (record.name, record.project),
        };
        let restored = BACKUP_RESTORED.readable(&view, &id);
        let repository = volume.map(|volume| Repository { name, volume, project, restored });
        all.repositories.extend(repository.map(|repository| (id, repository)));
    }
    all
}

fn capture_cluster_settings(cx: &Context, all: &mut Definitions) {
    let view = cx.map_view();
    all.route_rules = ROUTE_RULE.all(&view).collect();
    all.route_origins = ROUTE_FROM_FILE.all(&view).collect();
    // Only its release knows the routes of a project that release 0.5 has deployed last.
    for project in view.projects() {
        let routes = present(&view, &project.name).routes.into_values();
        let of_file = routes.filter(|route| route.is_from_file);
        all.route_origins.extend(of_file.map(|route| (url(&route.spec.key), true)));
    }
    all.network_range = NETWORK_RANGE.readable(&view, &()).map(|range| range.to_string());
    let open = |sealed: &str| -> anyhow::Result<SecretValue> {
        let key = cx.certificate.sealing_key().map_err(anyhow::Error::msg)?;
        Ok(SecretValue::new(
            key.open(&sealing_name(), &BASE64.decode(sealed.as_bytes())?)?.to_vec(),
        ))
    };
    for (name, receiver) in NOTIFY_RECEIVER.all(&view) {
        match open(&receiver.sealed) {
            Ok(url) => all.receivers.push(SavedReceiver { name, kind: receiver.kind, url }),
            Err(why) => all.gaps.push(format!("receiver {name}: {why}")),
        }
    }
}

/// When the present definitions were saved, according to the map.
pub(crate) fn saved_at(cx: &Context, settings: &Settings) -> Option<WallTime> {
    let record = settings.record(&cx.map_view(), None);
    let is_current = record.saved == fingerprint(cx, settings, &capture(cx, Some(settings)));
    record.backup.last_success.filter(|_| is_current && record.backup.failures == 0)
}

/// Whether the location really has the present definitions, with their images and files.
pub(crate) async fn is_stored(cx: &BackupContext, settings: &Settings) -> bool {
    let Some(taken) = saved_at(cx, settings) else { return false };
    let Ok(restic) = crate::job::open(cx, settings, crate::unobserved()).await else {
        return false;
    };
    let all = crate::snapshots(&restic).await.unwrap_or_default();
    let saved = all.iter().rfind(|snapshot| snapshot.is_complete() && snapshot.taken() == taken);
    saved.is_some_and(|saved| {
        saved.values("uses").all(|id| all.iter().any(|snapshot| snapshot.id == id))
    })
}

/// It covers the secrets and is stored in the map, so it is keyed with the recovery key.
pub(crate) fn fingerprint(cx: &Context, settings: &Settings, definitions: &Definitions) -> String {
    let key =
        crate::unseal::<flocker_restic::Access>(cx, &settings.sealed).ok().map(|access| access.key);
    let mut hasher = blake3::Hasher::new();
    drop(serde_json::to_writer(&mut hasher, &(key, definitions)));
    hasher.finalize().to_string()
}

/// Whether a registry is known to have a container's image.
fn is_in_registry(container: &ContainerSpec) -> bool {
    container.image.contains('@') || container.pin.as_ref().is_some_and(ImagePin::is_from_registry)
}

/// Saves as much as it can, but succeeds only if that is everything.
pub(crate) async fn back_up(
    cx: &BackupContext,
    restic: &Restic,
    settings: &Settings,
    record: &mut Record,
) -> Result<Backup, ApiError> {
    let (mut all, mut gaps, taken) = (capture(cx, Some(settings)), Vec::new(), cx.clock.wall());
    let saved = fingerprint(cx, settings, &all);
    if !all.never_ready.is_empty() {
        let running = Box::pin(flocker_releases::restore_point::running_now(cx)).await;
        all.never_ready.retain(|service| !running.contains_key(service));
    }
    let known = crate::snapshots(restic).await;
    record.is_missing = matches!(known, Err(ResticError::Missing(_)));
    let known = known.map_err(|error| match error {
        ResticError::Missing(_) => ApiError::from(error)
            .hint("if the location was emptied, start again with 'flocker backup enable'"),
        _ => error.into(),
    })?;
    let saver = Saver { cx, restic, known };
    let containers = all.services.iter().filter_map(|service| service.spec.engine.container());
    let images: BTreeMap<_, _> = containers
        .filter(|container| !is_in_registry(container))
        .map(|container| (container.pinned_image(), container))
        .collect();
    for (image, container) in images {
        match Box::pin(saver.image(&image, container)).await {
            Ok(id) => drop(all.attachments.images.insert(image, id)),
            Err(error) => gaps.push(error.message),
        }
    }
    all.attachments.files = Box::pin(saver.files(all.bundles(), &mut gaps)).await?;
    all.gaps.extend(gaps);
    let json = Bytes::from(
        serde_json::to_vec(&all).map_err(|error| ApiError::internal(error.to_string()))?,
    );
    let backup = Backup {
        repository: restic.name.clone(),
        taken,
        files: 1,
        bytes: json.len() as u64,
        ..Backup::default()
    };
    let mut tags: Vec<_> =
        layout::tags(&backup).chain([("cluster", cx.node.cluster.to_string())]).collect();
    tags.extend(
        all.attachments
            .images
            .values()
            .chain(&all.attachments.files)
            .map(|id| ("uses", id.clone())),
    );
    tags.extend(layout::order_after(saver.known.last().map(Snapshot::order), taken).1);
    let deployed: BTreeSet<_> =
        all.services.iter().filter_map(|service| all.service_owner(&service.spec)).collect();
    tags.extend(
        deployed.iter().filter_map(|project| Some(("has-services", all.services_digest(project)?))),
    );
    tags.extend(deployed.into_iter().map(|project| ("has-project", project.to_string())));
    let call = || {
        layout::call(taken, tags.clone())
            .input(DEFINITIONS, stream::iter([Ok(json.clone())]).boxed())
    };
    let id = Summary::parse(&locking(restic, call).await?)?.snapshot_id;
    if let Some(first) = all.gaps.first() {
        return Err(ApiError::internal(format!(
            "the definitions were saved without {} item(s): {first}",
            all.gaps.len()
        )));
    }
    record.saved = saved;
    Ok(Backup { id, ..backup })
}

/// Saves each attachment once.
struct Saver<'a> {
    cx: &'a BackupContext,
    restic: &'a Restic,
    known: Vec<Snapshot>,
}

impl Saver<'_> {
    /// An attachment is known to be whole only if definitions use it.
    fn find(&self, key: &str) -> Option<String> {
        let used: BTreeSet<_> =
            self.known.iter().flat_map(|snapshot| snapshot.values("uses")).collect();
        let mut whole = self.known.iter().filter(|snapshot| used.contains(snapshot.id.as_str()));
        whole
            .find(|snapshot| snapshot.values("attachment").eq([key]))
            .map(|snapshot| snapshot.id.clone())
    }

    fn call(&self, key: &str) -> Call {
        layout::call(self.cx.clock.wall(), [("attachment", key.to_owned())])
    }

    async fn image(&self, image: &str, container: &ContainerSpec) -> Result<String, ApiError> {
        let (cx, key) = (self.cx, |id: &str| format!("{image}@{id}"));
        if let Some(id) = container.pin.as_ref().and_then(|pin| self.find(&key(&pin.id))) {
            return Ok(id);
        }
        images::have(cx, None, image).await.map_err(|why| ApiError::internal(why.to_string()))?;
        let key = match &container.pin {
            Some(pin) => key(&pin.id),
            None => key(&cx
                .images
                .local
                .identify(image)
                .await
                .map_err(ApiError::internal)?
                .map(|found| found.id)
                .unwrap_or_default()),
        };
        if let Some(id) = self.find(&key) {
            return Ok(id);
        }
        let archive = cx.images.local.save_checked(image).await.map_err(ApiError::internal)?;
        Ok(Summary::parse(&self.restic.run(self.call(&key).input(IMAGE, archive.boxed())).await?)?
            .snapshot_id)
    }

    async fn files(
        &self,
        wanted: BTreeSet<&BundleId>,
        gaps: &mut Vec<String>,
    ) -> Result<Option<String>, ApiError> {
        let (cx, directory, mut hasher) = (self.cx, scratch(self.cx)?, blake3::Hasher::new());
        for id in wanted {
            if let Err(why) = bundles::have(cx, id).await {
                gaps.push(why.to_string());
                continue;
            }
            fs::hard_link(cx.bundles.archive(id), directory.path().join(format!("{id}.tar")))
                .map_err(local)?;
            hasher.update(id.to_string().as_bytes());
        }
        let key = format!("files@{}", hasher.finalize());
        if hasher.count() == 0 || self.find(&key).is_some() {
            return Ok(self.find(&key));
        }
        let output =
            locking(self.restic, || self.call(&key).within(directory.path()).operands(["."]))
                .await?;
        Ok(Some(Summary::parse(&output)?.snapshot_id))
    }
}

fn scratch(cx: &BackupContext) -> Result<TempDir, ApiError> {
    tempfile::tempdir_in(cx.backups.directory.join("scratch")).map_err(local)
}

pub(crate) async fn read(restic: &Restic, snapshot: &Snapshot) -> Result<Definitions, ApiError> {
    let json =
        restic.run(Call::new("dump").flag("no-lock").operands([&snapshot.id, DEFINITIONS])).await?;
    // The parser's message could quote a secret.
    serde_json::from_slice(&json).map_err(|error| {
        ApiError::internal(format!(
            "the definitions in backup {:.8} are invalid at byte {}",
            snapshot.id,
            error.column()
        ))
    })
}

/// Adds images and deployed files to this node's, from where its peers fetch them.
pub(crate) async fn load(
    cx: &BackupContext,
    restic: &Restic,
    attachments: &Attachments,
) -> Result<(), ApiError> {
    for (image, id) in &attachments.images {
        if cx.images.local.architecture_of(image).await.map_err(ApiError::internal)?.is_none() {
            let directory = download(cx, restic, id).await?;
            let archive =
                tokio::fs::File::open(directory.path().join(IMAGE)).await.map_err(local)?;
            let loaded = cx.images.local.load(ReaderStream::with_capacity(archive, 1 << 20)).await;
            loaded
                .map_err(|why| ApiError::internal(format!("cannot load image {image}: {why}")))?;
        }
    }
    let Some(id) = &attachments.files else { return Ok(()) };
    let (directory, store) = (download(cx, restic, id).await?, Arc::clone(&cx.bundles));
    on_thread(move || fs::read_dir(&directory)?.try_for_each(|entry| store.adopt(&entry?.path())))
        .await?
        .map_err(local)
}

pub(crate) async fn download(
    cx: &BackupContext,
    restic: &Restic,
    id: &str,
) -> Result<TempDir, ApiError> {
    let directory = scratch(cx)?;
    restic
        .run(
            Call::new("restore")
                .flag("no-lock")
                .option("target", ["."])
                .within(directory.path())
                .operands([id]),
        )
        .await?;
    Ok(directory)
}
