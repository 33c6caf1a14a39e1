//! What is removed is gone: a purged project from the cluster, and the cluster's secrets from a removed node.

use std::fs;
use std::path::Path;
use std::time::Duration;

use flocker::api::{ApiError, ProblemKind, ProjectNames, SecretReply, SecretRequest};

use super::Check;
use crate::cluster::{self, within};
use crate::effects::Effect;
use crate::history::history;
use crate::machine::Machine;

const LIMIT: Duration = Duration::from_secs(30);
/// The files of a state directory that hold keys.
const KEYS: [&str; 2] = ["identity", "node.key"];
/// Every simulated service has this variable.
const VARIABLE: &[u8] = b"BROKEN";

/// What a project has in the cluster, if it exists.
pub(crate) async fn names_of(project: &str) -> Option<ProjectNames> {
    let all = cluster::first().client().names().await.ok()?;
    all.projects.into_iter().find(|own| own.name.as_str() == project)
}

/// A purge of the project with these names has succeeded, in a cluster without faults.
pub(crate) async fn verify_purged(members: &[&Machine], former: &ProjectNames) {
    let is_gone = async || {
        for machine in members {
            let left = leftovers(machine, former).await.map_err(|error| error.to_string())?;
            if !left.is_empty() {
                let left = left.join(", ");
                return Err(format!(
                    "{} still has {left} of project {}",
                    machine.name, former.name
                ));
            }
        }
        Ok(())
    };
    let outcome = within(LIMIT, is_gone).await;
    history().judge(Check::PurgeLeavesNothing, "", outcome);
}

async fn leftovers(machine: &Machine, former: &ProjectNames) -> Result<Vec<String>, ApiError> {
    let client = machine.client();
    let names = client.names().await?;
    let report = client.status_report().await?;
    let mut left = Vec::new();
    if names.projects.iter().any(|own| own.name == former.name) {
        left.push("the record".to_owned());
    }
    for service in former.services.values() {
        let has_route = report.status.routes.iter().any(|route| route.service == *service);
        let mut running = cluster::containers().into_iter();
        let has_container = running.any(|own| own.launch.name == *service);
        if names.services.contains(service) || has_route || has_container {
            left.push(format!("the service {service}"));
        }
    }
    let volumes = former.volumes.values().filter(|own| names.volumes.contains(&own.volume));
    left.extend(volumes.map(|own| format!("the volume {}", own.volume)));
    if let SecretReply::Secrets(list) = client.secret(&SecretRequest::List).await? {
        let listed = list.secrets.into_iter().map(|secret| secret.name);
        let own = listed.filter(|name| former.secrets.values().any(|own| own == name));
        left.extend(own.map(|name| format!("the secret {name}")));
    }
    // A closed path stays on a host that another project uses.
    let is_on_used_host = |url: &str| {
        let host = url.split('/').nth(2);
        report.status.routes.iter().any(|route| route.route.split('/').nth(2) == host)
    };
    let closed = report
        .closed_paths
        .iter()
        .filter(|(url, project)| project.as_ref() == Some(&former.name) && !is_on_used_host(url));
    left.extend(closed.map(|(url, _)| format!("the closed path {url}")));
    Ok(left)
}

/// Each removed machine that has heard of its removal has no key and no variable in its state directory.
pub(crate) async fn verify_erased(members: &[usize]) {
    let removed = cluster::machines()
        .into_iter()
        .filter(|machine| !members.contains(&machine.index) && may_be_removed(machine));
    for machine in removed {
        let has_heard = async || {
            let report = machine.client().status_report().await.map_err(|it| it.to_string())?;
            let knows = report.problems.iter().any(|it| it.kind == ProblemKind::NodeRemoved);
            knows.then_some(()).ok_or(String::new())
        };
        // The search must be able to find a variable where there is one.
        let can_judge = within(LIMIT, has_heard).await.is_ok()
            && file_with_variable(&cluster::first().directory).is_some();
        if !can_judge {
            history().excuse(Check::RemovedNodeErases);
            continue;
        }
        let is_erased = async || {
            let key = KEYS.into_iter().find(|name| machine.directory.join(name).exists());
            match key.map(str::to_owned).or_else(|| file_with_variable(&machine.directory)) {
                Some(file) => {
                    Err(format!("{} was removed, and has not erased {file}", machine.name))
                }
                None => Ok(()),
            }
        };
        let outcome = within(LIMIT, is_erased).await;
        history().judge(Check::RemovedNodeErases, "", outcome);
    }
}

fn may_be_removed(machine: &Machine) -> bool {
    history().actions.iter().any(|action| {
        (action.effects.has(Effect::RemoveNode) || action.effects.has(Effect::DeclareGone))
            && action.effects.nodes.contains(&machine.index)
    })
}

fn file_with_variable(path: &Path) -> Option<String> {
    let kind = path.symlink_metadata().ok()?.file_type();
    if kind.is_dir() {
        let entries = fs::read_dir(path).ok()?.flatten();
        return entries.filter_map(|entry| file_with_variable(&entry.path())).min();
    }
    let bytes = kind.is_file().then(|| fs::read(path))?.ok()?;
    let has_it = bytes.windows(VARIABLE.len()).any(|window| window == VARIABLE);
    has_it.then(|| path.file_name().unwrap_or_default().display().to_string())
}
