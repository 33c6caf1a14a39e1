//! Makes and starts one container beneath its attendant's control group.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, HealthConfig, HostConfig, HostConfigLogConfig, ImageConfig, ImageInspect,
    Mount, MountType, RestartPolicy, RestartPolicyNameEnum, SystemInfoCgroupDriverEnum,
};
use bollard::query_parameters::InspectContainerOptions;
use flocker_base::ServiceId;
use flocker_model::{ContainerSpec, HealthCheck, Link};

use super::attachment::{self, Attachment};
use super::shim::Order;
use super::{
    DEFAULT_INSPECTION, init_stub, label, mounts, naming, network, no_docker, selinux, settings,
    standby, storage_driver, words,
};
use crate::Container;
use crate::group::Stat;
use crate::withheld::log_to_stderr;
use crate::{cgroup, health, mark};

/// What Docker does where an image says that it is to be tested, and not how often.
const CHECK_EVERY: Duration = Duration::from_secs(30);
const RETRIES: u32 = 3;

/// What is to be known to start a container.
#[cfg_attr(test, derive(Default))]
pub(super) struct Created {
    pub(super) id: String,
    /// The id of its image.
    pub(super) image: String,
    port: u16,
    /// The signal that asks it to end, as its service says, or else its image.
    pub(super) stop_signal: Option<String>,
    /// How it is to be tested, as its service says, or else its image.
    pub(super) check: Option<HealthCheck>,
    /// Its working folder, if that comes with the volume of one that stands by.
    pub(super) working: String,
    /// The socket that it mounts in place of Docker's.
    socket: Option<tokio::net::UnixListener>,
    /// What its init stub waits for, if it is a sandbox.
    ready_file: Option<std::fs::File>,
}

impl Created {
    /// Makes a sandbox's init stub wait again in the next start.
    pub(super) fn reset_ready_file(&self) {
        if let Some(file) = &self.ready_file {
            file.set_len(0).ok();
        }
    }

    /// Each start gets its own handles of the socket and the ready file.
    fn handles(&self) -> io::Result<(Option<tokio::net::UnixListener>, Option<std::fs::File>)> {
        let socket = self.socket.as_ref().map(|socket| {
            tokio::net::UnixListener::from_std(socket.as_fd().try_clone_to_owned()?.into())
        });
        let ready_file = self.ready_file.as_ref().map(std::fs::File::try_clone);
        Ok((socket.transpose()?, ready_file.transpose()?))
    }
}

/// A running container.
pub(super) struct Running {
    pub(super) pid: u32,
    pub(super) address: SocketAddr,
    pub(super) attachment: Option<Attachment>,
}

