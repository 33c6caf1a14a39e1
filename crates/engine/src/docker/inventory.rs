//! The containers and volumes of a Docker daemon's other users, such as Docker Compose.
//!
//! This is the one exception to the rule that only our own containers are touched: a takeover stops, renames and
//! starts those of the project that it replaces. It never removes one.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as State, ContainerUpdateBody, RestartPolicy,
    RestartPolicyNameEnum, VolumeCreateRequest,
};
use bollard::query_parameters::{
    EventsOptions, ListContainersOptions, ListVolumesOptions, RemoveVolumeOptions,
    RenameContainerOptions,
};
use flocker_base::WallTime;
use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};

use super::{connect_for, label, words};

/// A stop takes as long as the container's grace period.
const ANSWER_SECONDS: u64 = 3600;

/// Why a request to Docker failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DaemonError(String);

impl From<Error> for DaemonError {
    fn from(error: Error) -> Self {
        Self(words(&error))
    }
}

/// A container in any state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Container {
    /// Docker's id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its image, as it was named when the container was created, or its id if that name has moved on.
    pub image: String,
    /// That image's id. Release 0.3 does not report it.
    pub image_id: String,
    /// Whether it runs, is paused or is being restarted.
    pub is_running: bool,
    /// Whether a Flocker agent started it.
    pub is_flockers: bool,
    /// Its Compose project. Empty if it has none, or was started by `docker compose run`.
    pub project: String,
    /// Its service in that project.
    pub service: String,
    /// Which instance of the service it is, from 1.
    pub number: u16,
    /// The services that it depends on.
    pub depends_on: Vec<String>,
    /// Its volumes and bind mounts.
    pub mounts: Vec<Mount>,
    /// Its networks, apart from Docker's built-in ones.
    pub networks: BTreeSet<String>,
    /// The name or id of the container whose network stack it uses.
    pub network_of: Option<String>,
}

impl Container {
    /// Whether it uses the network stack of `other`.
    #[must_use]
    pub fn has_network_of(&self, other: &Self) -> bool {
        self.network_of.as_ref().is_some_and(|owner| *owner == other.name || *owner == other.id)
    }
}

/// A volume or a bind mount of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Mount {
    /// The volume's name; `None` for a bind mount.
    pub volume: Option<String>,
    /// The path on the host.
    pub source: PathBuf,
    /// The path in the container.
    pub target: PathBuf,
    /// Whether the container can write to it.
    pub is_writable: bool,
}

/// A Docker volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// The Compose project that created it, or nothing.
    pub project: String,
    /// Its key in that project's file.
    pub key: String,
    /// Where its files are on the host; `None` if they are there only while it is mounted.
    pub path: Option<PathBuf>,
    /// Whether that path is Docker's own directory, and not one that the volume is bound to.
    pub is_plain: bool,
}

/// A connection to a Docker daemon. Every call returns a [`DaemonError`] with what Docker said.
#[derive(Clone, Debug)]
pub struct Daemon(Client);

impl Daemon {
    /// Connects to the daemon on this socket.
    pub async fn connect(socket: &Path) -> Result<Self, DaemonError> {
        connect_for(socket, ANSWER_SECONDS).await.map(Self).map_err(DaemonError)
    }

    /// Tells this daemon from others. Cloned machines share an id, so it includes the host's name.
    pub async fn identity(&self) -> Result<String, DaemonError> {
        let info = self.0.info().await?;
        Ok([info.id, info.name, info.docker_root_dir].map(Option::unwrap_or_default).join(" "))
    }

    /// All containers, ordered by name.
    pub async fn containers(&self) -> Result<Vec<Container>, DaemonError> {
        let options = ListContainersOptions { all: true, ..Default::default() };
        let listed = self.0.list_containers(Some(options)).await?;
        let mut containers: Vec<Container> = listed.into_iter().map(container).collect();
        containers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(containers)
    }

