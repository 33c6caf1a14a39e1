//! A small directory for the fuzzer and for tests: a database, two web instances, and another project.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use flocker_base::{ServiceId, StoreId};

use crate::dns::message::encode;
use crate::{Details, Directory, Endpoint, Range, Service, State};

pub(crate) const DB: ServiceId = ServiceId::from_bytes([1; 16]);
pub(crate) const WEB: ServiceId = ServiceId::from_bytes([2; 16]);
pub(crate) const STRANGER: ServiceId = ServiceId::from_bytes([3; 16]);
pub(crate) const FIXED: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 5);
pub(crate) const READY: State = State {
    is_routable: true,
    is_healthy: true,
    is_settled: true,
    is_stopping: false,
    is_primary: false,
};

pub(crate) fn address(service: ServiceId, instance: u32) -> Ipv4Addr {
    let stateless = Range::default().instance_addresses(service, instance, 2).next();
    stateless.filter(|_| service != DB).unwrap_or(Range::default().service_address(service))
}

pub(crate) fn services() -> BTreeMap<ServiceId, Service> {
    let service = |(id, project, name): (ServiceId, &str, &str)| {
        let (network, is_db) = (format!("{project}_default"), id == DB);
        let service = Service {
            project: project.to_owned(),
            name: name.to_owned(),
            replicas: 1 + u16::from(id == WEB),
            fixed: is_db.then(|| (network.clone(), FIXED)).into_iter().collect(),
            networks: [(network, is_db.then(|| "sql".to_owned()).into_iter().collect())].into(),
            has_volume: is_db,
            is_direct: !is_db,
            is_expected: true,
            details: Some(Details::default()),
            ..Service::default()
        };
        (id, service)
    };
    [(DB, "shop", "db"), (WEB, "shop", "web"), (STRANGER, "other", "stranger")].map(service).into()
}

pub(crate) fn directory() -> Directory {
    let endpoints =
        [(DB, 0), (WEB, 0), (WEB, 1), (STRANGER, 0)].map(|(service, instance)| Endpoint {
            ports: vec![80],
            state: READY,
            ..Endpoint::new(service, StoreId::from_bytes([1; 16]), address(service, instance))
        });
    Directory::default().next(Range::default(), services(), endpoints.into())
}

pub(crate) fn query(name: &str, kind: u8) -> Vec<u8> {
    [
        vec![7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0],
        encode(name).unwrap_or_default(),
        vec![0, kind, 0, 1],
    ]
    .concat()
}