/// Makes the container; nothing of it runs yet.
pub(super) async fn create(client: &Client, order: &Order) -> Result<Created, String> {
    let container = &order.container;
    // Requests may be held meanwhile: nothing waits for what it does not need.
    let info = async { client.info().await.map_err(|error| no_docker(&order.socket, &error)) };
    let (info, image) = tokio::try_join!(info, image(client, &container.spec.image))?;
    let driver = info.driver.as_deref().map_or(Ok(()), storage_driver::check);
    driver.map_err(|error| format!("{error}: {}", storage_driver::Unsupported::FIX))?;
    let slices = info.cgroup_driver == Some(SystemInfoCgroupDriverEnum::SYSTEMD);
    let has_selinux = selinux::is_enabled(&info);
    if has_selinux && order.gate.is_some() && !mounts::of_volume(container).is_empty() {
        return Err("with SELinux, Docker must mount the volume in order to label it".to_owned());
    }
    let is_sandboxed = attachment::is_sandboxed(&container.spec, &info);
    if is_sandboxed && order.gate.is_some() {
        return Err("a volume cannot be mounted into a running sandbox".to_owned());
    }
    let config = image.config.unwrap_or_default();
    let port = port(&container.spec, &config);
    let mut body = settings::merge(body(order, port, &config, slices), &container.spec.options)?;
    if order.is_attached {
        (body.open_stdin, body.stdin_once) = (Some(true), Some(true));
        let none = HostConfigLogConfig { typ: Some("none".to_owned()), config: None };
        body.host_config.get_or_insert_default().log_config = Some(none);
    }
    super::shared::prepare(client, order, body.host_config.get_or_insert_default()).await?;
    network::set_mode(&mut body, &container.spec);
    network::join(client, order, &mut body).await?;
    let stop_signal = body.stop_signal.clone().or_else(|| config.stop_signal.clone());
    let volumes = config.volumes.clone().unwrap_or_default();
    let mut working = String::new();
    match &order.gate {
        Some(gate) => working = standby::describe(&mut body, order, gate, &config)?,
        None => {
            let user = container.spec.user.as_ref().or(config.user.as_ref());
            let binds =
                mounts::prepare(client, order, &volumes, user.map_or("", String::as_str)).await?;
            let all = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
            all.extend(binds.iter().map(|it| bind(&it.source, &it.target, it.read_only)));
        }
    }
    let mut socket = None;
    let mut ready_file = None;
    if let Some((reservation, stub)) = &order.network {
        socket = attachment::replace_socket(&mut body, &container.spec, reservation)
            .map_err(|error| format!("cannot create its Docker socket: {error}"))?;
        if is_sandboxed {
            let file = attachment::mount_ready_file(&mut body, reservation);
            ready_file =
                Some(file.map_err(|error| format!("cannot prepare its init stub: {error}"))?);
            init_stub::insert(&mut body, &config, stub, init_stub::AWAIT_FILE)?;
        } else if order.gate.is_none() {
            init_stub::insert(&mut body, &config, stub, init_stub::AWAIT_NETWORK)?;
        }
    }
    if has_selinux {
        selinux::label_mounts(body.host_config.get_or_insert_default());
    }
    // After the labelling, which would let Docker create a missing source.
    mount_start_directory(&mut body, order, &working)
        .map_err(|error| format!("cannot create its files in /run: {error}"))?;
    let made = Box::pin(naming::create(client, order, body, &config)).await;
    let id =
        made.map_err(|error| log_to_stderr("Docker cannot create the container", words(&error)))?;
    let check = health::merged(&container.spec, config.healthcheck.map(of_image));
    let image = image.id.unwrap_or_default();
    Ok(Created { id, image, port, stop_signal, check, working, socket, ready_file })
}

fn mount_start_directory(
    body: &mut ContainerCreateBody,
    order: &Order,
    working: &str,
) -> io::Result<()> {
    let Some(directory) = &order.directory else { return Ok(()) };
    let mut binds = vec![directory.permit()?];
    if order.gate.is_some() {
        binds.extend(directory.placeholders(&order.container, &order.bundles, working)?);
    }
    let all = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
    all.extend(binds.iter().map(|own| bind(&own.source, &own.target, own.read_only)));
    Ok(())
}

/// The check that an image has. Docker's defaults stand where it gives nothing.
fn of_image(check: HealthConfig) -> HealthCheck {
    let span = |nanos: Option<i64>| {
        let nanos = nanos.and_then(|nanos| u64::try_from(nanos).ok()).filter(|nanos| *nanos > 0);
        nanos.map(Duration::from_nanos)
    };
    let retries = check.retries.and_then(|retries| u32::try_from(retries).ok());
    HealthCheck {
        test: check.test.unwrap_or_default(),
        interval: span(check.interval).unwrap_or(CHECK_EVERY),
        timeout: span(check.timeout).unwrap_or(CHECK_EVERY),
        retries: retries.filter(|retries| *retries > 0).unwrap_or(RETRIES),
        start_period: span(check.start_period).unwrap_or_default(),
    }
}

async fn image(client: &Client, name: &str) -> Result<ImageInspect, String> {
    client.inspect_image(name, DEFAULT_INSPECTION).await.map_err(|error| match error {
        Error::DockerResponseServerError { status_code: 404, .. } => {
            format!("this node has no image '{name}': load or pull it here")
        }
        error => format!("cannot inspect image '{name}': {}", words(&error)),
    })
}

