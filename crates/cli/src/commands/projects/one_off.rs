//! `flocker run`.

use flocker_api::{ApiError, ClusterNames, ErrorCode, ServiceState};
use flocker_base::Name;
use flocker_manifest::{loader, split_words};
use flocker_protocol::session::Action;

use super::{lifecycle, members, session};
use crate::args::projects::Run;
use crate::commands::{Context, MAY_GO_ON, READING, deploy, services, unless_interrupted};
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
        Box::pin(await_dependencies(context, &all, deployed)).await?;
    }
    Ok(service)
}

/// The agent's wait also fails for a crash loop elsewhere in the project, which the command may be about to repair.
async fn await_dependencies(
    context: &Context,
    all: &ClusterNames,
    dependencies: Vec<Name>,
) -> Result<(), ApiError> {
    let needed = Vec::from_iter(dependencies.iter().flat_map(|name| members(all, name)));
    let Err(error) = deploy::until_ready(context, dependencies).await else { return Ok(()) };
    if !matches!(error.code, ErrorCode::Internal | ErrorCode::TimedOut) {
        return Err(error);
    }
    let list = unless_interrupted(context.client(READING).services(), MAY_GO_ON).await?;
    let states = Vec::from_iter(list.services.into_iter().map(|one| (one.name, one.state)));
    if !are_up(&needed, &states) {
        return Err(error);
    }
    output::note(&clean(&format!("warning: {}", error.message)));
    Ok(())
}

/// Whether there are such services, and each is ready or has completed.
fn are_up(needed: &[Name], states: &[(Name, ServiceState)]) -> bool {
    let is_up = |name: &Name| {
        states.iter().any(|(own, state)| {
            own == name && matches!(state, ServiceState::Running | ServiceState::Completed)
        })
    };
    !needed.is_empty() && needed.iter().all(is_up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_dependencies_must_be_up() {
        let name = |text: &str| Name::new(text).expect("a name");
        let states = [
            (name("db"), ServiceState::Running),
            (name("seed"), ServiceState::Completed),
            (name("web"), ServiceState::Stopped),
        ];
        assert!(are_up(&[name("db"), name("seed")], &states));
        assert!(!are_up(&[name("db"), name("web")], &states));
        assert!(!are_up(&[name("removed")], &states));
    }
}
