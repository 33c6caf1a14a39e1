//! Network modes, and the names, isolation and routes of a container that stays on Docker's bridge because it
//! has no [attachment](super::attachment).

use std::collections::HashMap;
use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ContainerInspectResponse, EndpointSettings};
use bollard::query_parameters::{InspectContainerOptions, ListContainersOptions};
use flocker_base::{ServiceId, StoreId};
use flocker_model::{ContainerSpec, Link, NetworkMode};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::shim::Order;
use super::{connect, label, words};
use crate::netlink::{self, ACK, CREATE_OR_REPLACE, NESTED, Socket, attribute};

/// Stands for the address of a container that listens nowhere and is not on the bridge.
const NO_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);
pub(super) const NO_BRIDGE: &str = "the container has no IP address: dockerd must have a bridge network, and not run with --bridge=none";
/// Ends the lines of a hosts file that were written here.
const MARK: &str = "# flocker";
/// A container can write to its hosts file. A larger one is left alone.
const MAX_HOSTS_BYTES: u64 = 1 << 20;

// From rtnetlink(7).
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const AF_INET: u8 = 2;
const AF_BRIDGE: u8 = 7;
const IFLA_IFNAME: u16 = 3;
const IFLA_LINK: u16 = 5;
const IFLA_PROTINFO: u16 = 12;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const RTA_DST: u16 = 1;
const RTA_GATEWAY: u16 = 5;
/// The size of `struct ifinfomsg`.
const LINK_HEADER_BYTES: usize = 16;

/// Sets the network mode in the request that creates a container.
pub(super) fn set_mode(body: &mut ContainerCreateBody, spec: &ContainerSpec) {
    let mode = match spec.options.network_mode {
        Some(NetworkMode::Host) => "host",
        Some(NetworkMode::None) => "none",
        Some(NetworkMode::Internal | NetworkMode::Service) | None => return,
    };
    if mode == "host" && !spec.options.config.contains_key("Hostname") {
        body.hostname = None;
    }
    body.host_config.get_or_insert_default().network_mode = Some(mode.to_owned());
}

/// Has a container use the network stack of another service's running container, if it is to.
pub(super) async fn join(
    client: &Client,
    order: &Order,
    body: &mut ContainerCreateBody,
) -> Result<(), String> {
    let options = &order.container.spec.options;
    let Some(name) = &options.network_of else { return Ok(()) };
    let absent = || format!("{name}, whose network it uses, is not running");
    let labels = [
        (label::GUARD, order.guard.clone()),
        (label::SERVICE, options.network_of_id.ok_or_else(absent)?.to_string()),
    ];
    let filters = Some(HashMap::from([(
        "label".to_owned(),
        labels.map(|(key, value)| format!("{key}={value}")).into(),
    )]));
    let running =
        client.list_containers(Some(ListContainersOptions { filters, ..Default::default() })).await;
    // The newest comes first.
    let id = running
        .map_err(|error| words(&error))?
        .into_iter()
        .find_map(|it| it.id)
        .ok_or_else(absent)?;
    let host = body.host_config.get_or_insert_default();
    (host.network_mode, body.hostname) = (Some(format!("container:{id}")), None);
    Ok(())
}

/// Completes the network of a container that has just started, and returns its address.
pub(super) fn complete(
    found: &ContainerInspectResponse,
    spec: &ContainerSpec,
    (own, port): (ServiceId, u16),
) -> Result<IpAddr, String> {
    match spec.options.network_mode {
        Some(NetworkMode::Host) if port != 0 => return Ok(Ipv4Addr::LOCALHOST.into()),
        Some(NetworkMode::Host | NetworkMode::None | NetworkMode::Service) => {
            return Ok(NO_ADDRESS.into());
        }
        Some(NetworkMode::Internal) => {
            unless_exited(remove_default_route(found)).map_err(|error| {
                format!("cannot restrict the container to its internal networks: {error}")
            })?;
        }
        None => {}
    }
    let address = address(found).ok_or(NO_BRIDGE)?;
    if !spec.options.peers.is_empty() || spec.is_sandboxed() {
        // On failure it runs with the names that it was created with.
        drop(configure(found, spec, own));
    }
    Ok(address)
}

