//! Builds the proxy's route table from the map, the known masters and the local instances. Pure.

use std::collections::{HashMap, HashSet};

use flocker_agent::context::routes::Serving;
use flocker_base::{Epoch, ServiceId, StoreId, VolumeId};
use flocker_gossip::model::{NetworkMode, RouteKey, RouteSpec, SecretName, ServiceSpec};
use flocker_manifest::route::rules::Address;
use flocker_proxy::{Callers, Place, RouteTable};

pub(crate) mod certificates;
pub(crate) mod primaries;
pub mod rules;

use certificates::Credential;

/// What the routes lead to, as this node knows it.
pub(crate) struct Known<'a> {
    /// The ready instances of services with volumes here.
    pub(crate) serving: &'a HashMap<ServiceId, Serving>,
    /// Where services without volumes are served, a place an instance.
    pub(crate) shared: HashMap<ServiceId, Vec<Place>>,
    /// The nodes that answer nobody.
    pub(crate) silent: HashSet<StoreId>,
    /// What this node can prove itself with.
    pub(crate) certificates: HashMap<SecretName, Credential>,
}

/// Makes the table. A service with a volume is local where it serves, else with the newest master known; while
/// that is this node and nothing serves, its requests are held. One without is wherever an instance is. One
/// that is stopped is nowhere.
pub(crate) fn route_table<'a>(
    me: StoreId,
    routes: impl Iterator<Item = &'a RouteSpec>,
    services: impl Iterator<Item = &'a ServiceSpec>,
    known: Known<'_>,
    master: impl Fn(VolumeId) -> Option<(Epoch, StoreId)>,
) -> RouteTable {
    let Known { serving, mut shared, silent, certificates } = known;
    let mut table = RouteTable { silent, ..RouteTable::default() };
    for RouteSpec { key, service, certificate, told } in routes {
        if let Some(version) = told {
            table.told.insert(*service, *version);
        }
        // `Sites::apply` replaces the entries of the hosts that have rules.
        let host = || Address::of(key).map_or("", |address| address.host).to_owned();
        match (key, certificate.as_ref().map(|secret| certificates.get(secret))) {
            (RouteKey::HttpHost(_), _) => drop(table.hosts.insert(host(), *service)),
            (RouteKey::TcpPort(port), _) => drop(table.ports.insert(*port, *service)),
            (RouteKey::TlsName(_), None) => drop(table.tls_names.insert(host(), *service)),
            (RouteKey::TlsName(_), Some(Some(Credential::Tls(certificate)))) => {
                table.tls_names.insert(host(), *service);
                table.certificates.insert(host(), certificate.clone());
            }
            (RouteKey::Said { protocol, port, name }, certificate) => {
                let callers = table.callers.entry(*port).or_insert_with(|| Callers::new(*protocol));
                // Of two protocols the one that is listened for has the port.
                if callers.protocol == *protocol {
                    callers.names.insert(name.clone(), *service);
                    match certificate.flatten() {
                        Some(Credential::Tls(certificate)) => callers.certify(Some(certificate)),
                        // A port has one: clients see it before they say whom they want.
                        Some(Credential::Ssh(key)) => {
                            callers.ssh_key.get_or_insert_with(|| key.clone());
                        }
                        None => {}
                    }
                }
            }
            // The service would get TLS that it does not speak.
            (RouteKey::TlsName(_), Some(_)) => {}
        }
    }
    for service in services {
        table.names.insert(service.id, service.name.to_string());
        if let Some(container) = service.engine.container().filter(|it| !it.ports.is_empty()) {
            table.exposed.insert(service.id, container.ports.clone());
        }
        let mode = service.engine.container().map(|it| it.options.network_mode);
        if matches!(mode, Some(None | Some(NetworkMode::Internal))) {
            table.apart.insert(service.id);
        }
        if service.stopped {
            table.services.insert(service.id, Place::Stopped);
            continue;
        }
        let Some(volume) = service.volume_id() else {
            table.shared.insert(service.id, shared.remove(&service.id).unwrap_or_default());
            continue;
        };
        let known = master(volume);
        let here = serving
            .get(&service.id)
            .filter(|s| known.is_none_or(|(epoch, store)| store == me || epoch <= s.epoch));
        let place = match (here, known) {
            (Some(s), _) => Place::Local { address: s.address, epoch: s.epoch },
            (None, Some((_, store))) if store != me => Place::Remote { node: store },
            _ => Place::Unknown,
        };
        table.services.insert(service.id, place);
    }
    table
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flocker_base::{Name, WallTime};
    use flocker_gossip::model::{EngineKind, VolumeMount};

    use super::*;

    const fn store(n: u8) -> StoreId {
        StoreId::from_bytes([n; 16])
    }

    fn service() -> ServiceSpec {
        ServiceSpec {
            id: ServiceId::new(WallTime::from_millis(1), [2; 10]),
            name: Name::new("tally").expect("a name"),
            command: vec!["tally".into()],
            environment: Default::default(),
            volume: Some(VolumeMount {
                volume: VolumeId::new(WallTime::from_millis(1), [1; 10]),
                path: "/data".into(),
            }),
            health_path: None,
            stop_grace: Duration::from_secs(1),
            engine: EngineKind::Process,
            instances: 1,
            member: None,
            stopped: false,
            restarts: 0,
            secrets: Vec::new(),
        }
    }

    fn place(serving: Option<u64>, master: Option<(u64, u8)>) -> Place {
        place_of(&service(), serving, master)
    }

    fn place_of(service: &ServiceSpec, serving: Option<u64>, master: Option<(u64, u8)>) -> Place {
        let address = "127.0.0.1:9".parse().expect("an address");
        let serving = serving
            .map(|c| (service.id, Serving { address, epoch: Epoch::new(0, c) }))
            .into_iter()
            .collect();
        let master = |_| master.map(|(c, s)| (Epoch::new(0, c), store(s)));
        let (none, one) = (std::iter::empty(), std::iter::once(service));
        let known = Known {
            serving: &serving,
            shared: HashMap::new(),
            silent: HashSet::new(),
            certificates: HashMap::new(),
        };
        let table = route_table(store(1), none, one, known, master);
        table.services[&service.id]
    }

    #[test]
    fn a_service_without_a_volume_is_wherever_an_instance_is() {
        let web = ServiceSpec { volume: None, instances: 2, ..service() };
        let other = ServiceId::new(WallTime::from_millis(1), [3; 10]);
        let places = vec![Place::Remote { node: store(2) }, Place::Remote { node: store(3) }];
        let shared = [(web.id, places.clone()), (other, places.clone())].into();
        let (serving, certificates) = (&HashMap::new(), HashMap::new());
        let known = Known { serving, shared, silent: HashSet::new(), certificates };
        let services = [&web].into_iter();
        let table = route_table(store(1), std::iter::empty(), services, known, |_| None);
        assert_eq!((table.shared, table.services.len()), ([(web.id, places)].into(), 0));
    }

    #[test]
    fn requests_go_where_the_newest_epoch_serves() {
        let address = "127.0.0.1:9".parse().expect("an address");
        let local = |c| Place::Local { address, epoch: Epoch::new(0, c) };
        assert_eq!(place(Some(3), Some((3, 1))), local(3));
        assert_eq!(place(Some(3), None), local(3), "not announced yet");
        assert_eq!(place(Some(4), Some((3, 2))), local(4), "the old master's word is past");
        assert_eq!(place(Some(3), Some((4, 2))), Place::Remote { node: store(2) });
        assert_eq!(place(None, Some((4, 2))), Place::Remote { node: store(2) });
        assert_eq!(place(None, Some((4, 1))), Place::Unknown, "starting here");
        assert_eq!(place(None, None), Place::Unknown);
        let stopped = ServiceSpec { stopped: true, ..service() };
        assert_eq!(
            place_of(&stopped, Some(3), Some((3, 1))),
            Place::Stopped,
            "though it still runs"
        );
    }
}