    /// All volumes, ordered by name.
    pub async fn volumes(&self) -> Result<Vec<Volume>, DaemonError> {
        let listed = self.0.list_volumes(None::<ListVolumesOptions>).await?.volumes;
        let mut volumes: Vec<Volume> = listed.into_iter().flatten().map(volume).collect();
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(volumes)
    }

    /// The names of the networks that have another driver than `bridge`.
    pub async fn unbridged_networks(&self) -> Result<BTreeSet<String>, DaemonError> {
        let all = self.0.list_networks(None).await?.into_iter();
        Ok(all
            .filter(|own| own.driver.as_deref() != Some("bridge"))
            .filter_map(|own| own.name)
            .collect())
    }

    /// Stops a container with its own signal and grace period.
    pub async fn stop(&self, id: &str) -> Result<(), DaemonError> {
        Ok(self.0.stop_container(id, None).await.map(drop)?)
    }

    /// Starts a container, unless it runs.
    pub async fn start(&self, id: &str) -> Result<(), DaemonError> {
        Ok(self.0.start_container(id, None).await.map(drop)?)
    }

    /// Whether Docker starts the container at each boot, even after it was stopped.
    pub async fn restarts_always(&self, id: &str) -> Result<bool, DaemonError> {
        Ok(self.restart_policy(id).await? == "always")
    }

    /// Sets the restart policy to `always`, or else to `unless-stopped`.
    pub async fn set_restarts_always(&self, id: &str, always: bool) -> Result<(), DaemonError> {
        self.set_restart_policy(id, if always { "always" } else { "unless-stopped" }).await
    }

    /// The name by which a container's image was given when it was created.
    pub async fn image_name(&self, id: &str) -> Result<Option<String>, DaemonError> {
        Ok(self.0.inspect_container(id, None).await?.config.and_then(|config| config.image))
    }

    /// Gives a container another name.
    pub async fn rename(&self, id: &str, name: &str) -> Result<(), DaemonError> {
        Ok(self.0.rename_container(id, RenameContainerOptions { name: name.to_owned() }).await?)
    }

    /// The restart policy, as `docker update --restart` takes it: `no`, `on-failure:3`.
    pub async fn restart_policy(&self, id: &str) -> Result<String, DaemonError> {
        let config = self.0.inspect_container(id, None).await?.host_config;
        let policy = config.and_then(|config| config.restart_policy).unwrap_or_default();
        Ok(match (policy.name, policy.maximum_retry_count) {
            (None | Some(RestartPolicyNameEnum::EMPTY), _) => "no".to_owned(),
            (Some(name), Some(retries @ 1..)) => format!("{name}:{retries}"),
            (Some(name), _) => name.to_string(),
        })
    }

    /// Sets a policy in that form.
    pub async fn set_restart_policy(&self, id: &str, policy: &str) -> Result<(), DaemonError> {
        let (name, retries) = policy.split_once(':').unwrap_or((policy, ""));
        let name = Some(name.parse::<RestartPolicyNameEnum>().map_err(DaemonError)?);
        let restart_policy =
            Some(RestartPolicy { name, maximum_retry_count: retries.parse().ok() });
        let update = ContainerUpdateBody { restart_policy, ..Default::default() };
        Ok(self.0.update_container(id, update).await?)
    }

    /// Creates a local volume, or returns the one that has this name.
    pub async fn create_volume(&self, name: &str) -> Result<Volume, DaemonError> {
        let (name, driver) = (Some(name.to_owned()), Some("local".to_owned()));
        let request = VolumeCreateRequest { name, driver, ..Default::default() };
        Ok(volume(self.0.create_volume(request).await?))
    }

    /// The driver of the volume with this name, if there is one.
    pub async fn volume_driver(&self, name: &str) -> Result<Option<String>, DaemonError> {
        match self.0.inspect_volume(name).await {
            Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
            found => Ok(Some(found?.driver)),
        }
    }

