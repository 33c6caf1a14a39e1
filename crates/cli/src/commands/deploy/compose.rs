//! The steps of a deployment, as `flocker compose` uses them. Nothing here writes to the standard output.

use std::path::Path;

use flocker_api::{ApiError, ChangeKind, ErrorCode, FieldChange, PlannedChange, ProjectOutcome};
use flocker_base::Name;
use flocker_engine::docker::images::LocalImages;
use flocker_manifest::loader::{self, Loaded, Options};
use flocker_manifest::project::Project;
use flocker_model::{EngineKind, PullPolicy};
use flocker_protocol::control::DEPLOYED_FILES;
use flocker_protocol::image::ImageTask;

use super::{Prepared, Source, build, load, logins, no_project, pull, selection, submit, warn};
use crate::args::services::Deploy;
use crate::commands::projects::session;
use crate::commands::{Context, NOTHING_CHANGED, unless_interrupted};
use crate::output::{self, Ended};
use crate::render::values::clean;

/// `--pull`, `--build` and `--no-build`.
pub(crate) struct Images {
    pub(crate) pull: Option<PullPolicy>,
    pub(crate) build: bool,
    pub(crate) no_build: bool,
}

impl Images {
    /// Unlike `flocker deploy`, Compose builds only the images that are missing.
    pub(super) fn apply(&self, Prepared { project, builds, details, .. }: &mut Prepared) {
        builds.retain(|_| !self.no_build);
        for policy in details.prebuilt.values_mut() {
            *policy = self.pull.unwrap_or(*policy);
        }
        for build in builds.iter() {
            details.prebuilt.entry(build.tag.clone()).or_insert(PullPolicy::Never);
        }
        details.prebuilt.retain(|_, _| !self.build);
        for draft in &mut project.deployment.services {
            if let (EngineKind::Container(container), Some(policy)) = (&mut draft.engine, self.pull)
                && builds.iter().all(|build| build.tag != container.image)
            {
                container.options.pull_policy = policy;
                container.options.set_label(flocker_manifest::policy::PULL_PERIOD, None);
            }
        }
    }
}

/// Some or all of a project's services, loaded from its files.
pub(crate) struct Selection(pub(super) Box<Prepared>);

impl Selection {
    pub(crate) fn load(
        context: &Context,
        options: &Options,
        services: &[Name],
        follows: &dyn Fn(&Name) -> bool,
    ) -> Result<Self, Ended> {
        match load(context, options.clone(), services, follows) {
            Ok(Source::Project(prepared)) => Ok(Self(prepared)),
            Ok(Source::Version1(_)) => Err(no_project().into()),
            Err(Ended::Code(_)) => Err(Ended::Code(1)),
            Err(other) => Err(other),
        }
    }

    pub(crate) fn project(&mut self) -> &mut Project {
        &mut self.0.project
    }

    /// Adds, without starting them, the services that decide which group a new volume belongs to.
    pub(crate) fn with_groups(
        self,
        context: &Context,
        options: &Options,
        present: &[Name],
        volumes: &[Name],
    ) -> Result<Self, Ended> {
        let Ok((Loaded::Project(all, _), _)) = loader::load(options) else { return Ok(self) };
        let drafts = &self.0.project.deployment.services;
        let kept = Vec::from_iter(drafts.iter().map(|draft| draft.name.clone()));
        let joining = selection::joining(&all, &kept, present, &|key| !volumes.contains(key));
        if joining.is_empty() {
            return Ok(self);
        }
        let mut wider =
            Self::load(context, options, &[kept, joining.clone()].concat(), &|_| false)?;
        for service in &joining {
            selection::make_dormant(wider.project(), service, &[])?;
        }
        Ok(wider)
    }

    /// Leaves out all other services, unless they cannot be deployed apart.
    pub(crate) fn keep(&mut self, services: &[Name]) -> Result<(), ApiError> {
        self.0.is_partial = true;
        selection::keep(&mut self.0.project, &mut self.0.builds, services, |_| false)
    }

    /// The images in `rebuilt` are built although they exist.
    pub(crate) fn choose_images(&mut self, images: &Images, rebuilt: &[String]) {
        images.apply(&mut self.0);
        self.0.details.prebuilt.retain(|image, _| !rebuilt.contains(image));
    }

    /// What a deployment would change.
    pub(crate) async fn plan(
        &self,
        context: &Context,
        flags: Deploy,
    ) -> Result<Vec<PlannedChange>, Ended> {
        let flags = Deploy { plan: true, ..flags };
        let (reply, _) = Box::pin(submit(context, &flags, (*self.0).clone())).await?;
        let ProjectOutcome::Planned(mut plan) = reply.reply.outcome else {
            return Err(ApiError::internal("the agent sent no plan").into());
        };
        plan.changes.retain(|line| line.change != ChangeKind::Unchanged);
        Ok(plan.changes)
    }

