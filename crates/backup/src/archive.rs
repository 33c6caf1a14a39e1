//! Finds backups in a location, as of one time. It writes nothing there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use flocker_agent::catalog::selector::format_time;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{Name, VolumeId, WallTime};
use flocker_protocol::backup::{Backup, Restore, Selection, Source, short_id};
use flocker_protocol::moment::{Moment, Zone};
use flocker_restic::{Access, Restic, ResticError};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use crate::context::BackupContext;
use crate::definitions;
use crate::layout::{self, Snapshot};
use crate::records::{CLUSTER, Settings};
use crate::saved::Definitions;

/// The most repositories that are listed at a time.
const MAX_AT_ONCE: usize = 4;

pub(crate) struct Archive {
    cx: Arc<BackupContext>,
    restic: Restic,
    /// Set if these are this cluster's own backups.
    own: Option<Settings>,
    /// The restore point or backup that `--at` names, and its project.
    pub(super) named: Option<(String, Option<Name>)>,
    pub(super) at: Option<WallTime>,
    /// The zone in which `--at` was given, and in which times are shown.
    pub(super) zone: Zone,
    /// If set, the short ids of the only snapshots that count.
    only: Option<BTreeSet<String>>,
    /// The complete snapshots of each repository. It is listed once, so that all choices agree.
    listed: Mutex<BTreeMap<String, Arc<[Snapshot]>>>,
    /// By the ids of their snapshots.
    read: Mutex<BTreeMap<String, Definitions>>,
}

/// Makes another node choose the same backups, whichever have been made since.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Bookmark {
    named: Option<(String, Option<Name>)>,
    at: Option<WallTime>,
    only: BTreeSet<String>,
}

/// The complete backups of each volume, oldest first.
pub(crate) type Found = BTreeMap<VolumeId, Vec<Backup>>;

impl Archive {
    pub(crate) async fn open(
        cx: Arc<BackupContext>,
        source: Source,
        selection: &Selection,
    ) -> Result<Self, ApiError> {
        let archive = Self::connect(cx, source.from).await?;
        let Some(text) = source.at.as_deref().map(str::trim) else { return Ok(archive) };
        let now = archive.cx.clock.wall();
        if let Some(moment) = Moment::parse(text, now) {
            moment.require_past(now)?;
            return Ok(Self { at: Some(moment.end.min(now)), zone: moment.zone, ..archive });
        }
        let found = archive.find(&archive.catalog().await?, selection).await?;
        let named = Vec::from_iter(found.values().flatten().filter(|backup| backup.name() == text));
        let last = named.iter().max_by_key(|backup| backup.taken).ok_or_else(|| {
            let text = "--at must be a time, such as 2027-03-01T10:15+09:00, or an age, such as '2d ago', or a restore point with a backup";
            ApiError::new(ErrorCode::Usage, text).hint("list them: flocker backup ls")
        })?;
        if named.iter().any(|backup| backup.project != last.project) {
            let text = format!("several projects have a restore point {text}");
            return Err(ApiError::new(ErrorCode::Usage, text).hint("specify one with -p"));
        }
        Ok(Self {
            at: Some(last.taken),
            named: Some((text.to_owned(), last.project.clone())),
            ..archive
        })
    }

    pub(crate) fn bookmark(&self, chosen: &BTreeMap<VolumeId, Backup>) -> Bookmark {
        let read = locked(&self.read);
        let ids = read.keys().chain(chosen.values().map(|backup| &backup.id));
        let only = ids.map(|id| short_id(id).to_owned()).collect();
        Bookmark { named: self.named.clone(), at: self.at, only }
    }

    pub(crate) async fn reopen(
        cx: Arc<BackupContext>,
        from: Option<Access>,
        bookmark: Bookmark,
    ) -> Result<Self, ApiError> {
        let Bookmark { named, at, only } = bookmark;
        Ok(Self { named, at, only: Some(only), ..Self::connect(cx, from).await? })
    }

