//! Lets the TCP connections to an address finish before it moves. A client whose SYN is dropped sends it
//! again, and then reaches the next holder; one that is refused, or accepted too late, fails.

use std::fs;
use std::io;
use std::net::IpAddr;

use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use socket2::{SockFilter, Socket};

const LOAD_WORD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// `SKF_NET_OFF`. Smaller offsets count from the TCP header.
const IP_HEADER: u32 = 0xfff0_0000;
/// `FIN_WAIT2`, `TIME_WAIT` and `LISTEN`, in which nothing is left to send.
const IDLE_STATES: [&str; 3] = ["05", "06", "0A"];

/// Makes every listener of this process drop the SYNs to exactly these addresses. Unlike a firewall rule,
/// a socket filter cannot outlive the process.
///
/// # Errors
/// The kernel's.
pub fn defer_new(addresses: &[IpAddr]) -> io::Result<()> {
    let accept = SockFilter::new(RETURN, 0, 0, u32::MAX);
    let program = Vec::from_iter(addresses.iter().copied().flat_map(drop_syn).chain([accept]));
    let process = pidfd_open(getpid(), PidfdFlags::empty())?;
    for entry in fs::read_dir("/proc/self/fd")?.flatten() {
        let target = fs::read_link(entry.path()).unwrap_or_default();
        let number = entry.file_name().to_string_lossy().parse().ok();
        let Some(number) = number.filter(|_| target.to_string_lossy().starts_with("socket:"))
        else {
            continue;
        };
        let socket = match pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) {
            Err(rustix::io::Errno::BADF) => continue,
            duplicate => Socket::from(duplicate?),
        };
        if socket.is_listener().unwrap_or(false) && socket.local_addr()?.as_socket().is_some() {
            socket.attach_filter(&program)?;
            if addresses.is_empty() {
                socket.detach_filter()?;
            }
        }
    }
    Ok(())
}

/// Classic BPF that drops a SYN to this address, and otherwise continues after its end.
fn drop_syn(address: IpAddr) -> Vec<SockFilter> {
    let (version, destination) = if address.is_ipv4() { (4, 16) } else { (6, 24) };
    // Each is an offset, a mask and a value.
    let mut conditions = vec![(12, 0x12 << 16, 0x02 << 16), (IP_HEADER, 0xf << 28, version << 28)];
    for (word, index) in words(address).into_iter().zip(0..) {
        conditions.push((IP_HEADER + destination + 4 * index, u32::MAX, u32::from_be_bytes(word)));
    }
    let mut reversed = vec![SockFilter::new(RETURN, 0, 0, 0)];
    for ((offset, mask, value), later) in conditions.into_iter().rev().zip(0_u8..) {
        reversed.extend([
            SockFilter::new(JUMP_IF_EQUAL, 0, 3 * later + 1, value),
            SockFilter::new(AND, 0, 0, mask),
            SockFilter::new(LOAD_WORD, 0, 0, offset),
        ]);
    }
    reversed.into_iter().rev().collect()
}

/// Whether a TCP connection to this address is open, or may be.
#[must_use]
pub fn any_open(address: IpAddr) -> bool {
    let mapped = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().into(),
        IpAddr::V6(_) => address,
    };
    [("tcp", address), ("tcp6", mapped)].into_iter().any(|(table, address)| {
        let hex = |word| format!("{:08X}", u32::from_ne_bytes(word));
        let local = words(address).into_iter().map(hex).collect::<String>() + ":";
        let table = match fs::read_to_string(format!("/proc/self/net/{table}")) {
            Ok(table) => table,
            // A kernel without IPv6 lacks its table.
            Err(error) => return error.kind() != io::ErrorKind::NotFound,
        };
        table.lines().any(|line| {
            let mut fields = line.split_whitespace();
            fields.nth(1).is_some_and(|field| field.starts_with(&local))
                && fields.nth(1).is_some_and(|state| !IDLE_STATES.contains(&state))
        })
    })
}

fn words(address: IpAddr) -> Vec<[u8; 4]> {
    super::octets(address).as_chunks::<4>().0.to_vec()
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_new_connections_to_the_deferred_address_wait() {
        let listeners = ["127.61.0.1:0", "127.61.0.2:0"].map(|at| TcpListener::bind(at).unwrap());
        let [deferred, other] = listeners.each_ref().map(|one| one.local_addr().unwrap());
        assert!(!any_open(deferred.ip()));
        let mut open = TcpStream::connect(deferred).unwrap();
        defer_new(&["2001:db8::1".parse().unwrap(), deferred.ip()]).unwrap();
        let new = TcpStream::connect_timeout(&deferred, Duration::from_millis(50));
        assert_eq!(new.unwrap_err().kind(), io::ErrorKind::TimedOut);
        TcpStream::connect(other).unwrap();
        assert!(any_open(deferred.ip()));
        open.write_all(b"x").unwrap();
        listeners[0].accept().unwrap().0.read_exact(&mut [0]).unwrap();
        defer_new(&[]).unwrap();
        TcpStream::connect(deferred).unwrap();
    }
}