    pub(crate) async fn deploy(self, context: &Context, flags: &Deploy) -> Result<(), Ended> {
        let reply = Box::pin(submit(context, flags, *self.0)).await?.0.reply;
        let ProjectOutcome::Deployed(changes) = reply.outcome else {
            return Err(ApiError::internal("nothing was deployed").into());
        };
        if !context.quiet() {
            reply.notes.iter().for_each(|note| output::note(&format!("note: {}", clean(note))));
            output::note(crate::render::changes(&changes).trim_end());
        }
        warn(&changes.warnings);
        Ok(())
    }

    /// `flags` are passed to `docker build`, and win over those of the files.
    pub(crate) async fn build(self, context: &Context, flags: &[String]) -> Result<(), ApiError> {
        for mut image in self.0.builds {
            // The last two are `--` and the build's context.
            let at = image.arguments.len().saturating_sub(2);
            image.arguments.splice(at..at, flags.iter().cloned());
            let built = Box::pin(build::image_id(
                context,
                &self.0.project.name,
                &image,
                build::Purpose::Build,
            ));
            unless_interrupted(built, NOTHING_CHANGED).await?;
        }
        Ok(())
    }

    /// Returns why images that cannot be built were not pulled.
    pub(crate) async fn pull(
        &self,
        context: &Context,
        skipped: &[String],
        only_missing: bool,
    ) -> Result<Vec<String>, ApiError> {
        let deployment = &self.0.project.deployment;
        let (logins, mut failures) = (logins::read(deployment).await, Vec::new());
        for (image, platform) in pull::platforms(deployment) {
            if skipped.contains(&image)
                || (only_missing && pull::is_on_node(context, &self.0.project.name, &image).await)
            {
                continue;
            }
            let pulling =
                pull::pull(context, &self.0.project.name, image.clone(), platform, logins.clone());
            match unless_interrupted(pulling, NOTHING_CHANGED).await {
                Ok(_) if context.quiet() => {}
                Ok(_) => output::note(&format!(" Image {image} Pulled")),
                Err(error) if error.code != ErrorCode::Internal => return Err(error),
                Err(error) if self.0.builds.iter().any(|own| own.tag == image) => {
                    warn(&[error.message]);
                }
                Err(error) => failures.push(error.message),
            }
        }
        Ok(failures)
    }
}

/// Under Compose a restart shows edits to mounted files, and no other change. So this deploys a service if only
/// those differ. Returns the cluster's names of the services that this replaces.
pub(crate) async fn refresh_files(
    context: &Context,
    options: &Options,
    services: &[Name],
) -> Result<Vec<Name>, Ended> {
    let is_files = |value: &Option<String>| {
        value.as_ref().is_some_and(|text| text.starts_with(DEPLOYED_FILES))
    };
    let is_edit = |field: &FieldChange| is_files(&field.before) && is_files(&field.after);
    let (mut all, mut replaced) =
        (Selection::load(context, options, services, &|_| false)?, Vec::new());
    all.0.builds.clear();
    for draft in &mut all.0.project.deployment.services {
        // A restart fetches no newer image.
        if let Some(own) =
            draft.engine.options_mut().filter(|own| own.pull_policy == PullPolicy::Always)
        {
            own.pull_policy = PullPolicy::Missing;
        }
    }
    let mounts = &all.0.project.storage.files;
    for service in services.iter().filter(|own| mounts.iter().any(|mount| mount.service == **own)) {
        let mut one = Selection(all.0.clone());
        one.keep(std::slice::from_ref(service))?;
        let plan = one.plan(context, Deploy::default()).await?;
        if !plan.iter().flat_map(|line| &line.fields).any(is_edit) {
            continue;
        } else if plan.iter().all(|line| !line.fields.is_empty() && line.fields.iter().all(is_edit))
        {
            one.deploy(context, &Deploy::default()).await?;
            replaced.extend(plan.iter().filter_map(|line| Name::new(line.name.as_str()).ok()));
        } else {
            warn(&[format!(
                "{service} keeps its old mounted files, because more has changed: 'up -d' applies all"
            )]);
        }
    }
    Ok(replaced)
}

/// For `flocker deploy`, because Compose's `up` would start them.
pub(super) async fn warn_of_stopped(context: &Context, services: Vec<Name>) {
    if context.json() {
        return;
    }
    let found = session::inspect(context, services, false).await;
    for (name, _) in found.unwrap_or_default().definitions.iter().filter(|(_, own)| own.stopped) {
        warn(&[format!("service {name} stays stopped until 'flocker start'")]);
    }
}

/// Removes a tag from this node. The tags that keep images for rollbacks stay.
pub(crate) async fn untag(context: &Context, project: &Name, image: &str) -> Result<(), ApiError> {
    if context.uses_https() {
        return super::upload::ask(context, project, image, ImageTask::Untag).await.map(drop);
    }
    let untag = async |socket: &Path| {
        let images = LocalImages(socket.to_owned());
        if images.identify(image).await.map_err(ApiError::internal)?.is_some() {
            images.untag(image).await.map_err(ApiError::internal)?;
        }
        Ok(())
    };
    pull::with_docker(context, untag).await
}
