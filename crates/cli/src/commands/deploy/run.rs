//! What `run` and `sync` take from the Compose file. No service that is deployed changes for them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flocker_api::{
    ApiError, ChangeKind, ChangedRecord, ClusterNames, ErrorCode, ProjectNames, ProjectOutcome,
    ProjectRequest, ReleaseReply,
};
use flocker_base::Name;
use flocker_manifest::loader::{self, Diagnostic, LoadError, Loaded, Options};
use flocker_manifest::{SecretSource, SecretValue, ServiceDraft};

use super::compose::{Images, Selection};
use super::{
    Prepared, Source, assemble, load, no_project, refusal, report, selection, submit, warn,
};
use crate::args::services::Deploy;
use crate::commands::Context;
use crate::names::{self, Scope, Spelled};
use crate::output::Ended;

/// All active services of a project.
pub(crate) struct ComposeFile(Prepared, Vec<Diagnostic>);

impl ComposeFile {
    /// Naming a service activates it.
    pub(crate) fn with_service(
        context: &Context,
        options: &Options,
        service: &Name,
    ) -> Result<Self, Ended> {
        let read = Self::read_with(options, service).map_err(|error| refusal(context, error))?;
        let file = read.ok_or_else(no_project)?;
        report(context, &file.1);
        Ok(file)
    }

    /// An inactive profile may lack its variables, so that one with errors is left out.
    pub(crate) fn with_all_profiles(context: &Context, options: &Options) -> Result<Self, Ended> {
        let read = Self::read(&all_profiles(options)).or_else(|_| Self::read(options));
        Ok(read.map_err(|error| refusal(context, error))?.ok_or_else(no_project)?)
    }

    /// The image of a service, if the files can be read. It prints nothing.
    pub(crate) fn image(options: &Options, service: &Name) -> Option<String> {
        let file = Self::read_with(options, service).ok()??;
        Some(file.draft(service)?.engine.container()?.image.clone())
    }

    fn read_with(options: &Options, service: &Name) -> Result<Option<Self>, LoadError> {
        match Self::read(options) {
            Ok(Some(file)) if file.draft(service).is_some() => Ok(Some(file)),
            _ => Self::read(&all_profiles(options)),
        }
    }

    fn read(options: &Options) -> Result<Option<Self>, LoadError> {
        let (loaded, diagnostics, details) = loader::load_with_details(options)?;
        let Loaded::Project(project, builds) = loaded else { return Ok(None) };
        let (project, directory) = (*project, loader::directory(options)?);
        let file = super::first_file(options);
        Ok(Some(Self(
            Prepared { project, builds, details, directory, file, is_partial: true },
            diagnostics,
        )))
    }

    pub(crate) const fn name(&self) -> &Name {
        &self.0.project.name
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.0.directory
    }

    pub(crate) fn has_writable(&self, path: &str) -> bool {
        self.0.project.storage.local_paths.values().any(|own| own == path)
    }

