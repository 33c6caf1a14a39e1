//! Routes whose records have arrived only in part.

use flocker_proxy::{Certificate, RouteTable};
use flocker_records::view::sites_of;
use flocker_routes::sites::hosts;
use flocker_routes::table::rules;
use flocker_routes_core::sites::Sites;

use crate::agent::wiring::testing::TestCluster;
use crate::manifest::route::rules::{Rules, needs_rule};

const FILE: &str = "services:
  web:
    image: app
    expose: [1]
    x-flocker:
      routes: [http://a.x, 'http://*.x', {url: http://a.x/admin, allow: 10.0.0.1}, {url: http://b.x, allow: 10.0.0.1}]";

#[tokio::test]
async fn automatic_https_has_the_same_rules_and_opens_no_other_path() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&FILE.replace("[http://a.x, ", "[")).await;
    let (view, web) = (cluster.nodes[0].cx.map_view(), cluster.nodes[0].service("web").id);
    let key = rcgen::KeyPair::generate().unwrap();
    let signed = rcgen::CertificateParams::new(["*.x".to_owned()]).unwrap().self_signed(&key);
    let pem = signed.unwrap().pem() + &key.serialize_pem();
    let mut table = RouteTable::default();
    for host in ["a.x", "*.x"] {
        table.hosts.insert(host.into(), web);
        table.tls_names.insert(host.into(), web);
        table.certificates.insert(host.into(), Certificate::from_pem(pem.as_bytes()).unwrap());
    }
    let (routes, _) = rules::apply(&sites_of(&view), &mut table, &mut |_| Err(String::new()));
    let secure = routes.iter().filter(|route| route.is_tls);
    let secure = Vec::from_iter(secure.map(|own| (&*own.host, &*own.path, own.allow.is_some())));
    assert_eq!(secure, [("*.x", "/", false), ("a.x", "/admin", true), ("b.x", "/", true)]);
    assert!(table.hosts.is_empty() && table.tls_names.is_empty());
}

#[tokio::test]
async fn no_subset_of_a_deployments_records_opens_a_restricted_address() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(FILE).await;
    let (view, new) = (cluster.nodes[0].cx.map_view(), cluster.nodes[0].service("web"));
    assert!(view.routes().all(|route| needs_rule(&route.key)), "an older node would serve one");
    assert_eq!(hosts(&view), ["*.x", "a.x", "b.x"].map(|host| (host.to_owned(), false)).into());
    let mut old = new.clone();
    Rules::default().store(&mut old.engine);
    for service in [None, Some(&old), Some(&new)] {
        for subset in 0..16 {
            let arrived = view.routes().enumerate().filter(|(index, _)| subset & (1 << index) != 0);
            let sites = Sites::new(
                &mut arrived.map(|(_, route)| &route.spec),
                &mut service.into_iter(),
                &mut std::iter::empty(),
            );
            let mut passwords = |_: &flocker_gossip::model::SecretName| Err(String::new());
            let (routes, problems) =
                rules::apply(&sites, &mut RouteTable::default(), &mut passwords);
            for host in ["a.x", "b.x"] {
                let longest = |host: &str| routes.iter().rfind(|route| route.host == host);
                let route = longest(host).or_else(|| longest("*.x"));
                assert!(
                    route.is_none_or(|own| own.allow.is_some() || own.users.is_some()),
                    "{route:?}"
                );
            }
            assert!(subset != 15 || problems.is_empty() == (service == Some(&new)), "{problems:?}");
        }
    }
}
