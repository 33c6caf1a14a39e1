//! The key and the fields of a route.

use flocker_base::ProxyProtocol;

use super::{Fields, Typed, Unreadable, get, get_or, put};
use crate::map::key::{Kind, RecordKey};
use crate::model::{RouteKey, RouteSpec};

impl Typed for RouteSpec {
    const KIND: Kind = Kind::ROUTE;
    type Id = RouteKey;

    fn id(&self) -> RouteKey {
        self.key.clone()
    }

    fn key_of(id: &RouteKey) -> RecordKey {
        match id {
            RouteKey::HttpHost(host) => {
                RecordKey::new(Self::KIND, &[b"h".as_slice(), host.as_bytes()].concat())
            }
            RouteKey::TcpPort(port) => {
                RecordKey::new(Self::KIND, &[b"t".as_slice(), &port.to_be_bytes()].concat())
            }
            RouteKey::TlsName(name) => {
                RecordKey::new(Self::KIND, &[b"s".as_slice(), name.as_bytes()].concat())
            }
            RouteKey::Said { protocol, port, name } => {
                let port = port.to_be_bytes();
                let parts = [b"p", &port[..], protocol.scheme().as_bytes(), b":", name.as_bytes()];
                RecordKey::new(Self::KIND, &parts.concat())
            }
        }
    }

    fn id_of(key: &RecordKey) -> Option<RouteKey> {
        let (kind, name) = key.id().split_first()?;
        match kind {
            b'h' => Some(RouteKey::HttpHost(std::str::from_utf8(name).ok()?.to_owned())),
            b's' => Some(RouteKey::TlsName(std::str::from_utf8(name).ok()?.to_owned())),
            b't' => Some(RouteKey::TcpPort(u16::from_be_bytes(name.try_into().ok()?))),
            b'p' => {
                let (port, rest) = name.split_first_chunk()?;
                let (protocol, name) = std::str::from_utf8(rest).ok()?.split_once(':')?;
                let (protocol, port) = (protocol.parse().ok()?, u16::from_be_bytes(*port));
                Some(RouteKey::Said { protocol, port, name: name.to_owned() })
            }
            _ => None,
        }
    }

    fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        put(&mut fields, 2, &self.service);
        if matches!(self.key, RouteKey::TlsName(_) | RouteKey::Said { .. }) {
            put(&mut fields, 3, &self.certificate);
        }
        if let Some(told) = self.told {
            put(&mut fields, 4, &true);
            if told == ProxyProtocol::V1 {
                put(&mut fields, 5, &true);
            }
        }
        fields
    }

    fn read(key: RouteKey, fields: &Fields) -> Result<Self, Unreadable> {
        Ok(Self {
            key,
            service: get(fields, 2)?,
            certificate: get_or(fields, 3, None)?,
            told: match (get_or(fields, 4, false)?, get_or(fields, 5, false)?) {
                (false, _) => None,
                (true, true) => Some(ProxyProtocol::V1),
                (true, false) => Some(ProxyProtocol::V2),
            },
        })
    }
}
