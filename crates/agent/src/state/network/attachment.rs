//! What the engine and the proxy ask of the network: attaching a container to the router, and a
//! socket that reaches it.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use flocker_base::sync::locked;
use flocker_engine::docker::attachment::{ContainerNetwork, Joined, Reservation};
use flocker_engine::{Launch, OneOf, ProcessGroup};
use flocker_gossip::model::NetworkMode;
use flocker_network::Endpoint;
use flocker_proxy::{BackendNetwork, Diverting};
use flocker_records::isolation;
use flocker_records::view::networks_of;
use tokio::net::TcpStream;

use super::{Container, DIRECTORY_FILE, NetworkState, Stage, splice};
use crate::state::runs::one_off::{belongs_to, is_one_off};

#[async_trait]
impl ContainerNetwork for NetworkState {
    fn reserve(&self, launch: &Launch, shim: ProcessGroup) -> Result<Reservation, String> {
        self.prune();
        let (router, view) = (self.open_router()?, self.map.view());
        let (mut local, range) = (self.local(), self.range());
        let one_off =
            is_one_off(launch.service).then_some(OneOf { service: launch.service, definition: 0 });
        let (service, definition, address) = match launch.one_of.or(one_off) {
            Some(it) => (
                it.service,
                it.definition,
                self.free_address(&local, &view, it.service).ok_or("no address is free")?,
            ),
            None => (launch.service, 0, range.service_address(launch.service)),
        };
        let mut endpoint = Endpoint::new(service, self.me, address);
        (endpoint.epoch, endpoint.definition) = (launch.epoch, definition);
        local.containers.push(Container {
            instance: launch.service,
            shim: shim.leader,
            start_ticks: shim.start_ticks,
            endpoint,
            is_internal: launch
                .container
                .iter()
                .any(|it| it.spec.options.network_mode == Some(NetworkMode::Internal)),
            is_isolated: launch
                .container
                .iter()
                .any(|container| container.spec.options.label(isolation::LABEL).is_some()),
            joined: None,
            stage: Stage::Created,
            settles: None,
        });
        self.wake();
        let (directory, socket) =
            (self.files.join(DIRECTORY_FILE), self.socket_path(shim.leader, shim.start_ticks));
        Ok(Reservation { range, address, router: router.namespace.path(), directory, socket })
    }

    fn shares_docker_network(&self, launch: &Launch) -> bool {
        let own = launch.one_of.map_or(launch.service, |instance| instance.service);
        let (view, survey) = (self.map.view(), locked(&self.survey));
        !survey.networks.is_empty()
            && networks_of(&view).memberships().any(|(id, project, network)| {
                (id == own || belongs_to(own, id)) && survey.is_shared(network, project.as_str())
            })
    }

    async fn attach(&self, shim: u32, joined: Joined) -> Result<(), String> {
        {
            let containers = &mut self.local().containers;
            let index =
                containers.iter().position(|it| it.shim == shim).ok_or("its shim has exited")?;
            // An exited container may still be listed with the same bridge address.
            containers[..=index].rotate_right(1);
            let Container { endpoint, joined: slot, .. } = &mut containers[0];
            (endpoint.hostname, endpoint.ports) = (joined.hostname.clone(), joined.ports.clone());
            *slot = Some(joined);
        }
        self.wake();
        let mut installed = self.installed.subscribe();
        let attempt = installed.wait_for(|(shims, _)| shims.contains(&shim)).await;
        attempt.map_err(|error| error.to_string())?.1.clone().map_or(Ok(()), Err)
    }

    async fn detach(&self, shim: u32) {
        let joined =
            self.local().containers.iter_mut().find(|own| own.shim == shim).and_then(|own| {
                (own.stage, own.settles) = (Stage::Created, None);
                own.joined.take()
            });
        self.release(joined);
        self.wake();
        // Otherwise the next `attach` would take the old rules for its own.
        let mut installed = self.installed.subscribe();
        drop(installed.wait_for(|(shims, _)| !shims.contains(&shim)).await);
    }

    fn activate(&self, shim: u32) -> Result<(), String> {
        let containers = &mut self.local().containers;
        let Some(own) = containers.iter_mut().find(|it| it.shim == shim) else { return Ok(()) };
        if let Some((router, joined)) = self.router.borrow().as_ref().zip(own.joined.as_ref()) {
            router.activate(&joined.interface).map_err(|error| error.to_string())?;
        }
        own.stage = Stage::Active;
        let address = own.endpoint.address;
        let earlier =
            containers.iter_mut().filter(|it| it.shim != shim && it.endpoint.address == address);
        earlier.for_each(|it| it.stage = Stage::Replaced);
        self.wake();
        Ok(())
    }
}

impl BackendNetwork for NetworkState {
    fn socket(
        &self,
        instance: IpAddr,
        client: Option<Ipv4Addr>,
        is_stream: bool,
    ) -> Option<io::Result<(OwnedFd, IpAddr)>> {
        let interface = {
            let local = self.local();
            let mut all = local.containers.iter().filter_map(|it| it.joined.as_ref());
            all.find(|it| it.interface.bridge_address == instance)?.interface.clone()
        };
        let router = self.router.borrow().clone().ok_or_else(|| io::ErrorKind::NetworkDown.into());
        Some(
            router
                .and_then(|it| it.socket(&interface, client, is_stream))
                .map(|(socket, to)| (socket, to.into())),
        )
    }

    fn forwards_udp_clients(&self) -> bool {
        !self.has_old_nodes.load(Ordering::Relaxed)
    }

    /// A sandbox has a TCP stack of its own, behind an adapter that tracks its connections. It stays in the proxy.
    fn divert(&self, sockets: [&TcpStream; 2]) -> Option<Diverting> {
        let [client, server] = sockets.map(|socket| {
            let address = socket.peer_addr().ok()?.ip();
            let local = self.local();
            let mut active = local.containers.iter().filter(|it| it.stage == Stage::Active);
            let joined = active.find(|it| it.endpoint.address == address)?.joined.as_ref()?;
            (!joined.is_sandboxed).then(|| joined.interface.clone())
        });
        Some(splice::divert(self.splicer.get()?, sockets, [&client?, &server?]))
    }
}
