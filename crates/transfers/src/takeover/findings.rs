//! Judges what Docker Compose has of a project on each machine: whether to take it over, to refuse the
//! deployment, or to warn. Pure.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, StoreId};
use flocker_engine::docker::inventory::{Container, Volume};
use flocker_gossip::model::{EngineKind, ServiceSpec};
use flocker_manifest::project::{Project, VolumeSource};
use flocker_plan::deploy::project::repository;
use flocker_plan::model::Decode as _;
use flocker_protocol::compose::{Survey, docker_name, local_paths, normalized, writes_to};
use flocker_protocol::messages::{Place, THIS_MACHINE, TakeoverOptions};
use serde_json::Value;

use super::sources::left_behind;
use crate::Site;

/// Paths that many containers share, and that hold no application's data.
const SYSTEM_PATHS: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

/// What the cluster has of a project.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// Neither services nor data.
    New,
    /// Data, but no services.
    Down,
    Deployed,
}

/// A machine that was searched.
#[derive(Clone, Debug)]
pub struct Machine {
    pub(super) site: Site,
    pub name: String,
    /// Whether the command line runs on it. It may be a node too.
    pub(super) is_clients: bool,
    pub(super) survey: Survey,
}

/// A service of another project that is pinned to the deploying node, or writes to shared storage.
pub(super) struct Neighbour {
    pub(super) project: Name,
    pub(super) service: ServiceSpec,
}

pub(super) struct Case<'a> {
    pub(super) project: &'a Project,
    pub(super) standing: Standing,
    /// The keys of the volumes to look for.
    pub(super) keys: &'a BTreeSet<Name>,
    pub(super) options: &'a TakeoverOptions,
    pub(super) is_plan: bool,
    /// The deploying node, which host paths refer to.
    pub(super) here: StoreId,
    pub(super) neighbours: Vec<Neighbour>,
}

#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// The machine to take the project over from.
    pub(super) machine: Option<Machine>,
    pub(super) warnings: Vec<String>,
    /// See [`take_blank`].
    pub(super) blank: BTreeSet<Name>,
}

/// Removes the keys of the external volumes that Docker has, but nowhere with data, and returns their
/// names. An installation script has created them, and there is nothing to take over.
pub(super) fn take_blank(
    project: &Project,
    keys: &mut BTreeSet<Name>,
    machines: &[Machine],
) -> BTreeSet<Name> {
    let mut names = BTreeSet::new();
    for (key, source) in &project.storage.volumes {
        let VolumeSource::External(name) = source else { continue };
        let mut states = BTreeSet::new();
        for Machine { survey, .. } in machines {
            let volumes = volumes_for(project, key, survey);
            states.extend(volumes.iter().map(|volume| survey.blank.contains(&volume.name)));
        }
        if states == BTreeSet::from([true]) && keys.remove(key) {
            names.insert(name.clone());
        }
    }
    names
}

/// The Docker volumes that the file's volume `key` can stand for.
pub(super) fn volumes_for<'a>(
    project: &Project,
    key: &Name,
    survey: &'a Survey,
) -> Vec<&'a Volume> {
    let Some(name) = docker_name(project, key) else { return Vec::new() };
    let is_labelled = |volume: &Volume| {
        !project.storage.volumes.contains_key(key)
            && normalized(&volume.project) == project.name.as_str()
            && normalized(&volume.key) == key.as_str()
    };
    // Project `a` with `b-c` and project `a-b` with `c` have the same spelling here.
    let is_named = |volume: &Volume| {
        normalized(&volume.name) == name
            && (volume.project.is_empty() || project.storage.volumes.contains_key(key))
    };
    let readable = survey.volumes.iter().filter(|volume| volume.path.is_some());
    readable.filter(|volume| is_labelled(volume) || is_named(volume)).collect()
}

/// Whether an application may keep its data at this host path.
pub(super) fn is_data(path: &Path) -> bool {
    let is_system = SYSTEM_PATHS.iter().any(|system| path.starts_with(system));
    path.extension().is_none_or(|extension| extension != "sock")
        && (!is_system || path.starts_with("/run/media"))
}

/// The host paths that a service mounts, each with whether it is writable.
pub(super) fn host_paths(engine: &EngineKind) -> impl Iterator<Item = (&Path, bool)> {
    let binds = engine.options().host_config.get("Binds").and_then(Value::as_array);
    binds.into_iter().flatten().filter_map(|bind| {
        let mut parts = bind.as_str()?.split(':');
        Some((Path::new(parts.next()?), parts.nth(1)?.starts_with("rw")))
    })
}

