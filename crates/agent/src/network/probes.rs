//! Finds out whether a port of a local container is open, and in which state the container is.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_network::State;
use flocker_network::admission::{MAX_WAIT, Probe};
use flocker_network::kernel::sockets;

use crate::context::{Context, trials};
use crate::state::network::{Container, Stage};

/// A server may open its other ports this long after the one that made it ready.
const PORT_GRACE: Duration = Duration::from_secs(3);

pub(super) fn state(cx: &Context, container: &mut Container) -> State {
    let (mut state, id, now) = (State::default(), container.instance, cx.now());
    if container.stage == Stage::Created {
        return state;
    }
    let (condition, is_stopping) = if container.is_stateless() {
        locked(&cx.services.stateless.state)
            .own
            .get(&id)
            .map(|it| (it.condition, it.ends))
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
    let is_awaited = locked(&cx.network.awaited_ports).contains(&(container.instance, at.port()));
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
