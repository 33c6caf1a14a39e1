//! Tells the router which frames the node itself has sent. Addresses cannot, because any container on Docker's bridge
//! can forge them. A filter (tc-bpf(8)) on the node's end of the uplink overwrites each frame's source MAC address
//! with the index of the interface on which the node received it, which is 0 for the node's own frames.

use std::io;
use std::os::fd::AsRawFd as _;

use super::{Links, number};
use crate::kernel::bpf::assembler::Instruction;
use crate::kernel::bpf::load_filter;
use crate::kernel::netlink::{CREATE_OR_REPLACE, attribute};

/// The source of the node's own frames, once they have passed the filter.
pub(crate) const NODE_MAC: &str = "02:00:00:00:00:00";

const RTM_NEWQDISC: u16 = 36;
const RTM_NEWTFILTER: u16 = 44;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const CLSACT_HANDLE: u32 = 0xffff_0000;
const CLSACT_PARENT: u32 = 0xffff_fff1;
const EGRESS: u32 = 0xffff_fff3;
/// Priority 1, and `ETH_P_ALL` in network byte order.
const FIRST_FOR_ALL_PROTOCOLS: u32 = 0x1_0300;

/// The kernel forgets the interface when it fragments a forwarded IPv6 packet again. So an IPv6 packet counts as the
/// node's only if TCP, UDP or ICMP follows its first header.
static PROGRAM: [Instruction; 21] = [
    Instruction(0xbf, 0x16, 0, 0),      // r6 = skb
    Instruction(0x61, 0x67, 36, 0),     // r7 = skb.ingress_ifindex
    Instruction(0x61, 0x60, 16, 0),     // r0 = skb.protocol
    Instruction(0x55, 0x00, 5, 0xdd86), // if r0 is not IPv6, skip 5
    Instruction(0x30, 0x00, 0, 20),     // r0 = the next header
    Instruction(0x15, 0x00, 3, 6),      // if r0 is TCP, skip 3
    Instruction(0x15, 0x00, 2, 17),     // if r0 is UDP, skip 2
    Instruction(0x15, 0x00, 1, 58),     // if r0 is ICMP, skip 1
    Instruction(0xb7, 0x07, 0, 1),      // r7 = 1
    Instruction(0x6a, 0x0a, -6, 2),     // mac[..2] = 02:00
    Instruction(0x63, 0x7a, -4, 0),     // mac[2..] = r7
    Instruction(0xbf, 0x61, 0, 0),      // r1 = skb
    Instruction(0xb7, 0x02, 0, 6),      // r2 = the offset of the source
    Instruction(0xbf, 0xa3, 0, 0),      // r3 = the end of the stack
    Instruction(0x07, 0x03, 0, -6),     // r3 = mac
    Instruction(0xb7, 0x04, 0, 6),      // r4 = its length
    Instruction(0xb7, 0x05, 0, 0),      // r5 = no flags
    Instruction(0x85, 0x00, 0, 9),      // r0 = bpf_skb_store_bytes(r1, r2, r3, r4, r5)
    Instruction(0x15, 0x00, 1, 0),      // if r0 is 0, which is also TC_ACT_OK, skip 1
    Instruction(0xb7, 0x00, 0, 2),      // r0 = TC_ACT_SHOT
    Instruction(0x95, 0x00, 0, 0),      // return r0
];

impl Links {
    /// Installs or replaces the filter for the frames that leave by this interface.
    pub(crate) fn label_origins(&mut self, index: u32) -> io::Result<()> {
        let program = load_filter(&PROGRAM)?;
        // `struct tcmsg`.
        let header = |handle: u32, parent: u32, info: u32| {
            [0, index, handle, parent, info].map(u32::to_ne_bytes).concat()
        };
        let hook = [header(CLSACT_HANDLE, CLSACT_PARENT, 0), attribute(TCA_KIND, b"clsact\0")];
        self.change("add a queueing discipline", RTM_NEWQDISC, CREATE_OR_REPLACE, &hook)?;
        let options = [
            attribute(TCA_BPF_FD, &program.as_raw_fd().to_ne_bytes()),
            number(TCA_BPF_FLAGS, TCA_BPF_FLAG_ACT_DIRECT),
        ];
        let filter = [
            header(1, EGRESS, FIRST_FOR_ALL_PROTOCOLS),
            attribute(TCA_KIND, b"bpf\0"),
            attribute(TCA_OPTIONS, &options.concat()),
        ];
        self.change("add a traffic filter", RTM_NEWTFILTER, CREATE_OR_REPLACE, &filter)
    }
}

#[cfg(test)]
mod tests {
    use super::super::LOOPBACK;
    use super::*;
    use crate::kernel::Namespace;

    #[test]
    fn the_kernel_accepts_the_filter_and_its_replacement_as_root() {
        let mut links = Links::of(&Namespace::create().unwrap()).unwrap();
        links.label_origins(LOOPBACK).unwrap();
        links.label_origins(LOOPBACK).unwrap();
    }
}