/// Gives the running containers of a service on this node the names in `spec`, and isolates them.
///
/// # Errors
/// If Docker does not answer, or a container's network cannot be changed.
pub async fn update(
    socket: &Path,
    node: StoreId,
    service: ServiceId,
    spec: &ContainerSpec,
) -> Result<(), String> {
    let client = connect(socket).await?;
    let labels = vec![format!("{}={node}", label::STORE), format!("{}={service}", label::SERVICE)];
    let filters = Some(HashMap::from([("label".to_owned(), labels)]));
    let options = ListContainersOptions { filters, ..Default::default() };
    let running = client.list_containers(Some(options)).await.map_err(|error| words(&error))?;
    for id in running.into_iter().filter_map(|container| container.id) {
        match client.inspect_container(&id, None::<InspectContainerOptions>).await {
            Ok(found) => configure(&found, spec, service)?,
            Err(Error::DockerResponseServerError { status_code: 404, .. }) => {}
            Err(error) => return Err(words(&error)),
        }
    }
    Ok(())
}

fn configure(
    found: &ContainerInspectResponse,
    spec: &ContainerSpec,
    own: ServiceId,
) -> Result<(), String> {
    let Some(address) = address(found) else { return Ok(()) };
    let named = unless_exited(rewrite(found, found.hosts_path.as_ref(), |old| {
        hosts(old, spec, (own, address))
    }));
    unless_exited(isolate(found))
        .map_err(|error| format!("cannot isolate the container on Docker's bridge: {error}"))?;
    named.map_err(|error| format!("cannot update the container's /etc/hosts: {error}"))
}

fn unless_exited(outcome: io::Result<()>) -> io::Result<()> {
    outcome
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

pub(super) fn endpoints(
    found: &ContainerInspectResponse,
) -> impl Iterator<Item = &EndpointSettings> {
    found.network_settings.iter().flat_map(|it| &it.networks).flat_map(HashMap::values)
}

fn address(found: &ContainerInspectResponse) -> Option<IpAddr> {
    endpoints(found).find_map(|network| network.ip_address.as_ref()?.parse().ok())
}

/// Rewrites a file that Docker generated, in place, because the container has it as a bind mount.
pub(super) fn rewrite(
    found: &ContainerInspectResponse,
    path: Option<&String>,
    change: impl FnOnce(&str) -> String,
) -> io::Result<()> {
    // Any other path is a file that the user mounted there.
    let id = found.id.as_deref().unwrap_or_default();
    let Some(path) = path.filter(|it| Path::new(it).parent().is_some_and(|it| it.ends_with(id)))
    else {
        return Ok(());
    };
    let (file, mut old) = (OpenOptions::new().read(true).write(true).open(path)?, String::new());
    if (&file).take(MAX_HOSTS_BYTES).read_to_string(&mut old)? as u64 == MAX_HOSTS_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let new = change(&old);
    if new != old {
        // Padded, so that no reader sees the end of the old text behind the new one.
        let padding = "\n".repeat(old.len().saturating_sub(new.len()));
        file.write_all_at(format!("{new}{padding}").as_bytes(), 0)?;
        file.set_len(new.len() as u64)?;
    }
    Ok(())
}

/// A hosts file with the names of peers and links replaced. The container's own names lead to its own
/// address. A name on any other line, such as one of `extra_hosts`, keeps its address.
fn hosts(old: &str, spec: &ContainerSpec, (own, address): (ServiceId, IpAddr)) -> String {
    let is_ours = |line: &&str| {
        let first = line.split_whitespace().next().and_then(|it| it.parse::<Ipv4Addr>().ok());
        let prefix = |address: Ipv4Addr| address.to_bits() >> (32 - Link::BITS);
        line.ends_with(MARK) || first.is_some_and(|it| prefix(it) == prefix(Link::NETWORK))
    };
    let kept: Vec<&str> = old.lines().filter(|line| !is_ours(line)).collect();
    let taken: Vec<&str> = kept.iter().flat_map(|line| line.split_whitespace().skip(1)).collect();
    let mut names = spec.options.peers.clone();
    names.extend(spec.links.iter().map(|(alias, link)| (alias.clone(), link.service)));
    let mut text: String = kept.iter().flat_map(|line| [*line, "\n"]).collect();
    for (name, service) in names.iter().filter(|(name, _)| !taken.contains(&name.as_str())) {
        let address = if *service == own { address } else { Link::address_of(*service).into() };
        let _ = writeln!(text, "{address}\t{name}\t{MARK}");
    }
    text
}

/// A routing socket in the container's network namespace.
fn socket_inside(found: &ContainerInspectResponse) -> io::Result<Socket> {
    let pid = found.state.as_ref().and_then(|state| state.pid).unwrap_or_default();
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    let open = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        Socket::route()
    };
    let opened = std::thread::scope(|scope| scope.spawn(open).join());
    opened.unwrap_or_else(|_panic| Err(io::Error::other("a thread panicked")))
}

