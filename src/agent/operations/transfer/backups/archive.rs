//! Finds backups in a location, as of one time. It writes nothing there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::{Name, VolumeId, WallTime};
use futures_util::future::try_join_all;

use crate::agent::backup::{self, definitions};
use crate::agent::catalog::selector::{format_time, moment};
use crate::agent::context::Context;
use crate::agent::backup::saved::Definitions;
use crate::agent::state::backups::Settings;
use crate::api::{ApiError, ErrorCode};
use crate::restic::{Access, Restic, ResticError};
use crate::transfer::backup::{Backup, Selection, Source};

/// The most repositories that are listed at a time.
const MAX_AT_ONCE: usize = 4;

pub(super) struct Archive {
    cx: Arc<Context>,
    restic: Restic,
    /// Set if these are this cluster's own backups.
    own: Option<Settings>,
    at: Option<WallTime>,
}

/// The complete backups of each volume, oldest first.
pub(super) type Found = BTreeMap<VolumeId, Vec<Backup>>;

impl Archive {
    pub(super) async fn open(cx: Arc<Context>, source: Source) -> Result<Self, ApiError> {
        let invalid = || {
            ApiError::new(
                ErrorCode::Usage,
                "--at must be a time in UTC, such as 2027-03-01T10:15, or an age, such as '2d ago'",
            )
        };
        let at = source
            .at
            .map(|text| moment(text.trim(), cx.clock.wall()).ok_or_else(invalid))
            .transpose()?;
        let (access, own) = match source.from {
            Some(access) => (access, None),
            None => {
                let settings = backup::settings(&cx)?;
                (backup::unseal(&cx, &settings.sealed)?, Some(settings))
            }
        };
        Ok(Self { restic: backup::open(&cx, access, backup::unobserved()).await?, cx, own, at })
    }

    pub(super) fn access(&self) -> Access {
        self.restic.access.clone()
    }

    pub(super) fn no_backup(&self, what: &str) -> ApiError {
        let when =
            self.at.map(|at| format!(" from {} or earlier", format_time(at))).unwrap_or_default();
        ApiError::not_found(format!("{what} has no backup{when}"))
            .hint("list them: flocker backup ls")
    }

    /// The definitions that were in effect, or the last before then in which a project had services.
    pub(super) async fn definitions(
        &self,
        project: Option<&Name>,
    ) -> Result<(Definitions, WallTime), ApiError> {
        self.definitions_at(project, self.at).await
    }

    /// Reads the definitions with their images and files.
    pub(super) async fn verify_definitions(&self, project: Option<&Name>) -> Result<(), ApiError> {
        let (Definitions { attachments, gaps, .. }, _) = self.definitions(project).await?;
        for id in attachments.images.values().chain(&attachments.files) {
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
        let found = backup::snapshots(&self.restic).await?.into_iter().rfind(|snapshot| {
            snapshot.is_complete()
                && at.is_none_or(|at| snapshot.taken() <= at)
                && project.is_none_or(|project| {
                    snapshot.values("has-project").any(|name| name == project.as_str())
                })
        });
        let what =
            project.map_or_else(|| self.restic.url(), |project| format!("project {project}"));
        let found = found.ok_or_else(|| self.no_backup(&what))?;
        Ok((definitions::read(&self.restic, &found).await?, found.taken()))
    }

    /// The newest definitions, which name every repository.
    pub(super) async fn catalog(&self) -> Result<Definitions, ApiError> {
        match &self.own {
            Some(settings) => Ok(definitions::capture(&self.cx, Some(settings))),
            None => Ok(self.definitions_at(None, None).await?.0),
        }
    }

    /// A name also stands for the removed volumes that had it, if they are all of one project.
    pub(super) async fn find(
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

    pub(super) async fn of(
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
        let Some(repository) = catalog.repositories.get(&volume) else { return Ok(Vec::new()) };
        let has_succeeded = |settings: &Settings| {
            settings.record(&self.cx.map_view(), Some(volume)).backup.last_success.is_some()
        };
        let all = match backup::snapshots(&self.restic.at(&repository.name)).await {
            Err(ResticError::Missing(_)) if !self.own.as_ref().is_some_and(has_succeeded) => {
                Vec::new()
            }
            all => all?,
        };
        let complete = all.iter().filter_map(|snapshot| snapshot.complete(&repository.name));
        Ok(complete.filter(|backup| self.at.is_none_or(|at| backup.taken <= at)).collect())
    }
}