/// The main port: the service's, or else the lowest TCP port that the image exposes. 0 if it listens nowhere.
fn port(spec: &ContainerSpec, image: &ImageConfig) -> u16 {
    let tcp = |port: &String| port.strip_suffix("/tcp").unwrap_or(port).parse::<u16>().ok();
    let lowest = || image.exposed_ports.iter().flatten().filter_map(tcp).min();
    spec.port.or_else(lowest).unwrap_or_default()
}

/// `HOST`, `PORT` and the variables of links, except those that the image sets.
fn default_variables(
    spec: &ContainerSpec,
    port: u16,
    image: &ImageConfig,
) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    if spec.options.behaviour().plain {
        return variables;
    }
    if port != 0 {
        variables.insert("HOST".to_owned(), "0.0.0.0".to_owned());
        variables.insert("PORT".to_owned(), port.to_string());
    }
    for (name, value) in spec.links.iter().flat_map(|(alias, link)| link_variables(alias, *link)) {
        variables.entry(name).or_insert(value);
    }
    for (name, _) in image.env.iter().flatten().filter_map(|entry| entry.split_once('=')) {
        variables.remove(name);
    }
    variables
}

/// The entries of `/etc/hosts` for links and peers. Docker resolves a container's own host name to the
/// container, so a service that binds to that name or connects to it while it starts is not proxied.
fn extra_hosts(spec: &ContainerSpec, own: ServiceId, default_hostname: &str) -> Vec<String> {
    let hostname = spec.options.config.get("Hostname").and_then(|name| name.as_str());
    let hostname = hostname.unwrap_or(default_hostname);
    let mut hosts = spec.options.peers.clone();
    hosts.retain(|name, service| *service != own || name != hostname);
    hosts.extend(spec.links.iter().map(|(alias, link)| (alias.clone(), link.service)));
    hosts.iter().map(|(name, service)| format!("{name}:{}", Link::address_of(*service))).collect()
}

fn body(order: &Order, port: u16, image: &ImageConfig, slices: bool) -> ContainerCreateBody {
    let (launch, Container { spec, volume_path }) = (&order.launch, &order.container);
    let mut variables = default_variables(spec, port, image);
    variables.extend(launch.environment.clone());
    for (name, value) in [
        (mark::VOLUME, volume_path.clone()),
        (mark::SERVICE, launch.service.to_string()),
        (mark::EPOCH, launch.epoch.to_string()),
    ] {
        variables.insert(name.to_owned(), value);
    }
    if volume_path.is_empty() {
        variables.remove(mark::VOLUME);
    }
    let command = Some(launch.command.clone()).filter(|command| !command.is_empty());
    ContainerCreateBody {
        image: Some(spec.image.clone()),
        hostname: Some(launch.name.to_string()),
        cmd: command,
        entrypoint: spec.entrypoint.clone(),
        env: Some(variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()),
        user: spec.user.clone(),
        working_dir: spec.working_dir.clone(),
        stop_timeout: launch.stop_grace.as_millis().div_ceil(1000).try_into().ok(),
        labels: Some(labels(order)),
        // The engine runs the test itself: Docker would wait a whole interval before the first.
        healthcheck: Some(HealthConfig {
            test: Some(vec!["NONE".to_owned()]),
            ..HealthConfig::default()
        }),
        host_config: Some(host_config(order, slices)),
        ..ContainerCreateBody::default()
    }
}

/// A link as Docker's own links were told to containers.
fn link_variables(alias: &str, link: Link) -> [(String, String); 5] {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    let name: String = alias.chars().map(plain).collect();
    let (address, port) = (Link::address_of(link.service), link.port);
    let whole = format!("tcp://{address}:{port}");
    [
        (format!("{name}_PORT"), whole.clone()),
        (format!("{name}_PORT_{port}_TCP"), whole),
        (format!("{name}_PORT_{port}_TCP_ADDR"), address.to_string()),
        (format!("{name}_PORT_{port}_TCP_PORT"), port.to_string()),
        (format!("{name}_PORT_{port}_TCP_PROTO"), "tcp".to_owned()),
    ]
}

