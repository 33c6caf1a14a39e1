//! Finds the service for the name that a client logs in with, on a port that is routed by protocol.

use std::collections::HashMap;
use std::sync::Arc;

use flocker_base::{Protocol, ServiceId};
use rustls::ServerConfig;

use super::RouteEntry;
use crate::codec::ssh::key::SshKey;
use crate::routing::certificate::{self, Certificate};
use crate::routing::table::Callers;
use crate::service::Service;

/// A port's [`Callers`], as connections look them up.
#[derive(Clone, Debug)]
pub(crate) struct LoginTable {
    pub(crate) protocol: Protocol,
    names: HashMap<String, RouteEntry>,
    pub(crate) certificates: Vec<Certificate>,
    pub(crate) tls: Option<Arc<ServerConfig>>,
    pub(crate) ssh_key: Option<SshKey>,
}

impl LoginTable {
    /// Keeps what `former` knows of TLS if the certificates are the same: clients may resume.
    pub(crate) fn new(
        callers: &Callers,
        services: &HashMap<ServiceId, Arc<Service>>,
        former: Option<&Self>,
    ) -> Self {
        let names = callers.names.iter();
        let before = |name: &str| former.and_then(|former| former.names.get(name));
        let names = names
            .filter_map(|(name, id)| {
                Some((name.clone(), RouteEntry::anew(services.get(id)?, before(name))))
            })
            .collect();
        let (protocol, certificates) = (callers.protocol, callers.certificates.clone());
        let same = former.filter(|it| it.protocol == protocol && it.certificates == certificates);
        let tls = match same {
            Some(former) => former.tls.clone(),
            None => certificate::for_callers(protocol, &certificates).unwrap_or_else(|error| {
                tracing::error!(%error, %protocol, "cannot offer TLS");
                None
            }),
        };
        Self { protocol, names, certificates, tls, ssh_key: callers.ssh_key.clone() }
    }

    /// The service of the first name.
    pub(crate) fn first(&self) -> Option<Arc<Service>> {
        self.names.iter().min_by_key(|(name, _)| *name).map(|(_, found)| Arc::clone(&found.service))
    }

    /// The service that the first of these names means.
    pub(crate) fn find(&self, names: &[String]) -> Option<Arc<Service>> {
        let found = names.iter().find_map(|name| self.names.get(name))?;
        found.note_connection();
        Some(Arc::clone(&found.service))
    }

    /// Its routes, as deployment files have them.
    pub(crate) fn routes(&self, port: u16) -> impl Iterator<Item = (String, &RouteEntry)> {
        let url = move |name: &str| self.protocol.url(name, port);
        self.names.iter().map(move |(name, found)| (url(name), found))
    }

    /// All that can be asked for, each once.
    pub(crate) fn services(&self) -> Vec<Arc<Service>> {
        let mut all: Vec<_> = self.names.values().map(|it| Arc::clone(&it.service)).collect();
        all.sort_by_key(|service| Arc::as_ptr(service).addr());
        all.dedup_by(|one, other| Arc::ptr_eq(one, other));
        all
    }

    pub(crate) fn has(&self, service: &Arc<Service>) -> bool {
        self.names.values().any(|one| Arc::ptr_eq(&one.service, service))
    }
}
