//! The calls with which quinn uses a UDP socket. No other socket of the internet can be opened.

use std::ffi::{c_int, c_uint, c_void};
use std::net::{Ipv4Addr, SocketAddrV4};

use libc::{mmsghdr, msghdr, sockaddr_in, socklen_t};

use super::fail;
use super::files::own;
use crate::network::Socket;
use crate::scheduler::Thread;

const BUFFER_BYTES: c_int = 8 << 20;

fn is_simulated(me: &Thread, fd: c_int) -> bool {
    me.world().network.sockets.contains_key(&fd)
}

fn decode(address: sockaddr_in) -> SocketAddrV4 {
    SocketAddrV4::new(u32::from_be(address.sin_addr.s_addr).into(), u16::from_be(address.sin_port))
}

/// Returns the length.
unsafe fn encode(address: SocketAddrV4, into: *mut sockaddr_in) -> socklen_t {
    let address = socket2::SockAddr::from(address);
    *into = *address.as_ptr().cast();
    address.len()
}

replace! {
    fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int = |me, real| {
        match (family, kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK)) {
            (libc::AF_UNIX, _) => own(me, real(family, kind, protocol)),
            (libc::AF_INET, libc::SOCK_DGRAM) => {
                let fd = libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK);
                assert!(fd >= 0, "too many open files");
                me.world().network.sockets.insert(fd, Socket::default());
                own(me, fd)
            }
            _ => fail(libc::EAFNOSUPPORT),
        }
    }

    fn accept4(fd: c_int, address: *mut c_void, length: *mut socklen_t, flags: c_int) -> c_int = |me, real| {
        own(me, real(fd, address, length, flags))
    }

    fn bind(fd: c_int, address: *const sockaddr_in, length: socklen_t) -> c_int = |me, real| {
        if !is_simulated(me, fd) {
            return real(fd, address, length);
        }
        let wanted = decode(*address);
        let default = me.host().map_or(Ipv4Addr::LOCALHOST, |host| host.address);
        let ip = if wanted.ip().is_unspecified() { default } else { *wanted.ip() };
        if me.world().network.bind(fd, ip, wanted.port()) { 0 } else { fail(libc::EADDRINUSE) }
    }

    fn getsockname(fd: c_int, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int = |me, real| {
        let bound = me.world().network.sockets.get(&fd).and_then(|socket| socket.address);
        let Some(bound) = bound else { return real(fd, address, length) };
        *length = encode(bound, address);
        0
    }

    fn setsockopt(fd: c_int, level: c_int, name: c_int, value: *const c_void, length: socklen_t) -> c_int = |me, real| {
        match is_simulated(me, fd) {
            // No segmentation offload.
            true if level == libc::SOL_UDP => fail(libc::ENOPROTOOPT),
            true => 0,
            false => real(fd, level, name, value, length),
        }
    }

    fn getsockopt(fd: c_int, level: c_int, name: c_int, value: *mut c_int, length: *mut socklen_t) -> c_int = |me, real| {
        if !is_simulated(me, fd) || (level, name) != (libc::SOL_SOCKET, libc::SO_RCVBUF) {
            return real(fd, level, name, value, length);
        }
        *value = BUFFER_BYTES;
        0
    }

    fn sendmsg(fd: c_int, message: *const msghdr, flags: c_int) -> isize = |me, real| {
        if !is_simulated(me, fd) {
            return real(fd, message, flags);
        }
        let buffer = *(*message).msg_iov;
        let payload = std::slice::from_raw_parts(buffer.iov_base.cast(), buffer.iov_len);
        me.world().send(fd, decode(*(*message).msg_name.cast()), payload);
        payload.len().cast_signed()
    }

    fn recvmmsg(fd: c_int, messages: *mut mmsghdr, count: c_uint, flags: c_int, timeout: *mut c_void) -> c_int = |me, real| {
        let mut world = me.world();
        let Some(socket) = world.network.sockets.get_mut(&fd) else {
            return real(fd, messages, count, flags, timeout);
        };
        let mut received = 0;
        for message in std::slice::from_raw_parts_mut(messages, count as usize) {
            let Some(datagram) = socket.queue.pop_front() else { break };
            let buffer = *message.msg_hdr.msg_iov;
            let length = datagram.payload.len().min(buffer.iov_len);
            buffer.iov_base.copy_from(datagram.payload.as_ptr().cast(), length);
            message.msg_len = length.try_into().expect("a datagram is short");
            message.msg_hdr.msg_namelen = encode(datagram.from, message.msg_hdr.msg_name.cast());
            message.msg_hdr.msg_controllen = 0;
            received += 1;
        }
        if received == 0 { fail(libc::EAGAIN) } else { received }
    }
}
