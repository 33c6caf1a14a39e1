//! `flocker run`.

use flocker_api::{ApiError, ClusterNames, ErrorCode};
use flocker_base::Name;
use flocker_manifest::{loader, split_words};
use flocker_protocol::session::Action;

use super::{lifecycle, members, session};
use crate::args::projects::Run;
use crate::commands::{Context, deploy, services};
use crate::names::{self, Scope, Spelled};
use crate::output::{self, Ended};
use crate::render::values::clean;

pub(super) async fn run(context: &Context, args: &Run) -> Result<(), Ended> {
    let entrypoint = entrypoint(args.entrypoint.as_deref())?;
    let usage = |why| ApiError::new(ErrorCode::Usage, why);
    let (service, command) =
        args.words.split_first().ok_or_else(|| usage("no service".to_owned()))?;
    let command = command.strip_prefix(&["--".to_owned()]).unwrap_or(command);
    let service = prepare(context, &Spelled::service(service).map_err(usage)?, args).await?;
    let (order, overrides) = services::order(&args.process, command);
    let modes = (order.terminal.is_some(), args.process.interactive);
    let action = Action::Run { order, overrides, entrypoint };
    services::interact(session::enter(context, (service, None), action).await?, modes).await
}

/// The words of `--entrypoint`. To Docker, one empty word removes the image's.
pub(crate) fn entrypoint(line: Option<&str>) -> Result<Option<Vec<String>>, ApiError> {
    let words = line.map(|line| match line.trim() {
        "" => Ok(vec![String::new()]),
        line => split_words(line),
    });
    words
        .transpose()
        .map_err(|why| ApiError::new(ErrorCode::Usage, format!("invalid --entrypoint: {why}")))
}

/// A migration before an upgrade expects the new image.
fn warn_of_other_image(options: &loader::Options, spelled: &Spelled, deployed: &str) {
    // The standard input is the command's.
    let key = names::normalize(&spelled.to_string())
        .ok()
        .filter(|_| !options.files.contains(&"-".into()));
    let named = key.and_then(|key| deploy::run::ComposeFile::image(options, &key));
    if let Some(named) = named.filter(|named| !flocker_protocol::image::is_named(deployed, named)) {
        output::note(&clean(&format!(
            "warning: this runs the deployed image {deployed}; 'flocker compose run' uses the file's {named}"
        )));
    }
}

/// Deploys and starts what is missing, and returns the service's name in the cluster.
async fn prepare(context: &Context, spelled: &Spelled, args: &Run) -> Result<Name, Ended> {
    let options = deploy::options_with(context, &args.source)?;
    let scope = if args.source.files.is_empty() && args.source.env_files.is_empty() {
        context.scope()?
    } else {
        Scope::Named(loader::name(&options).map_err(|error| deploy::refusal(context, error))?)
    };
    let find = |all: &ClusterNames| {
        let name: Name = names::resolve(all, &scope, spelled)?.name()?;
        Ok::<_, ApiError>(members(all, &name).into_iter().next().unwrap_or(name))
    };
    let look = async || {
        let all = context.names().await?;
        let found =
            session::inspect(context, all.services.iter().cloned().collect(), false).await?;
        Ok::<_, ApiError>((all, found.definitions))
    };
    let (mut all, mut definitions) = look().await?;
    let is_deployed = |name: &Name| definitions.get(name).is_some_and(|own| !own.on_demand);
    let is_missing = match find(&all) {
        Err(error) if error.code != ErrorCode::NotFound => return Err(error.into()),
        found => !found.is_ok_and(|name| is_deployed(&name)),
    };
    let mut deployed = Vec::new();
    if is_missing && !spelled.is_cluster_wide() && loader::directory(&options).is_ok() {
        let own = names::project_of(&all, &scope)
            .ok()
            .flatten()
            .into_iter()
            .flat_map(|own| &own.services);
        let present = own.filter(|(_, name)| members(&all, name).iter().any(is_deployed));
        let present: Vec<_> = present.map(|(key, _)| key.clone()).collect();
        deployed =
            deploy::run::on_demand(context, (spelled, args.no_deps), options, &present).await?;
        (all, definitions) = look().await?;
    } else if let Some(image) = definitions.get(&find(&all)?).and_then(|own| own.image.as_ref()) {
        warn_of_other_image(&options, spelled, image);
    }
    let service = find(&all)?;
    if !args.no_deps {
        lifecycle::start_dependencies(context, &definitions, &service).await?;
    }
    deployed.retain(|name| *name != service);
    if !deployed.is_empty() {
        deploy::until_ready(context, deployed).await?;
    }
    Ok(service)
}
