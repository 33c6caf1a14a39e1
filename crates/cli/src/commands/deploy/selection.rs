//! Reduces a project to some of its services. The agent treats the others as it does an inactive profile.

use std::collections::BTreeSet;
use std::path::PathBuf;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_manifest::loader::Build;
use flocker_manifest::project::Project;
use flocker_manifest::route::rules::Rules;
use flocker_manifest::{ServiceDraft, did_you_mean};

use crate::args::services::Deploy;
use crate::names::normalize;

pub(super) fn key(written: &str) -> Result<Name, ApiError> {
    normalize(written).map_err(|why| ApiError::new(ErrorCode::Usage, why))
}

/// The files and the services among the arguments. After `-f`, a local file does not hide a service.
pub(super) fn split(args: &Deploy) -> Result<(Vec<PathBuf>, Vec<Name>), ApiError> {
    let (mut files, mut services) = (Vec::new(), Vec::new());
    for word in args.file.iter().chain(&args.more) {
        let is_file =
            word.extension().is_some_and(|end| end == "yaml" || end == "yml" || end == "json")
                || (args.files.is_empty() && word.exists() && !word.is_dir());
        match key(&word.to_string_lossy()) {
            Ok(service) if !is_file => services.push(service),
            _ => files.push(word.clone()),
        }
    }
    let most = if args.files.is_empty() { 1 + usize::from(services.is_empty()) } else { 0 };
    match files.get(most) {
        Some(extra) => {
            let text = format!("'{}' is not the name of a service", extra.display());
            Err(ApiError::new(ErrorCode::Usage, text).hint("give each Compose file with -f"))
        }
        None => Ok((files, services)),
    }
}

fn volumes_of(draft: &ServiceDraft) -> BTreeSet<Name> {
    let members =
        draft.engine.options().mounts.iter().filter_map(|mount| mount.part()?.member.clone());
    members.chain(draft.volume.clone()).collect()
}

/// Whether one service would be defined differently without the other.
fn is_tied(project: &Project, own: &ServiceDraft, other: &ServiceDraft) -> bool {
    let uses = |user: &ServiceDraft, owner: &ServiceDraft| {
        let mut sources = project.storage.volumes_from.get(&user.name).into_iter().flatten();
        user.engine.options().network_of.as_ref() == Some(&owner.name)
            || sources.any(|(name, _)| *name == owner.name)
    };
    let mut hooked = project.deployment.volumes.iter().filter(|volume| {
        [&volume.policy.before_snapshot, &volume.policy.after_snapshot]
            .into_iter()
            .flatten()
            .any(|hook| !hook.is_empty())
    });
    let (mine, theirs) = (volumes_of(own), volumes_of(other));
    let shares_hooks = !mine.is_disjoint(&theirs)
        && hooked.any(|one| mine.contains(&one.name) || theirs.contains(&one.name));
    uses(own, other) || uses(other, own) || shares_hooks
}

pub(super) fn keep(
    project: &mut Project,
    builds: &mut Vec<Build>,
    services: &[Name],
    follows: impl Fn(&Name) -> bool,
) -> Result<(), ApiError> {
    let (all, mut pending, mut kept) =
        (&project.deployment.services, services.to_vec(), BTreeSet::new());
    while let Some(name) = pending.pop() {
        let Some(own) = all.iter().find(|draft| draft.name == name) else {
            let near = did_you_mean(name.as_str(), all.iter().map(|draft| draft.name.as_str()));
            let text = format!("the Compose file has no service {name}");
            return Err(ApiError::not_found(text).hint(near.unwrap_or_default()));
        };
        let needed = own
            .engine
            .options()
            .depends_on
            .iter()
            .map(|other| &other.service)
            .chain(own.links.values());
        let needed: Vec<_> = needed.filter(|name| follows(name)).collect();
        if kept.insert(name) {
            let others = all
                .iter()
                .filter(|other| needed.contains(&&other.name) || is_tied(project, own, other));
            pending.extend(others.map(|other| other.name.clone()));
        }
    }
    let Project { deployment, storage, .. } = project;
    let others = deployment.services.extract_if(.., |draft| !kept.contains(&draft.name));
    project.disabled_services.extend(others.map(|draft| draft.name));
    let (drafts, routes) = (&deployment.services, &mut deployment.routes);
    let volumes: BTreeSet<_> = drafts.iter().flat_map(volumes_of).collect();
    routes.retain(|route| kept.contains(&route.service));
    deployment.volumes.retain(|volume| volumes.contains(&volume.name));
    deployment.secrets.retain(|secret| {
        drafts.iter().flat_map(|draft| &draft.secrets).any(|used| used.secret == secret.name)
            || drafts.iter().any(|own| Rules::secrets(own.engine.options()).contains(&secret.name))
            || routes.iter().any(|route| route.certificate.as_ref() == Some(&secret.name))
    });
    storage.volumes.retain(|key, _| volumes.contains(key));
    storage.local_paths.retain(|key, _| volumes.contains(key));
    storage.files.retain(|mount| kept.contains(&mount.service));
    storage.volumes_from.retain(|name, _| kept.contains(name));
    project.endpoints.retain(|name, _| kept.contains(name));
    project.updates.retain(|name, _| kept.contains(name));
    project.placement.retain(|name, _| !project.disabled_services.contains(name));
    builds.retain(|build| {
        drafts.iter().filter_map(|draft| draft.engine.container()).any(|one| one.image == build.tag)
    });
    Ok(())
}