/// Marks the container's bridge port as isolated: the bridge forwards nothing between two such ports.
/// Unlike a firewall rule, this needs no `br_netfilter` and ends with the container.
fn isolate(found: &ContainerInspectResponse) -> io::Result<()> {
    let request = [vec![0; LINK_HEADER_BYTES], attribute(IFLA_IFNAME, b"eth0\0")].concat();
    let reply = socket_inside(found)?.request(RTM_GETLINK, 0, &request)?;
    let peer = reply.get(LINK_HEADER_BYTES..).and_then(|it| netlink::find(it, &[IFLA_LINK]));
    let peer =
        peer.ok_or_else(|| io::Error::other("the container's interface is not a veth device"))?;
    let isolated = attribute(IFLA_PROTINFO | NESTED, &attribute(IFLA_BRPORT_ISOLATED, &[1]));
    let request = [&[AF_BRIDGE, 0, 0, 0][..], peer, &[0; 8], &isolated].concat();
    Socket::route()?.request(RTM_SETLINK, ACK, &request).map(drop)
}

/// Replaces the container's default route with one to the addresses of services.
fn remove_default_route(found: &ContainerInspectResponse) -> io::Result<()> {
    let mut socket = socket_inside(found)?;
    let gateway = endpoints(found).find_map(|it| it.gateway.as_ref()?.parse::<Ipv4Addr>().ok());
    let gateway = gateway.ok_or_else(|| io::Error::other("the container has no gateway"))?;
    // `struct rtmsg`: a unicast route of the main table, with the protocol `boot` and the scope `universe`.
    let route = |bits: u8| {
        let header = [AF_INET, bits, 0, 0, 254, 3, 0, 1, 0, 0, 0, 0];
        [&header[..], &attribute(RTA_GATEWAY, &gateway.octets())].concat()
    };
    let services = [route(Link::BITS), attribute(RTA_DST, &Link::NETWORK.octets())].concat();
    socket.request(RTM_NEWROUTE, ACK | CREATE_OR_REPLACE, &services)?;
    socket.request(RTM_DELROUTE, ACK, &route(0)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_services_are_replaced_and_other_lines_stay() {
        let (own, db) = (ServiceId::from_bytes([1; 16]), ServiceId::from_bytes([0; 16]));
        let address = IpAddr::from([172, 17, 0, 2]);
        let mut spec = ContainerSpec::default();
        let names = [("web", own), ("front", own), ("db", db), ("pinned", db)];
        spec.options.peers = names.map(|(name, id)| (name.to_owned(), id)).into();
        let kept = "127.0.0.1\tlocalhost\n10.0.0.9\tpinned\n172.17.0.2\tweb\n";
        let first = hosts(&format!("198.19.0.7\tgone\n{kept}"), &spec, (own, address));
        let added = "198.18.0.1\tdb\t# flocker\n172.17.0.2\tfront\t# flocker\n";
        assert_eq!(first, format!("{kept}{added}"));
        assert_eq!(hosts(&first, &spec, (own, address)), first);
        assert_eq!(hosts(&first, &ContainerSpec::default(), (own, address)), kept);
    }
}