/// The host paths and the shares in which a service keeps data, each with its image's repository.
fn pins(engine: &EngineKind) -> impl Iterator<Item = (PathBuf, &str)> {
    let paths =
        host_paths(engine).filter(|(path, writes)| *writes && path.is_absolute() && is_data(path));
    let shares = engine.options().shared().volumes.into_values().filter(|share| !share.read_only);
    let shares = shares.map(|share| PathBuf::from(format!("{} on {}", share.device, share.server)));
    let writer = engine.container().filter(|container| container.options.writes_outside());
    let places = paths.map(|(path, _)| path.to_owned()).chain(shares);
    places.filter_map(move |place| Some((place, repository(&writer?.image))))
}

/// Those of all services of a project.
pub(super) fn pinned_paths(project: &Project) -> Vec<(PathBuf, &str)> {
    project.deployment.services.iter().flat_map(|draft| pins(&draft.engine)).collect()
}

pub(super) fn writes_shared(project: &Project) -> bool {
    project.deployment.services.iter().any(|draft| draft.engine.options().shared().writes)
}

fn names<'a>(containers: impl IntoIterator<Item = &'a Container>) -> String {
    containers.into_iter().map(|container| container.name.as_str()).collect::<Vec<_>>().join(", ")
}

pub(super) fn running(survey: &Survey) -> Option<String> {
    Some(names(survey.containers.iter().filter(|container| container.is_running)))
        .filter(|names| !names.is_empty())
}

