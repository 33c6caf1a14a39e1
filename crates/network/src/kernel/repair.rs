//! Reads the state of an open TCP connection, and replaces its socket by one that is further along (`TCP_REPAIR`).
//! The peer notices nothing.

use std::io::{self, Write as _};
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd as _};

use nix::libc::{self, SOL_SOCKET, SOL_TCP, c_int};
use socket2::Socket;
use tokio::net::TcpStream;

use super::links::LOOPBACK;

/// A socket option's level and name.
type Name = (c_int, c_int);

const REPAIR: Name = (SOL_TCP, libc::TCP_REPAIR);
const QUEUE: Name = (SOL_TCP, libc::TCP_REPAIR_QUEUE);
const SEQUENCE: Name = (SOL_TCP, libc::TCP_QUEUE_SEQ);
const OPTIONS: Name = (SOL_TCP, libc::TCP_REPAIR_OPTIONS);
const WINDOW: Name = (SOL_TCP, libc::TCP_REPAIR_WINDOW);
const TIMESTAMP: Name = (SOL_TCP, libc::TCP_TIMESTAMP);
const SEGMENT_SIZE: Name = (SOL_TCP, libc::TCP_MAXSEG);
const INFO: Name = (SOL_TCP, libc::TCP_INFO);
const MARK: Name = (SOL_SOCKET, libc::SO_MARK);
const SEND_BUFFER: Name = (SOL_SOCKET, libc::SO_SNDBUFFORCE);
const RECEIVE_BUFFER: Name = (SOL_SOCKET, libc::SO_RCVBUFFORCE);
const INTERFACE: Name = (SOL_SOCKET, 62);
const NAMESPACE_COOKIE: Name = (SOL_SOCKET, 71);
const BUFFER_LOCK: Name = (SOL_SOCKET, 72);
/// The options that the proxy may have set.
const SETTINGS: [Name; 5] = [
    (SOL_TCP, libc::TCP_NODELAY),
    (SOL_TCP, libc::TCP_KEEPIDLE),
    (SOL_TCP, libc::TCP_KEEPINTVL),
    (SOL_TCP, libc::TCP_KEEPCNT),
    (SOL_SOCKET, libc::SO_KEEPALIVE),
];

// From linux/tcp.h.
const REPAIR_ON: u32 = 1;
const REPAIR_OFF_WITH_PROBE: u32 = 0;
const REPAIR_OFF: u32 = u32::MAX;
const NO_QUEUE: u32 = 0;
const RECEIVE_QUEUE: u32 = 1;
const SEND_QUEUE: u32 = 2;
const ESTABLISHED: u8 = 1;
const HAS_TIMESTAMPS: u8 = 1;
const HAS_SACK: u8 = 2;
const HAS_SCALING: u8 = 4;
const HAS_ECN: u8 = 8;
const HAS_MICROSECONDS: u8 = 64;
/// The indices of `tcpi_unacked` and `tcpi_notsent_bytes` among the words of `struct tcp_info`.
const UNSENT: [usize; 2] = [6, 36];
/// The least and the most that a new socket is ready to receive.
const WINDOWS: [u32; 2] = [1 << 16, 4 << 20];

/// A connection with nothing in its queues.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Snapshot {
    pub(crate) local: SocketAddrV4,
    pub(crate) peer: SocketAddrV4,
    pub(crate) interface: u32,
    /// The sequence numbers of the next bytes.
    pub(crate) received: u32,
    pub(crate) sent: u32,
    /// The peer's.
    pub(crate) window: u32,
    pub(crate) segment_size: u32,
    pub(crate) peer_scale: u32,
    pub(crate) own_scale: u32,
    /// In milliseconds.
    pub(crate) timestamp: u32,
    has_sack: bool,
    settings: [u32; SETTINGS.len()],
}