    async fn connect(cx: Arc<BackupContext>, from: Option<Access>) -> Result<Self, ApiError> {
        let (access, own) = match from {
            Some(access) => (access, None),
            None => {
                let settings = crate::settings(&cx)?;
                (crate::unseal(&cx, &settings.sealed)?, Some(settings))
            }
        };
        Ok(Self {
            restic: crate::open(&cx, access, crate::unobserved()).await?,
            cx,
            own,
            named: None,
            at: None,
            zone: Zone::default(),
            only: None,
            listed: Mutex::default(),
            read: Mutex::default(),
        })
    }

    async fn snapshots(&self, repository: &str) -> Result<Arc<[Snapshot]>, ResticError> {
        if let Some(known) = locked(&self.listed).get(repository) {
            return Ok(Arc::clone(known));
        }
        let mut all = crate::snapshots(&self.restic.at(repository)).await?;
        all.retain(|snapshot| {
            snapshot.is_complete()
                && self.only.as_ref().is_none_or(|only| only.contains(short_id(&snapshot.id)))
        });
        let all: Arc<[Snapshot]> = all.into();
        locked(&self.listed).insert(repository.to_owned(), Arc::clone(&all));
        Ok(all)
    }

    async fn read(&self, snapshot: &Snapshot) -> Result<Definitions, ApiError> {
        if let Some(known) = locked(&self.read).get(&snapshot.id) {
            return Ok(known.clone());
        }
        let read = definitions::read(&self.restic, snapshot).await?;
        locked(&self.read).insert(snapshot.id.clone(), read.clone());
        Ok(read)
    }

    /// The definitions that ran when a volume was backed up, or else the nearest that have the volume.
    pub(super) async fn definitions_of(
        &self,
        volume: VolumeId,
        backup: &Backup,
    ) -> Result<Option<(Definitions, WallTime)>, ApiError> {
        let all = self.snapshots(CLUSTER).await?;
        let mut nearest = None;
        for snapshot in layout::definitions_of(&all, backup) {
            let read = self.read(snapshot).await?;
            if read.volumes.iter().all(|saved| saved.id != volume) {
                continue;
            }
            if read.ran_at(volume, backup) {
                return Ok(Some((read, snapshot.taken())));
            }
            nearest.get_or_insert((read, snapshot.taken()));
        }
        Ok(nearest)
    }

    /// The value of `--at` that will mean the same later.
    pub(crate) fn limit(&self) -> Option<String> {
        self.named.as_ref().map(|(name, _)| name.clone()).or(self.at.map(format_time))
    }

    /// How the time in `--at` was understood, and how old the backups are that stand for it.
    pub(crate) fn explain(&self, chosen: &BTreeMap<VolumeId, Backup>) -> Option<String> {
        let at = self.at.filter(|_| self.named.is_none())?;
        let times = || chosen.values().map(|backup| backup.taken);
        let oldest = self.zone.show(times().min()?);
        let newest = self.zone.show(times().max()?);
        let span = if oldest == newest { oldest } else { format!("{oldest} to {newest}") };
        Some(format!("for {}, the data is from {span}", self.zone.show(at)))
    }

    pub(crate) fn access(&self) -> Access {
        self.restic.access.clone()
    }

    pub(crate) fn no_backup(&self, what: &str) -> ApiError {
        let when = self
            .at
            .map(|at| format!(" from {} or earlier", self.zone.show(at)))
            .unwrap_or_default();
        ApiError::not_found(format!("{what} has no backup{when}"))
            .hint("list them: flocker backup ls")
    }

    /// The definitions that were in effect, or the last before then in which a project had services.
    pub(crate) async fn definitions(
        &self,
        project: Option<&Name>,
    ) -> Result<(Definitions, WallTime), ApiError> {
        match self.definitions_at(project, self.at).await {
            // A point's definitions can be saved after it.
            Err(error) if error.code == ErrorCode::NotFound && self.named.is_some() => {
                self.definitions_at(project, None).await
            }
            found => found,
        }
    }

    /// Reads the definitions that a restore would use, with their images and files.
    pub(crate) async fn verify_definitions(&self, project: Option<&Name>) -> Result<(), ApiError> {
        let selection = Selection { volume: None, project: project.cloned() };
        let request = Restore { selection, ..Restore::default() };
        let choice = Box::pin(crate::choice::choose(self, &request, true)).await?;
        let Definitions { attachments, gaps, mut earlier_files, .. } = choice.selected.saved;
        earlier_files.extend(attachments.files);
        for id in attachments.images.values().chain(&earlier_files) {
            definitions::download(&self.cx, &self.restic, id).await?;
        }
        gaps.first()
            .map_or(Ok(()), |gap| Err(ApiError::internal(format!("they are incomplete: {gap}"))))
    }