impl Case<'_> {
    pub(super) fn judge(&self, machines: &[Machine]) -> Result<Verdict, ApiError> {
        let mut verdict = Verdict::default();
        let is_asked = |machine: &&Machine| {
            let from = self.options.from.as_ref();
            from.is_none_or(|from| {
                *from == machine.name || (from == THIS_MACHINE && machine.is_clients)
            })
        };
        let candidates = machines.iter().filter(is_asked).filter(|machine| self.is_on(machine));
        let candidates: Vec<&Machine> = candidates.filter(|_| !self.options.is_declined).collect();
        match (self.standing, &candidates[..], &self.options.from) {
            (Standing::New, [], Some(from)) => {
                let text =
                    format!("Docker Compose has no project {} on '{from}'", self.project.name);
                return Err(ApiError::not_found(text).hint("give the project's name there with -p"));
            }
            (Standing::New, [], None) => {
                for machine in machines
                    .iter()
                    .filter(|machine| machine.is_clients && !self.options.is_declined)
                {
                    self.check_relative_paths(machine, &mut verdict.warnings)?;
                }
                let lookalikes = self.lookalikes(machines);
                if self.options.may_stop {
                    let text = format!(
                        "Docker Compose has no containers or volumes of project {}",
                        self.project.name
                    );
                    let hint = "give the project's name there with -p, or omit --take-over";
                    return Err(ApiError::not_found(text)
                        .hint(lookalikes.first().map_or(hint, String::as_str)));
                }
                verdict.warnings.extend(lookalikes);
                let searched = machines.iter().filter(|_| !self.options.is_declined);
                verdict.warnings.extend(searched.flat_map(|machine| left_behind(machine, &[])));
            }
            (Standing::New, [machine], _) => {
                self.check_takeover(machine, &mut verdict.warnings)?;
                verdict.machine = Some((*machine).clone());
            }
            (Standing::New, several, _) => return Err(self.ambiguous(several)),
            (Standing::Down | Standing::Deployed, ..) => {
                for machine in candidates {
                    self.check_ignored(machine, &mut verdict.warnings)?;
                }
                let project = &self.project.name;
                verdict.warnings.extend(self.options.is_asked().then(|| {
                    format!("nothing is taken over: the cluster already has project {project}")
                }));
            }
        }
        if let Some(own) = machines.iter().find(|machine| machine.site == Site::Node(self.here)) {
            let is_stopped = verdict.machine.as_ref().is_some_and(|chosen| chosen.site == own.site);
            self.check_writers(own, is_stopped, &mut verdict.warnings)?;
        }
        self.check_shared(machines, &mut verdict)?;
        self.check_neighbours(&mut verdict.warnings)?;
        verdict.warnings.extend(machines.iter().flat_map(|machine| self.unreadable(machine)));
        Ok(verdict)
    }

    /// A warning for each Compose project that may be this one, started with `-p` or from another directory.
    fn lookalikes(&self, machines: &[Machine]) -> Vec<String> {
        let mut warnings = Vec::new();
        for Machine { name, survey, .. } in machines.iter().filter(|_| !self.options.is_declined) {
            warnings.extend(survey.lookalikes.iter().map(|other| {
                format!(
                    "Docker Compose's project {other} on {name} resembles this one, and its data is \
                     not copied; to take it over, deploy with -p {other}"
                )
            }));
        }
        warnings
    }

    /// A warning for each volume of Compose that has no directory, unless the file mounts it as a share.
    fn unreadable(&self, machine: &Machine) -> Vec<String> {
        let is_wanted = self.standing == Standing::New && !self.options.is_declined;
        let volumes = machine.survey.volumes.iter();
        let hidden = volumes.filter(|it| is_wanted && it.path.is_none() && !it.project.is_empty());
        let text = |volume: &Volume| {
            format!(
                "Docker volume {} on {} is left behind: its driver or options hide its files; see \
                 'flocker volume import --help'",
                volume.name, machine.name
            )
        };
        let drafts = self.project.deployment.services.iter();
        let shares = drafts.flat_map(|draft| draft.engine.options().shared().volumes.into_values());
        let shares: BTreeSet<String> = shares.map(|share| share.key).collect();
        hidden.filter(|volume| !shares.contains(&normalized(&volume.key))).map(text).collect()
    }

    /// Compose's containers reach shared storage from any machine.
    fn check_shared(&self, machines: &[Machine], verdict: &mut Verdict) -> Result<(), ApiError> {
        let stopped = verdict.machine.as_ref().map(|chosen| &chosen.site);
        let mut others = machines.iter().filter(|machine| Some(&machine.site) != stopped);
        match others.find_map(|machine| self.is_running(machine)) {
            Some(error) if writes_shared(self.project) => {
                let hint = "stop it first: a second writer could corrupt its shared storage";
                self.refuse(error.hint(hint), &mut verdict.warnings)
            }
            _ => Ok(()),
        }
    }

    /// The same file under a second name would run its programs twice on their host paths.
    fn check_neighbours(&self, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let own = pinned_paths(self.project);
        let may_share = self.standing == Standing::Deployed || self.options.is_declined;
        for Neighbour { project, service } in &self.neighbours {
            for pin in pins(&service.engine).filter(|pin| own.iter().any(|it| it.0 == pin.0)) {
                let (name, path) = (&service.name, pin.0.display());
                let text = format!("service {name} of project {project} writes to {path}");
                if may_share || !own.contains(&pin) {
                    warnings.push(format!("{text} too"));
                    continue;
                }
                let text = format!("{text}, and a second writer could corrupt it");
                let hint = "use another path or a named volume; to share it, add --no-take-over";
                self.refuse(ApiError::new(ErrorCode::Busy, text).hint(hint), warnings)?;
            }
        }
        Ok(())
    }

    /// Whether the machine has a container of one of the file's services, or one of its volumes.
    fn is_on(&self, machine: &Machine) -> bool {
        let services = &self.project.deployment.services;
        let in_file = |container: &Container| {
            services.iter().any(|draft| draft.name.as_str() == normalized(&container.service))
        };
        machine.survey.containers.iter().any(in_file)
            || self
                .keys
                .iter()
                .any(|key| !volumes_for(self.project, key, &machine.survey).is_empty())
    }

    fn ambiguous(&self, machines: &[&Machine]) -> ApiError {
        let name = |machine: &&Machine| match machine.site {
            Site::Client => format!("this machine ('{THIS_MACHINE}')"),
            Site::Node(_) => machine.name.clone(),
        };
        let all = machines.iter().map(name).collect::<Vec<_>>().join(", ");
        let text =
            format!("Docker Compose has project {} on several machines: {all}", self.project.name);
        ApiError::new(ErrorCode::Usage, text)
            .hint("choose one with --take-over-from MACHINE, or start empty with --no-take-over")
    }

    /// A plan shows as a warning what a deployment is refused for.
    fn refuse(&self, error: ApiError, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        warnings.push(format!("{}; {}", error.message, error.hint));
        if self.is_plan { Ok(()) } else { Err(error) }
    }

    fn is_running(&self, machine: &Machine) -> Option<ApiError> {
        let (project, on, all) = (&self.project.name, &machine.name, running(&machine.survey)?);
        let text = format!("Docker Compose is running project {project} on {on} ({all})");
        Some(ApiError::new(ErrorCode::Busy, text))
    }

    fn check_takeover(
        &self,
        machine: &Machine,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let (survey, on) = (&machine.survey, &machine.name);
        let spellings: BTreeSet<&str> =
            survey.containers.iter().map(|c| c.project.as_str()).collect();
        if spellings.len() > 1 {
            let all = Vec::from_iter(spellings).join(" and ");
            let text = format!("Docker Compose's projects {all} on {on} have the same name here");
            return Err(ApiError::new(ErrorCode::Usage, text).hint(
                "deploy with --no-take-over, and then use 'flocker volume import --from-docker'",
            ));
        }
        let mounts = || survey.containers.iter().flat_map(|container| &container.mounts);
        let drafts = self.project.deployment.services.iter();
        let pinned = drafts.filter(|draft| draft.engine.options().pinned);
        let mut paths = pinned.flat_map(|draft| pins(&draft.engine)).map(|(path, _)| path);
        if machine.site != Site::Node(self.here)
            && let Some(path) = paths.find(|path| mounts().any(|mount| mount.source == *path))
        {
            let text = format!(
                "Docker Compose keeps data in {} on {on}, but the service would use that path of the \
                 node that gets this command",
                path.display()
            );
            return Err(ApiError::new(ErrorCode::CannotPlace, text).hint(format!(
                "replace the path with a named volume in the file, and its data is copied into that; \
                 or deploy through an agent on {on}"
            )));
        }
        match self.is_running(machine).filter(|_| !self.options.may_stop) {
            Some(error) => self.refuse(
                error.hint(
                    "--take-over copies its data while it runs, stops it, copies the rest and starts \
                     it here; --no-take-over leaves it alone and starts empty",
                ),
                warnings,
            ),
            None => Ok(()),
        }
    }

    /// A project that has data never takes over again.
    fn check_ignored(&self, machine: &Machine, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        for key in self.keys {
            warnings.extend(volumes_for(self.project, key, &machine.survey).iter().map(|volume| {
                format!(
                    "Docker volume {} on {} is not copied into volume {key}, because project {} \
                     already has data here; 'flocker volume import --from-docker' copies it",
                    volume.name, machine.name, self.project.name
                )
            }));
        }
        let is_in_the_way = self.standing == Standing::Down || self.options.is_asked();
        match self.is_running(machine).filter(|_| is_in_the_way) {
            Some(error) => self.refuse(
                error.hint(
                    "the cluster has data of its own for it. To start on that, stop Docker Compose or \
                     add --no-take-over; to take over again, first run 'flocker down --volumes', and \
                     remove the bind mounts that it keeps",
                ),
                warnings,
            ),
            None => Ok(()),
        }
    }

    /// A path that another project's container writes to cannot be copied consistently.
    fn check_relative_paths(
        &self,
        machine: &Machine,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        for place in local_paths(self.project) {
            if let Some(writer) =
                machine.survey.others.iter().find(|other| writes_to(other, &place))
            {
                let name = &writer.name;
                let error = ApiError::new(
                    ErrorCode::Busy,
                    format!("the container {name} is writing to {place}"),
                );
                let hint = "stop it first, give its project's name with -p, or copy the path anyway with --no-take-over";
                self.refuse(error.hint(hint), warnings)?;
            }
        }
        Ok(())
    }

    /// Refuses to start a second instance of a program on the host path that another one writes to.
    fn check_writers(
        &self,
        own: &Machine,
        is_stopped: bool,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let (survey, on) = (&own.survey, &own.name);
        for (path, image) in pinned_paths(self.project) {
            let place = Place::Path(path);
            let members =
                survey.containers.iter().filter(|_| !is_stopped).map(|member| (member, true));
            let others = survey.others.iter().filter(|other| !other.is_flockers);
            let others = others.map(|other| {
                (other, repository(&other.image) == image && !self.options.is_declined)
            });
            for (writer, is_twin) in members.chain(others).filter(|(c, _)| writes_to(c, &place)) {
                let name = &writer.name;
                let text = format!("the container {name} on {on} is writing to {place}");
                if is_twin {
                    let error = ApiError::new(
                        ErrorCode::Busy,
                        format!("{text}, and a second writer could corrupt it"),
                    );
                    self.refuse(
                        error.hint(format!("stop it first: docker stop {name}")),
                        warnings,
                    )?;
                } else {
                    warnings.push(format!("{text} too"));
                }
            }
        }
        Ok(())
    }
}