    /// Refuses a directory that only shares its name with another project's.
    pub(crate) fn project_in<'a>(
        &self,
        all: &'a ClusterNames,
    ) -> Result<Option<&'a ProjectNames>, ApiError> {
        if self.0.project.explicit_name {
            return Ok(all.projects.iter().find(|own| own.name == *self.name()));
        }
        let path = self.directory().to_string_lossy().into_owned();
        names::project_of(all, &Scope::Directory { project: self.name().clone(), path })
    }

    fn draft(&self, service: &Name) -> Option<&ServiceDraft> {
        self.0.project.deployment.services.iter().find(|draft| draft.name == *service)
    }

    pub(crate) fn choose_images(&mut self, images: &Images) {
        images.apply(&mut self.0);
    }

    fn only(&self, services: &[Name]) -> Result<Prepared, ApiError> {
        let mut part = self.0.clone();
        selection::keep(&mut part.project, &mut part.builds, services, |_| false).map(|()| part)
    }

    /// What the service depends on, directly or not.
    pub(crate) fn dependencies(&self, service: &Name) -> Vec<Name> {
        let (mut pending, mut found) = (vec![service], BTreeSet::new());
        while let Some(name) = pending.pop() {
            let Some(draft) = self.draft(name).filter(|_| found.insert(name.clone())) else {
                continue;
            };
            let options = draft.engine.options();
            let needed = options.depends_on.iter().map(|other| &other.service);
            pending.extend(needed.chain(draft.links.values()).chain(&options.network_of));
        }
        found.into_iter().filter(|name| name != service).collect()
    }

    /// The values of the service's secrets, by their targets.
    pub(crate) fn secrets(&self, service: &Name) -> BTreeMap<String, SecretValue> {
        let mut values = BTreeMap::new();
        for used in self.draft(service).into_iter().flat_map(|draft| &draft.secrets) {
            let secret =
                self.0.project.deployment.secrets.iter().find(|own| own.name == used.secret);
            if let Some(SecretSource::Value(value)) = secret.map(|own| &own.source) {
                values.insert(used.target.clone(), value.clone());
            }
        }
        values
    }

    /// See [`super::located`].
    pub(crate) fn locate(&self, context: &Context, error: ApiError) -> ApiError {
        super::located(context, &self.0.details.positions, error)
    }

    /// Sends the service's files and builds its image, as for its deployment.
    pub(crate) async fn request(
        &self,
        context: &Context,
        service: &Name,
    ) -> Result<(ProjectRequest, String), Ended> {
        let part = self.only(std::slice::from_ref(service))?;
        let assembled = Box::pin(assemble(context, &Deploy::default(), part)).await?;
        Ok((assembled.request, assembled.directory))
    }

    /// Deploys those of the service and its dependencies that are not `present`. Only the dependencies start.
    pub(crate) async fn deploy_missing(
        &self,
        context: &Context,
        (service, dependencies): (&Name, &[Name]),
        present: &[Name],
        record: Option<&ProjectNames>,
    ) -> Result<(), Ended> {
        let mut missing = Vec::from_iter(dependencies.iter().chain([service]).cloned());
        missing.retain(|name| !present.contains(name));
        if missing.is_empty() {
            return Ok(());
        }
        let is_new = |key: &Name| record.is_none_or(|record| !record.volumes.contains_key(key));
        let joining = selection::joining(&self.0.project, &missing, present, &is_new);
        let mut part = self.only(&[missing, joining].concat())?;
        let kept =
            Vec::from_iter(part.project.deployment.services.iter().map(|draft| draft.name.clone()));
        for name in
            kept.iter().filter(|name| !present.contains(name) && !dependencies.contains(name))
        {
            selection::make_dormant(&mut part.project, name, &[])?;
        }
        for draft in part
            .project
            .deployment
            .services
            .iter_mut()
            .filter(|draft| !present.contains(&draft.name))
        {
            draft.links.retain(|_, to| {
                kept.contains(to) || present.contains(to) || self.draft(to).is_none()
            });
        }
        let part = Selection(Box::new(part));
        // A service whose network or volumes they borrow is deployed with them, and secrets are shared.
        if kept.iter().any(|name| present.contains(name))
            || !part.0.project.deployment.secrets.is_empty()
        {
            let is_dormant = |name: &str| {
                let mut services = record.into_iter().flat_map(|record| &record.services);
                services.any(|(key, own)| own.as_str() == name && !present.contains(key))
            };
            let mut plan = part.plan(context, Deploy::default()).await?;
            plan.retain(|line| line.change == ChangeKind::Changed && !present.is_empty());
            plan.retain(|line| line.record != ChangedRecord::Service || !is_dormant(&line.name));
            if let Some(line) = plan.first() {
                let text =
                    format!("running {service} would deploy the file's changes to {}", line.name);
                return Err(ApiError::new(ErrorCode::Usage, text)
                    .hint("first run 'flocker compose up -d'")
                    .into());
            }
        }
        part.deploy(context, &Deploy::default()).await
    }
}

/// Deploys a service for `flocker run` without starting it, and its dependencies that are not `present`. Returns
/// their names in the cluster, and leaves the standard output to the command.
pub(crate) async fn on_demand(
    context: &Context,
    (service, no_deps): (&Spelled, bool),
    options: Options,
    present: &[Name],
) -> Result<Vec<Name>, Ended> {
    let services = [selection::key(&service.to_string())?];
    let follows = |name: &Name| !no_deps && !present.contains(name);
    let Source::Project(mut prepared) = load(context, options, &services, follows)? else {
        return Err(no_project().into());
    };
    selection::make_dormant(&mut prepared.project, &services[0], present)?;
    let (ReleaseReply { reply, .. }, _) = submit(context, &Deploy::default(), *prepared).await?;
    if let ProjectOutcome::Deployed(changes) = &reply.outcome {
        warn(&changes.warnings);
    }
    Ok(reply.services.into_values().collect())
}

fn all_profiles(options: &Options) -> Options {
    Options { profiles: vec!["*".to_owned()], ..options.clone() }
}
