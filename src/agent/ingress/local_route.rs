//! Makes the kernel treat an address range as local, like 127.0.0.0/8, by adding one route to the
//! local table (rtnetlink(7)). Idempotent.

use std::io;
use std::net::Ipv4Addr;

use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
};

const NEW_ROUTE: u16 = 24;
/// A request, to be acknowledged, that makes what is not there and replaces what is.
const FLAGS: u16 = 0x1 | 0x4 | 0x400 | 0x100;
/// Family IPv4, no source, any type of service, table `local`, protocol `static`, scope `host`, type `local`.
const FAMILY: u8 = 2;
const KIND: [u8; 6] = [0, 0, 255, 4, 254, 2];
const DESTINATION: u16 = 1;
const INTERFACE: u16 = 4;
/// `lo`, in every network namespace.
const LOOPBACK: u32 = 1;
const ERROR: u16 = 2;

/// Takes a network whose addresses begin with so many bits.
///
/// # Errors
/// What the kernel says; without the right to administer the network, `EPERM`.
pub(super) fn take(network: Ipv4Addr, bits: u8) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    let kernel = SocketAddrNetlink::new(0, 0);
    sendto(&socket, &request(network, bits), SendFlags::empty(), &kernel)?;
    let mut answer = [0; 128];
    let (length, _) = recv(&socket, &mut answer, RecvFlags::empty())?;
    outcome(&answer[..length])
}

fn request(network: Ipv4Addr, bits: u8) -> Vec<u8> {
    let mut body = [&[FAMILY, bits][..], &KIND, &0_u32.to_ne_bytes()].concat();
    for (kind, value) in [(DESTINATION, network.octets()), (INTERFACE, LOOPBACK.to_ne_bytes())] {
        body.extend([8_u16.to_ne_bytes(), kind.to_ne_bytes()].concat());
        body.extend(value);
    }
    let length = u32::try_from(body.len()).unwrap_or_default() + 16;
    let mut message = length.to_ne_bytes().to_vec();
    message.extend([NEW_ROUTE.to_ne_bytes(), FLAGS.to_ne_bytes()].concat());
    message.extend([1_u32.to_ne_bytes(), 0_u32.to_ne_bytes()].concat());
    message.extend(body);
    message
}

fn outcome(answer: &[u8]) -> io::Result<()> {
    let kind = answer.get(4..6).and_then(|it| it.try_into().ok()).map(u16::from_ne_bytes);
    let code = answer.get(16..20).and_then(|it| it.try_into().ok()).map(i32::from_ne_bytes);
    match (kind, code) {
        (Some(ERROR), Some(0)) => Ok(()),
        (Some(ERROR), Some(code)) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        _ => Err(io::Error::other("the kernel gives no sensible answer about a route")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_a_code_or_nonsense() {
        let answer = |code: i32| {
            let mut answer = vec![0; 36];
            answer[4] = 2;
            answer[16..20].copy_from_slice(&code.to_ne_bytes());
            answer
        };
        assert!(outcome(&answer(0)).is_ok());
        let refused = outcome(&answer(-1)).expect_err("refused");
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
        for cut in 0..20 {
            assert!(outcome(&answer(0)[..cut]).is_err(), "{cut} bytes");
        }
    }

    #[test]
    fn a_request_has_the_length_that_it_says() {
        let request = request(Ipv4Addr::new(198, 18, 0, 0), 15);
        assert_eq!((request.len(), request[0], request[17]), (44, 44, 15));
        assert_eq!(request[32..36], [198, 18, 0, 0]);
    }
}
