//! The state of this node's routes: their credentials, and what cannot be served. It keeps the proxy's table up to date.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_agent::context::Context;
use flocker_agent::context::routes::{RouteProblems, Routes};
use flocker_agent::secrets::passwords;
use flocker_base::sync::locked;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{RouteKey, SecretName};
use flocker_gossip::sealing::SealingKey;
use flocker_manifest::route::rules::url;
use flocker_proxy::{HttpRoute, Place, RouteTable};
use flocker_records::lifecycle::Phase;
use flocker_records::view::{networks_of, sites_of};
use flocker_routes_core::sites::Sites;

use crate::acme::records::Acme;
use crate::maintenance;
use crate::table::certificates::Certificates;
use crate::table::rules::Problems;
use crate::table::{Known, primaries, route_table, rules};

/// What routes need of this node.
#[derive(Debug, Default)]
pub struct Ingress {
    pub(crate) closed: ClosedPorts,
    /// The routes whose rules this node cannot apply.
    pub closed_routes: Mutex<Problems>,
    /// Held while the proxy is given routes, so that older ones never replace newer.
    pub certificates: Mutex<Certificates>,
    /// The account and the certificates of automatic HTTPS, as the proxy last got them.
    pub acme: Mutex<Acme>,
    /// The hosts for which this node failed to obtain a certificate, each with the reason.
    pub acme_failures: Mutex<Vec<(String, String)>>,
}

impl Ingress {
    /// Runs [`rules::apply`] with the map's password files, and notes its problems.
    pub(crate) fn apply_rules(
        &self,
        view: &MapView,
        (sites, unshared): (&Sites<'_>, &BTreeMap<RouteKey, String>),
        table: &mut RouteTable,
        key: &dyn Fn() -> Result<SealingKey, String>,
    ) -> Vec<HttpRoute> {
        let mut files = BTreeMap::new();
        let (routes, mut problems) = rules::apply(sites, table, &mut |name: &SecretName| {
            files.entry(name.clone()).or_insert_with(|| passwords(view, name, key())).clone()
        });
        problems
            .extend(unshared.iter().map(|(key, why)| (url(key), format!("{}: {why}", url(key)))));
        *locked(&self.closed_routes) = problems;
        routes
    }
}

impl Routes for Ingress {
    fn refresh(&self, cx: &Context) {
        let mut certificates = locked(&self.certificates);
        let view = cx.map_view();
        let known = Known {
            serving: &cx.serving(),
            shared: cx.services.stateless.places(|store| cx.incarnation_of(store)),
            silent: cx.silent(),
            certificates: certificates.of(&view, || cx.certificate.sealing_key()),
        };
        let mut sites = sites_of(&view);
        let unshared = sites.drop_unshared();
        let dormant = maintenance::dormant_routes(&view);
        let shared = view.routes().map(|r| &r.spec).filter(|own| !unshared.contains_key(&own.key));
        let mut table = route_table(
            cx.me,
            shared.chain(&dormant),
            view.services().map(|s| &s.spec),
            known,
            |volume| cx.volumes.masters.of(volume),
        );
        for record in view.progress_records().filter(|it| it.spec.exited.is_some()) {
            let service = view.service(&record.spec.service).map(|it| &it.spec);
            if service.is_some_and(|it| matches!(cx.phase(it), Phase::Exited(_))) {
                table.shared.remove(&record.spec.service);
                table.services.insert(record.spec.service, Place::Stopped);
            }
        }
        let mut acme = locked(&self.acme);
        acme.refresh(&view, || cx.certificate.sealing_key());
        let acme_hosts = acme.apply(&mut table);
        let mut routes = self
            .apply_rules(&view, (&sites, &unshared), &mut table, &|| cx.certificate.sealing_key());
        maintenance::apply(&view, &sites, &dormant, &mut table, &mut routes);
        cx.proxy.set_outage_pages(maintenance::outage_pages(&view, &sites));
        locked(&cx.network.primaries)
            .iter()
            .for_each(|primary| primaries::apply(primary, &mut table, &mut routes));
        let elsewhere = view.nodes().filter(|it| it.region != cx.node.region).map(|it| it.store);
        cx.proxy.set_distant(elsewhere.chain(table.silent.iter().copied()));
        let http = cx.http_ports();
        let publishers =
            primaries::publishers(&networks_of(&view), &locked(&cx.network.primaries), &http);
        cx.proxy.set_publishers(publishers);
        cx.proxy.set_routes_with(&table, &routes);
        cx.proxy.set_acme_hosts(acme_hosts);
        cx.network.wake();
    }

    fn closed_ports(&self) -> BTreeMap<u16, String> {
        self.closed.list()
    }

    fn problems(&self, view: &MapView) -> RouteProblems {
        let certificates = locked(&self.certificates).trouble(view);
        let rules = locked(&self.closed_routes).clone();
        let orders = locked(&self.acme_failures).clone();
        RouteProblems { certificates, rules, orders }
    }
}

/// Why this node does not listen where routes and published ports want it to.
#[derive(Debug, Default)]
pub(crate) struct ClosedPorts {
    pub(crate) routed: Mutex<BTreeMap<u16, String>>,
    published: Mutex<BTreeMap<u16, String>>,
}

impl ClosedPorts {
    /// The ports and the reasons.
    pub(crate) fn list(&self) -> BTreeMap<u16, String> {
        let mut all = locked(&self.routed).clone();
        all.extend(locked(&self.published).clone());
        all
    }

    /// Records the published ports that cannot be opened, and why.
    pub(crate) fn note_published(&self, problems: BTreeMap<u16, String>) {
        let mut noted = locked(&self.published);
        for (port, why) in problems.iter().filter(|(port, why)| noted.get(port) != Some(why)) {
            tracing::warn!(port, why, "cannot listen on a published port");
        }
        *noted = problems;
    }

    pub(crate) fn close(&self, port: u16, why: &str) {
        if locked(&self.routed).insert(port, why.to_owned()).is_none_or(|before| before != why) {
            tracing::warn!(port, why, "cannot listen on a port that a route needs");
        }
    }
}
