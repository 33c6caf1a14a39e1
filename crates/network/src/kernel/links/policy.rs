//! Policy routing (ip-rule(8)). Each source address has a table, whose number is that address.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use super::{
    AF_INET, DEFAULT, Links, NLM_F_CREATE, Prefix, RTA_DST, RTA_PRIORITY, RTM_DELROUTE,
    RTM_GETROUTE, RTM_NEWROUTE, RTM_NEWRULE, number, route,
};
use crate::kernel::netlink::{CREATE_OR_REPLACE, attribute, find};
use crate::source_routes::{Hop, SourceRoutes};

const RTM_DELRULE: u16 = 33;
const RTM_GETRULE: u16 = 34;
const RTN_UNREACHABLE: u8 = 7;
const RTN_THROW: u8 = 9;
pub(super) const RTNH_F_ONLINK: u32 = 4;
const FIB_RULE_INVERT: u32 = 2;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
pub(super) const FRA_PRIORITY: u16 = 6;
/// `RTA_TABLE` and `FRA_TABLE`.
pub(super) const TABLE: u16 = 15;
/// The size of `struct rtmsg` and of `struct fib_rule_hdr`.
pub(super) const HEADER_BYTES: usize = 12;
/// After the older rule of [`Links::deliver_marked`], which has the same, and before the main table.
const PRIORITY: u32 = 32_765;
const DIVERTED_TABLE: u32 = 101;

pub(super) fn field(message: &[u8], kind: u16) -> Option<[u8; 4]> {
    find(message.get(HEADER_BYTES..)?, &[kind])?.first_chunk().copied()
}

/// The source whose table a route or a rule names.
fn source_of(message: &[u8]) -> Option<Ipv4Addr> {
    let table = u32::from_ne_bytes(field(message, TABLE)?);
    (table > 255).then(|| table.into())
}

pub(super) fn rule_header(source_bits: u8, flags: u32) -> Vec<u8> {
    [[AF_INET, 0, source_bits, 0], [0, 0, 0, 1], flags.to_ne_bytes()].concat()
}

fn without_interface(kind: u8, (network, bits): Prefix, metric: u32) -> Vec<u8> {
    let header = vec![AF_INET, bits, 0, 0, 0, 3, 0, kind, 0, 0, 0, 0];
    [header, attribute(RTA_DST, &network.octets()), number(RTA_PRIORITY, metric)].concat()
}

impl Links {
    /// Replaces all source routes. Those through an interface that is gone are left out.
    pub(crate) fn set_source_routes(
        &mut self,
        wanted: &SourceRoutes,
        tunnel: u32,
    ) -> io::Result<()> {
        let (mut added, mut sources) = (BTreeSet::new(), BTreeSet::new());
        for &(hop, from, to) in &wanted.0 {
            let message = match hop {
                Hop::Main => without_interface(RTN_THROW, to, 0),
                Hop::Unreachable => without_interface(RTN_UNREACHABLE, to, 1),
                Hop::Tunnel => route(to, tunnel, None).concat(),
                Hop::Interface(index, gateway) => {
                    let mut message = route(to, index, gateway).concat();
                    let flags = if gateway.is_some() { RTNH_F_ONLINK } else { 0 };
                    message[8..HEADER_BYTES].copy_from_slice(&flags.to_ne_bytes());
                    message
                }
            };
            let parts = [message, number(TABLE, from.to_bits())];
            match (self.change("add a route", RTM_NEWROUTE, CREATE_OR_REPLACE, &parts), hop) {
                (Err(_), Hop::Interface(index, _)) if self.by_index(index).is_err() => continue,
                (outcome, _) => outcome?,
            }
            added.insert((from, to, hop == Hop::Unreachable));
            sources.insert(from);
        }
        let all = [AF_INET, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        for rule in self.0.dump(RTM_GETRULE, &all)? {
            if source_of(&rule).is_some_and(|from| !sources.remove(&from)) {
                self.change("remove a routing rule", RTM_DELRULE, 0, &[rule])?;
            }
        }
        for from in sources {
            let parts = [
                rule_header(32, 0),
                attribute(FRA_SRC, &from.octets()),
                number(FRA_PRIORITY, PRIORITY),
                number(TABLE, from.to_bits()),
            ];
            self.change("add a routing rule", RTM_NEWRULE, NLM_F_CREATE, &parts)?;
        }
        for found in self.0.dump(RTM_GETROUTE, &all)? {
            let Some(from) = source_of(&found) else { continue };
            let to = (Ipv4Addr::from(field(&found, RTA_DST).unwrap_or_default()), found[1]);
            if !added.contains(&(from, to, found[7] == RTN_UNREACHABLE)) {
                // The dump includes cached path MTUs, which cannot be removed.
                drop(self.change("remove a route", RTM_DELROUTE, 0, &[found]));
            }
        }
        Ok(())
    }

    /// Sends every packet to this interface, except those that came from it.
    pub(crate) fn divert_to(&mut self, name: &str, index: u32) -> io::Result<()> {
        let table = number(TABLE, DIVERTED_TABLE);
        let parts = [route(DEFAULT, index, None).concat(), table.clone()];
        self.change("add a route", RTM_NEWROUTE, CREATE_OR_REPLACE, &parts)?;
        let interface = attribute(FRA_IIFNAME, &[name.as_bytes(), &[0]].concat());
        let rule = [rule_header(0, FIB_RULE_INVERT), interface, table];
        self.change("add a routing rule", RTM_NEWRULE, NLM_F_CREATE, &rule)
    }
}