/// The undeployed services that put a new volume of these services in one group with other volumes. Volumes that
/// were created apart could not be joined later.
pub(super) fn joining(
    project: &Project,
    services: &[Name],
    present: &[Name],
    is_new: &dyn Fn(&Name) -> bool,
) -> Vec<Name> {
    let (own, mut others): (Vec<_>, Vec<_>) =
        project.deployment.services.iter().partition(|draft| services.contains(&draft.name));
    others.retain(|draft| !present.contains(&draft.name));
    let mut groups: Vec<_> = own.into_iter().map(volumes_of).collect();
    let mut found = Vec::new();
    while let Some(index) = others.iter().position(|draft| {
        let keys = volumes_of(draft);
        groups.iter().flatten().any(|key| keys.contains(key) && is_new(key))
            && !groups.iter().any(|group| keys.is_subset(group))
    }) {
        let draft = others.swap_remove(index);
        groups.push(volumes_of(draft));
        found.push(draft.name.clone());
    }
    found
}

/// The service is to run only in one-off containers, and the services that are `present` must not change for it.
pub(super) fn make_dormant(
    project: &mut Project,
    service: &Name,
    present: &[Name],
) -> Result<(), ApiError> {
    let refuse = |text: String| {
        Err(ApiError::new(ErrorCode::Usage, text)
            .hint(format!("deploy it: flocker deploy {service}")))
    };
    for draft in &mut project.deployment.services {
        if present.contains(&draft.name) {
            return refuse(format!(
                "{service} cannot be added without a deployment of {}",
                draft.name
            ));
        } else if draft.name == *service {
            let Some(options) = draft.engine.options_mut() else {
                return refuse(format!("service {service} has no image"));
            };
            (options.job, options.global) = (true, false);
            options.change_behaviour(|own| (own.on_demand, own.schedule) = (true, None));
        }
    }
    project.deployment.routes.retain(|route| route.service != *service);
    project.endpoints.entry(service.clone()).and_modify(|own| own.ports.clear());
    Ok(())
}

#[cfg(test)]
mod tests {
    use flocker_manifest::loader::{self, Loaded, Options};

    use super::*;

    const FILE: &str = "
services:
  web: {image: a, depends_on: [db], ports: ['80:80']}
  db: {build: ., volumes: ['data:/data'], secrets: [key]}
  vpn: {image: a}
  client: {image: a, network_mode: 'service:vpn'}
volumes: {data: }
secrets: {key: {external: true}}
";

    #[test]
    fn a_service_that_joins_new_volumes_is_defined_with_them() {
        let directory = tempfile::tempdir().unwrap();
        let file = "
services:
  db: {image: a, volumes: ['./db:/db']}
  reader: {image: a, volumes: ['./db:/db']}
  backup: {image: a, volumes: ['./db:/db', './dumps:/dumps']}";
        flocker_base::durable::write_plain(
            &directory.path().join("compose.yaml"),
            file.as_bytes(),
            0o600,
        )
        .unwrap();
        let options = Options { directory: directory.path().into(), ..Options::default() };
        let Loaded::Project(project, _) = loader::load(&options).unwrap().0 else {
            panic!("no project")
        };
        let db = [key("db").unwrap()];
        assert_eq!(joining(&project, &db, &[], &|_| true), [key("backup").unwrap()]);
        assert!(joining(&project, &db, &[], &|_| false).is_empty());
    }

    #[test]
    fn a_selection_has_what_its_services_need_and_no_more() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("compose.yaml");
        flocker_base::durable::write_plain(&path, FILE.as_bytes(), 0o600).unwrap();
        let options = Options { directory: directory.path().into(), ..Options::default() };
        for (service, follows, expected, of_db) in
            [("web", true, "db web", 1), ("web", false, "web", 0), ("vpn", false, "client vpn", 0)]
        {
            let Loaded::Project(mut project, mut builds) = loader::load(&options).unwrap().0 else {
                panic!("no project")
            };
            keep(&mut project, &mut builds, &[key(service).unwrap()], |_| follows).unwrap();
            let kept = &project.deployment;
            let names: Vec<_> = kept.services.iter().map(|draft| draft.name.as_str()).collect();
            assert_eq!(names.join(" "), expected);
            assert_eq!([kept.volumes.len(), kept.secrets.len(), builds.len()], [of_db; 3]);
            assert_eq!(project.disabled_services.len(), 4 - names.len());
        }
    }
}