    /// The local volumes that were mounted in a past period, each with the container's id. Docker remembers only its
    /// latest events.
    pub async fn local_mounts(
        &self,
        since: WallTime,
        until: WallTime,
    ) -> Result<Vec<(String, String)>, DaemonError> {
        let [since, until] = [since, until].map(|time| {
            Some(format!("{}.{:03}", time.as_millis() / 1000, time.as_millis() % 1000))
        });
        let filters = Some(HashMap::from([("event".to_owned(), vec!["mount".to_owned()])]));
        let mut events = self.0.events(Some(EventsOptions { since, until, filters })).boxed();
        let mut mounts = Vec::new();
        while let Some(event) = events.next().await {
            let actor = event?.actor.unwrap_or_default();
            let mut attributes = actor.attributes.unwrap_or_default();
            if attributes.remove("driver").as_deref() == Some("local") {
                mounts.extend(actor.id.zip(attributes.remove("container")));
            }
        }
        Ok(mounts)
    }

    /// Removes a volume with its files.
    pub async fn remove_volume(&self, name: &str) -> Result<(), DaemonError> {
        Ok(self.0.remove_volume(name, None::<RemoveVolumeOptions>).await?)
    }
}

fn compose_label(labels: &HashMap<String, String>, name: &str) -> String {
    labels.get(&format!("com.docker.compose.{name}")).cloned().unwrap_or_default()
}

fn container(summary: ContainerSummary) -> Container {
    let labels = summary.labels.unwrap_or_default();
    let compose = |name| compose_label(&labels, name);
    let is_flockers = labels.contains_key(label::GUARD);
    // Our own containers have Compose's labels too, and an image that Compose has built passes on all
    // but the number.
    let is_member = !is_flockers
        && !compose("container-number").is_empty()
        && !compose("oneoff").eq_ignore_ascii_case("true");
    let mounts = summary.mounts.into_iter().flatten();
    let mounts = mounts.filter(|mount| matches!(mount.typ.as_deref(), Some("volume" | "bind")));
    let name = summary.names.into_iter().flatten().min_by_key(|name| name.matches('/').count());
    let networks = summary.network_settings.and_then(|own| own.networks).unwrap_or_default();
    let mode = summary.host_config.and_then(|config| config.network_mode).unwrap_or_default();
    Container {
        id: summary.id.unwrap_or_default(),
        name: name.unwrap_or_default().trim_start_matches('/').to_owned(),
        image: summary.image.unwrap_or_default(),
        image_id: summary.image_id.unwrap_or_default(),
        networks: networks
            .into_keys()
            .filter(|name| !matches!(name.as_str(), "bridge" | "host" | "none"))
            .collect(),
        network_of: mode.strip_prefix("container:").map(str::to_owned),
        is_running: matches!(
            summary.state,
            Some(State::RUNNING | State::PAUSED | State::RESTARTING)
        ),
        is_flockers,
        project: if is_member { compose("project") } else { String::new() },
        service: compose("service"),
        number: compose("container-number").parse().unwrap_or(1),
        depends_on: compose("depends_on")
            .split(',')
            .filter_map(|dependency| Some(dependency.split_once(':')?.0.to_owned()))
            .collect(),
        mounts: mounts
            .map(|mount| Mount {
                volume: mount.name.filter(|name| !name.is_empty()),
                source: mount.source.unwrap_or_default().into(),
                target: mount.destination.unwrap_or_default().into(),
                is_writable: mount.rw.unwrap_or(true),
            })
            .collect(),
    }
}

fn volume(volume: bollard::models::Volume) -> Volume {
    let (is_local, device) = (volume.driver == "local", volume.options.get("device"));
    let mut flags = volume.options.get("o").into_iter().flat_map(|flags| flags.split(','));
    let path = match device {
        None => Some(&volume.mountpoint),
        Some(device) => flags.any(|flag| matches!(flag, "bind" | "rbind")).then_some(device),
    };
    Volume {
        project: compose_label(&volume.labels, "project"),
        key: compose_label(&volume.labels, "volume"),
        path: path.filter(|_| is_local).map(PathBuf::from),
        is_plain: is_local && device.is_none(),
        name: volume.name,
    }
}