pub(super) fn labels(order: &Order) -> HashMap<String, String> {
    let launch = &order.launch;
    let service = launch.one_of.map_or(launch.service, |many| many.service);
    let ours = [
        (label::GUARD, order.guard.clone()),
        (label::START, order.start.clone()),
        (label::SERVICE, service.to_string()),
        (label::NAME, launch.name.to_string()),
        (label::VOLUME, launch.volume.to_string()),
        (label::EPOCH, launch.epoch.to_string()),
    ];
    let ours = ours.into_iter().map(|(name, value)| (name.to_owned(), value));
    order.labels.clone().into_iter().chain(ours).collect()
}

fn host_config(order: &Order, slices: bool) -> HostConfig {
    let spec = &order.container.spec;
    // systemd finds the same folder by the slice's name alone.
    let slice = order.cgroup.rsplit('/').next().unwrap_or_default();
    let parent = if slices { slice } else { &order.cgroup };
    let own = order.launch.one_of.map_or(order.launch.service, |many| many.service);
    let hosts = extra_hosts(spec, own, order.launch.name.as_str());
    HostConfig {
        cgroup_parent: Some(parent.to_owned()),
        // It runs only where and when its lease says so.
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            maximum_retry_count: None,
        }),
        mounts: Some(files(order)),
        extra_hosts: Some(hosts).filter(|hosts| !hosts.is_empty() && order.network.is_none()),
        memory: spec.memory.and_then(|most| i64::try_from(most).ok()),
        nano_cpus: spec.cpus.map(|thousandths| i64::from(thousandths) * 1_000_000),
        ..HostConfig::default()
    }
}

pub(super) fn bind(source: &Path, target: &str, read_only: bool) -> Mount {
    Mount {
        target: Some(target.to_owned()),
        source: Some(source.display().to_string()),
        typ: Some(MountType::BIND),
        read_only: Some(read_only),
        ..Mount::default()
    }
}

/// Its deployed files and its secrets.
fn files(order: &Order) -> Vec<Mount> {
    let bundles = mounts::of_bundles(order).map(|it| bind(&it.source, &it.target, it.read_only));
    let secrets = order.secrets.iter().map(|(source, target)| bind(source, target, true));
    bundles.chain(secrets).collect()
}

/// Its exit code, if it was started and has exited.
pub(super) async fn exit_code(client: &Client, created: &Created) -> Option<u8> {
    let found =
        client.inspect_container(&created.id, None::<InspectContainerOptions>).await.ok()?;
    let state = found.state?;
    let was_started = state.started_at.is_some_and(|at| !at.starts_with("0001"));
    if !was_started || state.error.is_some_and(|error| !error.is_empty()) {
        return None;
    }
    super::shim::wait(client, &created.id, super::shim::CODE_LIMIT).await
}

/// Starts it, and answers once its first process runs where it is guarded.
pub(super) async fn start(
    client: &Client,
    order: &Order,
    created: &Created,
) -> Result<Running, String> {
    let image = &order.container.spec.image;
    client.start_container(&created.id, None).await.map_err(|error| {
        log_to_stderr(&format!("Docker cannot start image '{image}'"), words(&error))
    })?;
    running(client, order, created).await
}

