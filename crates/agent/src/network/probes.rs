//! Finds out whether a port of a local container is open, and in which state the container is.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_network::State;
use flocker_network::admission::{MAX_WAIT, Probe};
use flocker_network::kernel::sockets;
use flocker_plan::servers;
use flocker_tasks::spawn_blocking;

use crate::context::{Context, trials};
use crate::state::network::{Container, Stage};

/// A server may open its other ports this long after the one that made it ready.
const PORT_GRACE: Duration = Duration::from_secs(3);
/// The states of a socket in `/proc/PID/net/tcp` in which it has no peer.
const SYN_SENT: &str = "02";
const LISTEN: &str = "0A";

pub(super) fn state(cx: &Context, container: &mut Container) -> State {
    let (mut state, id, now) = (State::default(), container.instance, cx.now());
    if container.stage == Stage::Created {
        return state;
    }
    let (condition, is_stopping) = if container.is_stateless() {
        locked(&cx.services.stateless.state)
            .own
            .get(&id)
            .map(|it| (it.condition, it.is_withdrawn))
            .unwrap_or_default()
    } else {
        (
            cx.services.readiness.condition(id, container.endpoint.epoch),
            cx.services.readiness.is_withdrawn(id),
        )
    };
    let latest = now + if condition.is_routable { PORT_GRACE } else { MAX_WAIT };
    container.settles = Some(container.settles.map_or(latest, |it| it.min(latest)));
    state.is_primary = container.endpoint.state.is_primary;
    state.is_settled = container.settles <= Some(now);
    (state.is_routable, state.is_healthy, state.is_stopping) =
        (condition.is_routable, condition.is_healthy(), is_stopping);
    state
}

/// `None` if no container runs at that address. A port that the asker would route a client to counts as open only
/// once the service may have clients.
pub(super) fn local(cx: &Context, at: SocketAddrV4) -> Option<Probe> {
    let (mut probe, service, is_main_port) = inspect(cx, at)?;
    if probe.is_open {
        cx.network.note_client(at.into());
    }
    let is_direct =
        cx.network.directory.borrow().services.get(&service).is_some_and(|it| it.is_direct);
    let is_proxied =
        !is_direct && (probe.state.is_routable || (is_main_port && !probe.state.is_settled));
    if probe.is_open && !is_proxied && !trials::may_admit(cx, service) {
        probe.is_open = false;
        probe.state.is_settled = false;
    }
    Some(probe)
}

/// The probe, the container's id, and whether this is its main port.
fn inspect(cx: &Context, at: SocketAddrV4) -> Option<(Probe, ServiceId, bool)> {
    let containers = &mut cx.network.local().containers;
    let container = containers
        .iter_mut()
        .find(|it| it.stage == Stage::Active && it.endpoint.address == *at.ip())?;
    let id = container.instance;
    let is_main_port = container.endpoint.ports.first().is_none_or(|port| *port == at.port());
    if container.joined.as_ref()?.is_sandboxed {
        // Its sockets cannot be seen. Once it has started, it refuses a connection to a closed port itself.
        let state = state(cx, container);
        let is_open = (state.is_routable || state.is_settled) && !state.is_stopping;
        return Some((Probe { is_open, state }, id, is_main_port));
    }
    // In this order: a container is marked as stopping before its ports close.
    let is_open = sockets::is_listening(&container.namespace()?, at).ok()?;
    let may_restart =
        is_main_port && servers::is_default_port(at.port()) && cx.health.logs.is_first_start(id);
    let is_awaited = may_restart || locked(&cx.network.awaited_ports).contains(&(id, at.port()));
    let mut state = state(cx, container);
    state.is_settled &= !is_awaited;
    Some((Probe { is_open: is_open && !is_awaited, state }, id, is_main_port))
}

/// The open TCP ports of a local instance. `None` if its sockets cannot be seen.
pub(crate) fn listening_ports(cx: &Context, instance: ServiceId) -> Option<BTreeSet<u16>> {
    let namespace = {
        let containers = &cx.network.local().containers;
        let own =
            containers.iter().find(|it| it.stage == Stage::Active && it.instance == instance)?;
        own.namespace().filter(|_| own.joined.as_ref().is_some_and(|it| !it.is_sandboxed))?
    };
    sockets::listening_ports(&namespace).ok()
}

/// Whether a local instance is being stopped. That is so before its ports close.
pub(crate) fn is_stopping(cx: &Context, instance: ServiceId) -> bool {
    let containers = &mut cx.network.local().containers;
    let own = containers.iter_mut().find(|it| it.stage == Stage::Active && it.instance == instance);
    own.is_some_and(|own| state(cx, own).is_stopping)
}

/// Whether a local instance has a TCP connection that it has opened itself, or has just closed one. False if its
/// sockets cannot be seen.
pub(crate) async fn reaches_out(cx: &Context, instance: ServiceId) -> bool {
    let Some(pid) = pid_of(cx, instance) else { return false };
    let reading = spawn_blocking(move || {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/net/{name}"));
        let tables = ["tcp", "tcp6"].map(|name| read(name).unwrap_or_default());
        has_outgoing(&tables.concat())
    });
    reading.await.unwrap_or(false)
}

fn pid_of(cx: &Context, instance: ServiceId) -> Option<u32> {
    let containers = &cx.network.local().containers;
    let own = containers.iter().find(|it| it.stage == Stage::Active && it.instance == instance)?;
    Some(own.joined.as_ref()?.pid)
}

/// Whether the text of `/proc/PID/net/tcp` lists a connection to another address that no listener has accepted.
fn has_outgoing(table: &str) -> bool {
    let mut listening = BTreeSet::new();
    let mut connected = BTreeSet::new();
    for line in table.lines() {
        let fields: Vec<&str> = line.split_whitespace().take(4).collect();
        let [_, local, remote, state] = fields[..] else { continue };
        let Some((own, port)) = local.split_once(':') else { continue };
        let Some((peer, _)) = remote.split_once(':') else { continue };
        if state == LISTEN {
            listening.insert(port);
        } else if state != SYN_SENT && peer != own {
            connected.insert(port);
        }
    }
    !connected.is_subset(&listening)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connection_that_it_has_opened_to_another_address_is_outgoing() {
        let listener = "sl local_address rem_address st\n0: 00000000:0050 00000000:0000 0A\n";
        for (what, socket, expected) in [
            ("a probe", "1: 020012AC:0050 010012AC:C350 06", false),
            ("a health check", "1: 0100007F:C350 0100007F:0050 06", false),
            ("an attempt", "1: 020012AC:C350 030012AC:18EB 02", false),
            ("a queue", "1: 020012AC:C350 030012AC:18EB 01", true),
            ("a finished request", "1: 020012AC:C350 030012AC:18EB 06", true),
        ] {
            assert_eq!(has_outgoing(&format!("{listener}{socket}")), expected, "{what}");
        }
    }
}