    async fn definitions_at(
        &self,
        project: Option<&Name>,
        at: Option<WallTime>,
    ) -> Result<(Definitions, WallTime), ApiError> {
        let all = self.snapshots(CLUSTER).await?;
        let found = all.iter().rfind(|snapshot| {
            at.is_none_or(|at| snapshot.taken() <= at)
                && project.is_none_or(|project| {
                    snapshot.values("has-project").any(|name| name == project.as_str())
                })
        });
        let what =
            project.map_or_else(|| self.restic.url(), |project| format!("project {project}"));
        let found = found.ok_or_else(|| self.no_backup(&what))?;
        Ok((self.read(found).await?, found.taken()))
    }

    /// The newest definitions, which name every repository.
    pub(crate) async fn catalog(&self) -> Result<Definitions, ApiError> {
        match &self.own {
            Some(settings) => Ok(definitions::capture(&self.cx, Some(settings))),
            None => Ok(self.definitions_at(None, None).await?.0),
        }
    }

    /// A name also stands for the removed volumes that had it, if they are all of one project.
    pub(crate) async fn find(
        &self,
        catalog: &Definitions,
        Selection { volume, project }: &Selection,
    ) -> Result<Found, ApiError> {
        let selected = catalog.repositories.iter().filter(|(_, repository)| {
            volume.as_ref().is_none_or(|name| *name == repository.volume)
                && (project.is_none() || *project == repository.project)
        });
        let (ids, owners): (Vec<_>, BTreeSet<_>) =
            selected.map(|(id, repository)| (*id, &repository.project)).unzip();
        match volume {
            Some(name) if owners.is_empty() => Err(self.no_backup(&format!("volume {name}"))),
            Some(name) if owners.len() > 1 => {
                let live = catalog.volumes.iter().find(|volume| volume.name == *name);
                let ambiguous = ApiError::new(
                    ErrorCode::Usage,
                    format!("several projects had a volume {name}"),
                );
                self.of(catalog, &[live.ok_or(ambiguous.hint("specify one with -p"))?.id]).await
            }
            _ => self.of(catalog, &ids).await,
        }
    }

    pub(crate) async fn of(
        &self,
        catalog: &Definitions,
        volumes: &[VolumeId],
    ) -> Result<Found, ApiError> {
        let mut found = Found::new();
        for some in volumes.chunks(MAX_AT_ONCE) {
            let lists = try_join_all(some.iter().map(|volume| self.list(catalog, *volume))).await?;
            found.extend(some.iter().copied().zip(lists));
        }
        Ok(found)
    }

    async fn list(&self, catalog: &Definitions, volume: VolumeId) -> Result<Vec<Backup>, ApiError> {
        let mut all = self.history(catalog, volume).await?;
        all.retain(|backup| self.at.is_none_or(|at| backup.taken <= at));
        Ok(all)
    }

    /// All backups of a volume, oldest first, including those after `--at`.
    pub(crate) async fn history(
        &self,
        catalog: &Definitions,
        volume: VolumeId,
    ) -> Result<Vec<Backup>, ApiError> {
        let Some(repository) = catalog.repositories.get(&volume) else { return Ok(Vec::new()) };
        let has_succeeded = |settings: &Settings| {
            settings.record(&self.cx.map_view(), Some(volume)).backup.last_success.is_some()
        };
        let all = match self.snapshots(&repository.name).await {
            Err(ResticError::Missing(_)) if !self.own.as_ref().is_some_and(has_succeeded) => {
                return Ok(Vec::new());
            }
            all => all?,
        };
        let complete = all.iter().filter_map(|snapshot| snapshot.complete(&repository.name));
        // Release 0.3 did not record the storage.
        let is_outside_pool = catalog.is_outside_pool(volume);
        let complete = complete.map(|backup| Backup {
            is_outside_pool: backup.is_outside_pool || is_outside_pool,
            ..backup
        });
        Ok(complete.collect())
    }
}
