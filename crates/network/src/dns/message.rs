//! Reads DNS queries and answers those for the cluster's names (RFC 1035). Pure.

use std::net::Ipv4Addr;

use crate::Directory;

/// Instances come and go, so clients must not cache for Docker's ten minutes.
const TTL_SECONDS: u32 = 5;
const HEADER_BYTES: usize = 12;
const MAX_NAME_BYTES: usize = 255;
const MAX_LABEL_BYTES: u8 = 63;
const A: u16 = 1;
const PTR: u16 = 12;
const MX: u16 = 15;
const AAAA: u16 = 28;
const ANY: u16 = 255;
const OPT: u8 = 41;
const SERVFAIL: u8 = 2;
const TRUNCATED: u8 = 2;

pub(crate) struct Query<'a> {
    /// The header and the question.
    head: &'a [u8],
    name: String,
    kind: u16,
    /// The largest reply that the client takes.
    pub(crate) limit: usize,
}

impl<'a> Query<'a> {
    /// `None` unless it is a standard query with one question.
    pub(crate) fn parse(message: &'a [u8], is_tcp: bool) -> Option<Self> {
        let (header, mut rest) = message.split_first_chunk::<HEADER_BYTES>()?;
        if header[2] & 0xf8 != 0 || header[4..6] != [0, 1] {
            return None;
        }
        let mut labels = Vec::new();
        while let [length @ 1..=MAX_LABEL_BYTES, tail @ ..] = rest {
            let label;
            (label, rest) = tail.split_at_checked((*length).into())?;
            labels.push(label);
        }
        let name = labels.join(&b'.');
        let &[0, high, low, _, _, ref rest @ ..] = rest else { return None };
        let limit = match *rest {
            _ if is_tcp => u16::MAX,
            [0, 0, OPT, high, low, ..] => u16::from_be_bytes([high, low]).clamp(512, 16_384),
            _ => 512,
        };
        (name.len() < MAX_NAME_BYTES).then(|| Self {
            head: &message[..message.len() - rest.len()],
            name: String::from_utf8_lossy(&name).to_ascii_lowercase(),
            kind: u16::from_be_bytes([high, low]),
            limit: limit.into(),
        })
    }

    /// The reply for the container at `from`, if the name is the cluster's.
    pub(crate) fn answer(&self, directory: &Directory, from: Ipv4Addr) -> Option<Vec<u8>> {
        if let Some(reversed) = self.name.strip_suffix(".in-addr.arpa").filter(|_| self.kind == PTR)
        {
            let address = reversed.parse::<Ipv4Addr>().ok()?.to_bits().swap_bytes().into();
            let name = directory.reverse(from, address);
            // Outside servers know nothing of the range, and may be slow to say so.
            let is_ours = name.is_some() || directory.range.contains(address);
            return is_ours.then(|| self.reply(PTR, name.as_deref().and_then(encode).into_iter()));
        }
        // As in Docker, an alias that is also a public name keeps its other records.
        if self.name.contains('.') && !matches!(self.kind, A | AAAA | MX | ANY) {
            return None;
        }
        let mut addresses = directory.resolve(from, &self.name);
        // The query's random id spreads clients over the replicas.
        let turn = usize::from(u16::from_be_bytes([self.head[0], self.head[1]]))
            .checked_rem(addresses.len())?;
        let first = addresses.iter().position(|it| *it == from).unwrap_or(turn);
        addresses.rotate_left(first);
        addresses.retain(|_| matches!(self.kind, A | ANY));
        Some(self.reply(A, addresses.iter().map(|it| it.octets().to_vec())))
    }

    pub(crate) fn failure(&self) -> Vec<u8> {
        let mut reply = self.reply(A, std::iter::empty());
        reply[3] |= SERVFAIL;
        reply
    }

    fn reply(&self, kind: u16, records: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
        let (mut reply, mut count) = (self.head.to_vec(), 0_u16);
        // A response, with recursion available.
        (reply[2], reply[3]) = (0x80 | (reply[2] & 1), 0x80);
        reply[6..HEADER_BYTES].fill(0);
        for data in records {
            let length = u16::try_from(data.len()).unwrap_or(u16::MAX).to_be_bytes();
            // The name is a pointer to the question's, and the class is IN.
            let record = [
                &[0xc0, 12][..],
                &kind.to_be_bytes(),
                &[0, 1],
                &TTL_SECONDS.to_be_bytes(),
                &length,
                &data,
            ]
            .concat();
            if reply.len() + record.len() > self.limit {
                reply[2] |= TRUNCATED;
                break;
            }
            reply.extend(record);
            count += 1;
        }
        reply[6..8].copy_from_slice(&count.to_be_bytes());
        reply
    }
}

/// A name in wire format, if it is a valid one.
pub(crate) fn encode(name: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).ok().filter(|it| (1..=MAX_LABEL_BYTES).contains(it))?);
        bytes.extend(label.bytes());
    }
    bytes.push(0);
    (bytes.len() <= MAX_NAME_BYTES).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzzing::example::{DB, WEB, address, directory, query};

    #[test]
    fn a_known_name_has_addresses_and_no_other_records() {
        let answer = |name, kind| {
            Query::parse(&query(name, kind), false)?.answer(&directory(), address(WEB, 0))
        };
        let found = answer("Db", 1).expect("a reply");
        assert_eq!(found[..8], [7, 7, 0x81, 0x80, 0, 1, 0, 1]);
        assert!(found.ends_with(&address(DB, 0).octets()));
        assert_eq!(answer("db", 28).expect("a reply")[3..8], [0x80, 0, 1, 0, 0]);
        assert_eq!(answer("example.com", 1), None);
        assert_eq!(answer("1.2.0.192.in-addr.arpa", 12), None);
    }

    #[test]
    fn only_addresses_and_mail_servers_of_a_dotted_name_are_answered_locally() {
        let is_local = |kind| {
            let message = query("tasks.db", kind);
            let query = Query::parse(&message, false).expect("a query");
            query.answer(&directory(), address(WEB, 0)).is_some()
        };
        // A, AAAA and MX.
        assert_eq!([1, 28, 15].map(is_local), [true; 3]);
        // NS, SOA, TXT, SRV and HTTPS.
        assert_eq!([2, 6, 16, 33, 65].map(is_local), [false; 5]);
    }

    #[test]
    fn a_long_reply_is_truncated_over_udp_only() {
        for (is_tcp, flags, count) in [(false, 0x83, 30), (true, 0x81, 100)] {
            let reply = Query::parse(&query("web", 1), is_tcp)
                .expect("a query")
                .reply(A, std::iter::repeat_n(vec![0; 4], 100));
            assert_eq!((reply[2], reply[7]), (flags, count));
        }
    }
}
