//! Asks the kernel about TCP sockets (sock_diag(7)), and aborts the router's. A container notices no question.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use super::Namespace;
use super::netlink::{ACK, Socket, find};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const FAMILIES: [u8; 2] = [2, 10];
const ESTABLISHED: u8 = 1;
const FIN_WAIT: [u8; 2] = [4, 5];
const LISTEN: u8 = 10;
const INET_DIAG_INFO: u16 = 2;
/// The size of `struct inet_diag_msg`, and the offsets in `struct tcp_info` of the milliseconds since the
/// last data was sent and received.
const MESSAGE_BYTES: usize = 72;
const LAST_DATA: [usize; 2] = [44, 52];
const QUIET_MILLIS: u32 = 200;
/// The size of `struct inet_diag_sockid`, and the offsets in `struct inet_diag_msg` of that, its interface, and the inode.
const ID_BYTES: usize = 48;
const ID: usize = 4;
const INTERFACE: usize = 40;
const INODE: usize = 68;
/// A splice may replace a socket between the listing and its abort, but not again and again.
const MAX_ABORT_ROUNDS: usize = 8;

/// `struct inet_diag_req_v2`, which asks for `tcp_info` too.
fn request(family: u8, local: SocketAddrV4) -> Vec<u8> {
    request_for(family, (1 << LISTEN) | (1 << ESTABLISHED), local)
}

fn request_for(family: u8, states: u32, local: SocketAddrV4) -> Vec<u8> {
    let states = states.to_ne_bytes();
    [
        &[family, 6, 2, 0][..],
        &states,
        &local.port().to_be_bytes(),
        &[0; 2],
        &local.ip().octets(),
        &[0; 32],
        &[0xff; 8],
    ]
    .concat()
}

/// Whether a connection to this address would find a listener.
///
/// # Errors
/// The kernel's.
pub fn is_listening(namespace: &Namespace, at: SocketAddrV4) -> io::Result<bool> {
    match namespace.enter(Socket::diagnostics)?.request(
        SOCK_DIAG_BY_FAMILY,
        0,
        &request(FAMILIES[0], at),
    ) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// The ports that listen on any other address than loopback.
///
/// # Errors
/// The kernel's, also if it lacks `tcp_diag`.
pub fn listening_ports(namespace: &Namespace) -> io::Result<BTreeSet<u16>> {
    let (mut socket, mut ports) = (namespace.enter(Socket::diagnostics)?, BTreeSet::new());
    for family in FAMILIES {
        let request = request_for(family, 1 << LISTEN, SocketAddrV4::new(0.into(), 0));
        let found = socket.dump(SOCK_DIAG_BY_FAMILY, &request)?;
        let addresses = found.iter().filter_map(|message| local_address(message));
        ports.extend(
            addresses.filter(|it| !it.ip().to_canonical().is_loopback()).map(|it| it.port()),
        );
    }
    Ok(ports)
}

/// The source in a `struct inet_diag_msg`.
fn local_address(message: &[u8]) -> Option<SocketAddr> {
    let (port, address) = (message.get(4..)?.first_chunk()?, message.get(8..)?);
    let address = if message[0] == FAMILIES[0] {
        IpAddr::from(*address.first_chunk::<4>()?)
    } else {
        IpAddr::from(*address.first_chunk::<16>()?)
    };
    Some(SocketAddr::new(address, u16::from_be_bytes(*port)))
}

/// Whether any accepted connection awaits a response, or is getting one. A request that has had no response for
/// `longest` is taken for a message that needs none.
///
/// # Errors
/// The kernel's, also if it lacks `tcp_diag`.
pub fn is_serving(namespace: &Namespace, longest: Duration) -> io::Result<bool> {
    let pending_millis = u32::try_from(longest.as_millis()).unwrap_or(u32::MAX);
    let (mut socket, mut all) = (namespace.enter(Socket::diagnostics)?, Vec::new());
    for family in FAMILIES {
        all.extend(
            socket.dump(SOCK_DIAG_BY_FAMILY, &request(family, SocketAddrV4::new(0.into(), 0)))?,
        );
    }
    all.retain(|message| message.len() >= MESSAGE_BYTES);
    let ports: Vec<_> = all.iter().filter(|it| it[1] == LISTEN).map(|it| &it[4..6]).collect();
    let is_busy = |message: &Vec<u8>| {
        let info = find(&message[MESSAGE_BYTES..], &[INET_DIAG_INFO])?;
        let [sent, received] =
            LAST_DATA.map(|at| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?)));
        Some(
            sent? < QUIET_MILLIS || received? < sent?.min(pending_millis) || has_sent_nothing(info),
        )
    };
    Ok(all
        .iter()
        .filter(|it| it[1] == ESTABLISHED && ports.contains(&&it[4..6]))
        .any(|it| is_busy(it) == Some(true)))
}

/// Fails the IPv4 connections that may still expect something through this interface, as a reset would. What they have
/// received can still be read.
pub(crate) fn abort_bound_to(namespace: &Namespace, interface: u32) -> io::Result<()> {
    let mut socket = namespace.enter(Socket::diagnostics)?;
    let states = (1 << ESTABLISHED) | (1 << FIN_WAIT[0]) | (1 << FIN_WAIT[1]);
    let request = request_for(FAMILIES[0], states, SocketAddrV4::new(0.into(), 0));
    for _ in 0..MAX_ABORT_ROUNDS {
        let mut open = socket.dump(SOCK_DIAG_BY_FAMILY, &request)?;
        open.retain(|message| {
            let word = |at: usize| Some(u32::from_ne_bytes(*message.get(at..)?.first_chunk()?));
            // A socket without an inode has been closed.
            word(INTERFACE) == Some(interface) && word(INODE).is_some_and(|inode| inode != 0)
        });
        if open.is_empty() {
            break;
        }
        for message in open {
            abort(&mut socket, &message[ID..ID + ID_BYTES])?;
        }
    }
    Ok(())
}

/// Fails if the kernel cannot abort sockets (`CONFIG_INET_DIAG_DESTROY`).
pub(crate) fn check_aborts(namespace: &Namespace) -> io::Result<()> {
    abort(&mut namespace.enter(Socket::diagnostics)?, &[0; ID_BYTES])
}

/// Does nothing if no socket has this id.
fn abort(socket: &mut Socket, id: &[u8]) -> io::Result<()> {
    let request = [&[FAMILIES[0], 6, 0, 0, 0, 0, 0, 0][..], id].concat();
    match socket.request(SOCK_DESTROY, ACK, &request) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The first request may arrive in the same clock tick as the connection, so its byte counts decide.
fn has_sent_nothing(info: &[u8]) -> bool {
    let [acknowledged, received] =
        [120, 128].map(|at| info.get(at..at + 8).is_some_and(|it| it != [0; 8]));
    received && !acknowledged
}
