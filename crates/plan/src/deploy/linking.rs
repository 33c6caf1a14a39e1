//! What services of a deployment link to. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, ServiceId, WallTime};
use flocker_documents::ApiError;
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::{EngineKind, Link};

use super::{Existing, bad};
use crate::model::Decode as _;

/// How many ids are tried to find one whose address no other service has.
const ATTEMPTS: usize = 100;

/// An id whose address depends only on the name. Redis and others store their peers' addresses, and would not find
/// them again after `down` and a new deployment.
fn with_stable_address(id: ServiceId, name: &Name) -> ServiceId {
    let mut bytes = *id.as_bytes();
    bytes[13..].copy_from_slice(&blake3::hash(name.as_str().as_bytes()).as_bytes()[..3]);
    ServiceId::from_bytes(bytes)
}

/// The ids of all services by name, with new ones for those that are to be made.
pub fn ids<'a>(
    deployment: &'a Deployment,
    existing: &'a Existing,
    now: WallTime,
    mut random: impl FnMut() -> [u8; 10],
) -> BTreeMap<&'a Name, ServiceId> {
    let mut ids: BTreeMap<&Name, ServiceId> =
        existing.services.iter().map(|(name, s)| (name, s.id)).collect();
    let mut addresses: BTreeSet<_> = ids.values().map(|id| Link::address_of(*id)).collect();
    for draft in &deployment.services {
        let mut new = || ServiceId::new(now, random());
        ids.entry(&draft.name).or_insert_with(|| {
            let mut id = new();
            if draft.engine.options().ensemble().is_some() {
                id = with_stable_address(id, &draft.name);
            }
            for _ in 0..ATTEMPTS {
                if addresses.insert(Link::address_of(id)) {
                    break;
                }
                id = new();
            }
            id
        });
    }
    ids
}

/// What runs a service, with what it links to.
pub(super) fn engine(
    draft: &ServiceDraft,
    deployment: &Deployment,
    existing: &Existing,
    ids: &BTreeMap<&Name, ServiceId>,
) -> Result<EngineKind, ApiError> {
    let mut engine = draft.engine.clone();
    let EngineKind::Container(container) = &mut engine else { return Ok(engine) };
    for (alias, name) in &draft.links {
        let planned = deployment.services.iter().find(|s| s.name == *name).map(|s| &s.engine);
        let there = || existing.services.get(name).map(|s| &s.engine);
        let (Some(service), Some(other)) = (ids.get(name), planned.or_else(there)) else {
            let what = format!("service {} links to {name}, which does not exist", draft.name);
            return Err(bad(what).hint("add it to the file, or deploy it first"));
        };
        let port = other.container().and_then(|container| container.port);
        let Some(port) = port.filter(|port| *port != 0) else {
            let what = format!("service {} links to {name}, whose port is unknown", draft.name);
            return Err(bad(what)
                .hint(format!("{name} must be a container that declares its port in 'expose'")));
        };
        container.links.insert(alias.clone(), Link { service: *service, port });
    }
    Ok(engine)
}

#[cfg(test)]
mod tests {
    use flocker_model::ContainerSpec;

    use super::*;
    use crate::deploy::tests::{after, deployment, name, run};

    /// `web` links to `db`.
    fn linked(port: Option<u16>) -> Deployment {
        let mut deployment = deployment();
        let container = ContainerSpec { image: "db:1".into(), port, ..ContainerSpec::default() };
        let db = &mut deployment.services[0];
        (db.name, db.engine) = (name("db"), EngineKind::Container(Box::new(container)));
        let web = ServiceDraft {
            name: name("web"),
            volume: None,
            links: [("database".to_owned(), name("db"))].into(),
            ..db.clone()
        };
        deployment.routes.clear();
        deployment.services.push(web);
        deployment
    }

    #[test]
    fn a_link_leads_to_the_services_own_port_and_stays() {
        let first = run(&linked(Some(5432)), &Existing::default()).expect("plans");
        let [db, web] = &first.services[..] else { panic!("{:?}", first.services) };
        let links = &web.engine.container().expect("a container").links;
        assert_eq!(links["database"], Link { service: db.id, port: 5432 });
        assert!(run(&linked(Some(5432)), &after(&first)).expect("plans").services.is_empty());
        // The one that it links to need not be in the same file.
        let mut alone = linked(Some(5432));
        alone.services.remove(0);
        assert!(run(&alone, &after(&first)).expect("plans").services.is_empty());
        let error = run(&alone, &Existing::default()).expect_err("refused").to_string();
        assert!(error.contains("db, which does not exist"), "{error}");
        let error = run(&linked(None), &Existing::default()).expect_err("refused");
        assert!(error.hint.contains("'expose'"), "{error:?}");
    }

    #[test]
    fn no_two_services_have_one_address() {
        let mut numbers = [1, 1, 1, 2].into_iter();
        let deployment = linked(Some(1));
        let existing = Existing::default();
        let random = || [numbers.next().expect("no more is needed"); 10];
        let ids = ids(&deployment, &existing, WallTime::from_millis(1), random);
        let addresses: BTreeSet<_> = ids.values().map(|id| Link::address_of(*id)).collect();
        assert_eq!(addresses.len(), 2);
    }
}