/// Checks that a container which has just started is guarded, and connects it.
pub(super) async fn running(
    client: &Client,
    order: &Order,
    created: &Created,
) -> Result<Running, String> {
    let image = &order.container.spec.image;
    let inspected = client.inspect_container(&created.id, None::<InspectContainerOptions>).await;
    let found = inspected.map_err(|error| no_docker(&order.socket, &error))?;
    let state = found.state.as_ref();
    let pid = state.and_then(|state| u32::try_from(state.pid?).ok()).filter(|pid| *pid > 1);
    let Some(pid) = pid.filter(|pid| Stat::read(*pid).is_some()) else {
        let code = state.and_then(|state| state.exit_code).unwrap_or_default();
        return Err(format!("its main process exited immediately with code {code}: see its log"));
    };
    if !cgroup::is_below(pid, &order.cgroup) {
        return Err(format!(
            "Docker placed the container outside control group {}, so it cannot be fenced: \
             dockerd and the agent must run as root in the same control group namespace",
            order.cgroup
        ));
    }
    if let Some((reservation, _)) = &order.network {
        // A standby's program may come with its volume, and a sandbox hides its files.
        let config =
            found.config.as_ref().filter(|_| order.gate.is_none() && created.ready_file.is_none());
        if let Some(program) = config.and_then(|it| init_stub::missing_program(pid, it)) {
            return Err(log_to_stderr(
                &format!("cannot start image '{image}'"),
                format!("exec: {program:?}: executable file not found"),
            ));
        }
        let (socket, ready_file) = created.handles().map_err(|error| error.to_string())?;
        let attachment = Attachment::new(
            reservation,
            &order.container.spec,
            &found,
            (pid, created.port),
            socket,
            ready_file,
        );
        let attachment = attachment
            .await
            .map_err(|error| format!("cannot set up the container's network: {error}"))?;
        let address = (attachment.joined.interface.bridge_address, created.port).into();
        return Ok(Running { pid, address, attachment: Some(attachment) });
    }
    let own = order.launch.one_of.map_or(order.launch.service, |many| many.service);
    let address = network::complete(&found, &order.container.spec, (own, created.port))?;
    Ok(Running { pid, address: SocketAddr::new(address, created.port), attachment: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(exposed: &[&str], env: &[&str]) -> ImageConfig {
        let owned = |texts: &[&str]| Some(texts.iter().map(|text| (*text).to_owned()).collect());
        ImageConfig { exposed_ports: owned(exposed), env: owned(env), ..ImageConfig::default() }
    }

    #[test]
    fn the_main_port_is_the_services_or_the_images_lowest() {
        let (mut spec, mysql) = (ContainerSpec::default(), ["33060/tcp", "53/udp", "3306/tcp"]);
        assert_eq!(port(&spec, &image(&mysql, &[])), 3306);
        assert_eq!(port(&spec, &image(&["53/udp"], &[])), 0);
        spec.port = Some(33060);
        assert_eq!(port(&spec, &image(&mysql, &[])), 33060);
    }

    #[test]
    fn the_images_variables_win_over_the_defaults() {
        let mut spec = ContainerSpec::default();
        assert!(default_variables(&spec, 0, &image(&[], &[])).is_empty());
        let link = Link { service: ServiceId::from_bytes([0; 16]), port: 5432 };
        spec.links.insert("db".to_owned(), link);
        let variables = default_variables(&spec, 80, &image(&[], &["PORT=3000", "DB_PORT=5432"]));
        assert!(!variables.contains_key("PORT") && !variables.contains_key("DB_PORT"));
        assert_eq!(variables["HOST"], "0.0.0.0");
        assert_eq!(variables["DB_PORT_5432_TCP_PORT"], "5432");
        spec.options.change_behaviour(|behaviour| behaviour.plain = true);
        assert!(default_variables(&spec, 80, &image(&[], &[])).is_empty());
    }

    #[test]
    fn peers_are_hosts_except_the_containers_own_host_name() {
        let (own, db) = (ServiceId::from_bytes([1; 16]), ServiceId::from_bytes([0; 16]));
        let mut spec = ContainerSpec::default();
        spec.options.peers = [("web".to_owned(), own), ("db".to_owned(), db)].into();
        assert_eq!(extra_hosts(&spec, own, "web"), ["db:198.18.0.1"]);
        spec.options.config.insert("Hostname".to_owned(), "front".into());
        assert_eq!(extra_hosts(&spec, own, "web"), ["db:198.18.0.1", "web:198.19.1.2"]);
    }

    #[test]
    fn a_link_is_told_as_docker_did() {
        let link = Link { service: ServiceId::from_bytes([0; 16]), port: 5432 };
        let told = link_variables("my-db", link).map(|(name, value)| format!("{name}={value}"));
        assert_eq!(
            told,
            [
                "MY_DB_PORT=tcp://198.18.0.1:5432",
                "MY_DB_PORT_5432_TCP=tcp://198.18.0.1:5432",
                "MY_DB_PORT_5432_TCP_ADDR=198.18.0.1",
                "MY_DB_PORT_5432_TCP_PORT=5432",
                "MY_DB_PORT_5432_TCP_PROTO=tcp",
            ]
        );
    }
}
