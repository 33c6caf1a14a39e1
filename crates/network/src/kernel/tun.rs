//! A TUN device that passes whole TCP bursts, so that nothing is segmented or checksummed on the way.

use std::ffi::{c_int, c_uint};
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{IntegerSetter, Opcode, Updater, ioctl, opcode};

/// `struct virtio_net_hdr`, which precedes each packet.
pub(crate) const HEADER_BYTES: usize = 10;

const TUNSETIFF: Opcode = opcode::write::<c_int>(b'T', 202);
const TUNSETPERSIST: Opcode = opcode::write::<c_int>(b'T', 203);
const TUNSETOFFLOAD: Opcode = opcode::write::<c_uint>(b'T', 208);
/// `IFF_TUN | IFF_NO_PI | IFF_VNET_HDR`.
const FLAGS: u16 = 0x5001;
/// `TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO_ECN`.
const OFFLOADS: usize = 0xb;

/// Opens or creates the device. It persists, so that its route outlives the agent.
#[expect(unsafe_code, reason = "a TUN device is configured by ioctls")]
pub(crate) fn open(name: &str) -> io::Result<OwnedFd> {
    let device = rustix::fs::open(
        "/dev/net/tun",
        OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK,
        Mode::empty(),
    );
    let device =
        device.map_err(|error| io::Error::other(format!("cannot open /dev/net/tun: {error}")))?;
    let mut request = [0_u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&FLAGS.to_ne_bytes());
    // SAFETY: the first takes a `struct ifreq` of 40 bytes, and the others take integers.
    unsafe {
        ioctl(&device, Updater::<TUNSETIFF, [u8; 40]>::new(&mut request))?;
        ioctl(&device, IntegerSetter::<TUNSETOFFLOAD>::new_usize(OFFLOADS))?;
        ioctl(&device, IntegerSetter::<TUNSETPERSIST>::new_usize(1))?;
    }
    Ok(device)
}