/// How far a connection has come since its [`Snapshot`]. The counts wrap.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress<'a> {
    pub(crate) received: u32,
    pub(crate) acknowledged: u32,
    /// What the peer was sent behind that. It is sent again if need be.
    pub(crate) unacknowledged: &'a [u8],
    pub(crate) peer_window: u32,
    pub(crate) own_window: u32,
}

#[expect(unsafe_code, reason = "no library has all of these options")]
fn get<const WORDS: usize>(socket: impl AsFd, (level, name): Name) -> io::Result<[u32; WORDS]> {
    let mut value = [0; WORDS];
    let mut length = libc::socklen_t::try_from(4 * WORDS).map_err(io::Error::other)?;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel writes at most `length` bytes.
    match unsafe { libc::getsockopt(fd, level, name, value.as_mut_ptr().cast(), &raw mut length) } {
        0 => Ok(value),
        _ => Err(io::Error::last_os_error()),
    }
}

#[expect(unsafe_code, reason = "no library has all of these options")]
fn set(socket: impl AsFd, (level, name): Name, value: &[u32]) -> io::Result<()> {
    let length = libc::socklen_t::try_from(size_of_val(value)).map_err(io::Error::other)?;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel reads at most `length` bytes.
    match unsafe { libc::setsockopt(fd, level, name, value.as_ptr().cast(), length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Identifies a socket's network namespace.
pub(crate) fn namespace_of(socket: impl AsFd) -> io::Result<[u32; 2]> {
    get(socket, NAMESPACE_COOKIE)
}

/// The timestamp that a socket would send now, in milliseconds.
pub(crate) fn clock(socket: &TcpStream) -> io::Result<u32> {
    get(socket, TIMESTAMP).map(|[timestamp]| timestamp)
}

/// A connection's own address and its peer's.
pub(crate) fn addresses(socket: &TcpStream) -> io::Result<[SocketAddrV4; 2]> {
    match [socket.local_addr()?, socket.peer_addr()?] {
        [SocketAddr::V4(local), SocketAddr::V4(peer)] => Ok([local, peer]),
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}

impl Snapshot {
    /// `None` unless the queues are empty, and the connection has Linux's default options. No packet may reach the
    /// socket meanwhile. After an error the socket is unusable.
    pub(crate) fn take(socket: &TcpStream, interface: u32) -> io::Result<Option<Self>> {
        let info: [u32; 37] = get(socket, INFO)?;
        let [state, ..] = info[0].to_le_bytes();
        let [_, options, scales, _] = info[1].to_le_bytes();
        let required = HAS_TIMESTAMPS | HAS_SCALING;
        if state != ESTABLISHED
            || options & (required | HAS_ECN | HAS_MICROSECONDS) != required
            || UNSENT.iter().any(|index| info[*index] != 0)
            || rustix::io::ioctl_fionread(socket)? != 0
        {
            return Ok(None);
        }
        let [local, peer] = addresses(socket)?;
        let mut settings = [0; SETTINGS.len()];
        for (value, name) in settings.iter_mut().zip(SETTINGS) {
            [*value] = get(socket, name)?;
        }
        let timestamp = clock(socket)?;
        if set(socket, REPAIR, &[REPAIR_ON]).is_err() {
            return Ok(None);
        }
        let sequence = |queue| set(socket, QUEUE, &[queue]).and_then(|()| get(socket, SEQUENCE));
        let [received] = sequence(RECEIVE_QUEUE)?;
        let [sent] = sequence(SEND_QUEUE)?;
        let [_, window, _, _, _] = get(socket, WINDOW)?;
        let [segment_size] = get(socket, SEGMENT_SIZE)?;
        set(socket, QUEUE, &[NO_QUEUE])?;
        set(socket, REPAIR, &[REPAIR_OFF])?;
        Ok(Some(Self {
            local,
            peer,
            interface,
            received,
            sent,
            window,
            segment_size,
            peer_scale: (scales & 15).into(),
            own_scale: (scales >> 4).into(),
            timestamp,
            has_sack: options & HAS_SACK != 0,
            settings,
        }))
    }

    /// Makes a new transparent socket the successor of `current`. It is silent until it replaces that.
    pub(crate) fn restore(
        &self,
        mut new: Socket,
        current: &TcpStream,
        progress: Progress<'_>,
    ) -> io::Result<Successor> {
        // Two sockets may have the same addresses if they are bound to different interfaces at first.
        set(current, INTERFACE, &[self.interface])?;
        set(&new, INTERFACE, &[LOOPBACK])?;
        let received = self.received.wrapping_add(progress.received);
        set(&new, REPAIR, &[REPAIR_ON])?;
        set(&new, QUEUE, &[RECEIVE_QUEUE])?;
        set(&new, SEQUENCE, &[received])?;
        set(&new, QUEUE, &[SEND_QUEUE])?;
        set(&new, SEQUENCE, &[self.sent.wrapping_add(progress.acknowledged)])?;
        set(&new, SEGMENT_SIZE, &[self.segment_size])?;
        let Progress { peer_window, unacknowledged, .. } = progress;
        let own_window = progress.own_window.clamp(WINDOWS[0], WINDOWS[1]);
        set(&new, RECEIVE_BUFFER, &[own_window])?;
        new.bind(&self.local.into())?;
        new.connect(&self.peer.into())?;
        set(&new, INTERFACE, &[self.interface])?;
        // Pairs of an option's kind in a TCP header and its value: the scales, timestamps, and SACK.
        let options = [3, self.peer_scale | self.own_scale << 16, 8, 0, 4, 0];
        set(&new, OPTIONS, &options[..if self.has_sack { 6 } else { 4 }])?;
        // The lowest bit would ask for microseconds.
        set(&new, TIMESTAMP, &[self.timestamp.wrapping_add(1) & !1])?;
        let largest = peer_window.max(self.window);
        set(&new, WINDOW, &[received.wrapping_sub(1), peer_window, largest, own_window, received])?;
        let length = u32::try_from(unacknowledged.len()).map_err(io::Error::other)?;
        set(&new, SEND_BUFFER, &[length + WINDOWS[0]])?;
        new.write_all(unacknowledged)?;
        // From now on the kernel sizes both buffers.
        set(&new, BUFFER_LOCK, &[0])?;
        set(&new, QUEUE, &[NO_QUEUE])?;
        Ok(Successor { socket: TcpStream::from_std(new.into())?, settings: self.settings })
    }
}

/// A socket in repair mode. Dropping it has no effect on the connection.
#[derive(Debug)]
pub(crate) struct Successor {
    socket: TcpStream,
    settings: [u32; SETTINGS.len()],
}

impl Successor {
    /// Takes over the connection, and asks the peer for its window.
    pub(crate) fn take_over(self, current: &mut TcpStream) -> io::Result<()> {
        for (value, name) in self.settings.into_iter().zip(SETTINGS) {
            set(&self.socket, name, &[value])?;
        }
        self.replace(current, REPAIR_OFF_WITH_PROBE)
    }

    /// Takes the connection's place with a mark, and sends nothing until it is closed.
    pub(crate) fn stand_by(self, current: &mut TcpStream, mark: u32) -> io::Result<()> {
        set(&self.socket, MARK, &[mark])?;
        self.replace(current, REPAIR_OFF)
    }

    fn replace(self, current: &mut TcpStream, mode: u32) -> io::Result<()> {
        // The router aborts the sockets of a container that is gone, and may have done so before this one existed.
        let [info] = get(&*current, INFO)?;
        if info.to_le_bytes()[0] != ESTABLISHED {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        // In this order, one of the two tells the peer if this process is killed.
        set(&self.socket, REPAIR, &[mode])?;
        set(&*current, REPAIR, &[REPAIR_ON])?;
        *current = self.socket;
        Ok(())
    }
}
