//! Sequences of changes to one project's routes, and who can reach what after each.

use std::time::Duration;

use flocker_base::ServiceId;
use flocker_manifest::route::rules::Restriction;
use flocker_manifest::route::{self, rules};
use flocker_model::{
    ContainerSpec, EngineKind, ProjectSpec, RouteKey, RouteSpec, SecretName, ServiceSpec,
};

use super::*;

/// Routes as `SERVICE URL [password|false|share|added|early]`, separated by commas. The service `blog` is another project's.
#[derive(Default)]
struct Cluster {
    routes: Vec<RouteSpec>,
    services: Vec<ServiceSpec>,
    projects: Vec<ProjectSpec>,
    stored: StoredRules,
    /// The URLs that a command has added before their service had a restriction.
    early: BTreeSet<String>,
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn service(own: &str) -> ServiceSpec {
    ServiceSpec {
        id: ServiceId::from_bytes([own.as_bytes()[0]; 16]),
        name: name(own),
        command: Vec::new(),
        environment: Default::default(),
        volume: None,
        health_path: None,
        stop_grace: Duration::ZERO,
        engine: EngineKind::Container(ContainerSpec::default().into()),
        instances: 1,
        member: None,
        stopped: false,
        restarts: 0,
        secrets: Vec::new(),
    }
}

impl Cluster {
    fn of(text: &str) -> Self {
        let mut cluster = Self::default();
        let lines = Vec::from_iter(text.split(", ").map(|line| Vec::from_iter(line.split(' '))));
        for (project, own) in [("shop", "web"), ("shop", "admin"), ("blog", "blog")] {
            let (mut spec, mut all) = (service(own), rules::Rules::default());
            for words in lines.iter().filter(|words| words[0] == own) {
                let mut key: RouteKey = route::parse(words[1]).unwrap();
                let mut rule = Rule::default();
                match words.get(2).copied() {
                    Some("password") => rule.basic_auth = SecretName::new("staff").ok(),
                    Some("share") => rule.share_with = vec![name("blog")],
                    Some("false") => rule.lifts = BTreeSet::from([Restriction::BasicAuth]),
                    Some("early") => cluster.early.extend([words[1].to_owned()]),
                    Some("added") => key = rules::inheriting(&key),
                    _ => {}
                }
                if rule != Rule::default() {
                    key = rules::with_rule(&key);
                    all.0.insert(rules::url(&key), rule);
                }
                let certificate = SecretName::new("tls").ok();
                cluster.routes.push(RouteSpec { key, service: spec.id, certificate, told: None });
            }
            // As the loader does, each route of a file has an entry once its host is restricted.
            for own in cluster.routes.iter_mut().filter(|route| route.service == spec.id) {
                if !all.fits(&own.key) && !text.contains("before") {
                    own.key = rules::with_rule(&own.key);
                    all.0.entry(rules::url(&own.key)).or_default();
                }
            }
            all.store(&mut spec.engine);
            let mut record = ProjectSpec::new(name(project));
            record.services.insert(name(own), name(own));
            cluster.projects.push(record);
            cluster.services.push(spec);
        }
        cluster
    }

    fn sites(&self) -> Sites<'_> {
        Sites::new(&mut self.routes.iter(), &mut self.services.iter(), &mut self.projects.iter())
            .with_stored(self.stored.clone())
            .with_added(&self.early)
    }

    fn change(&mut self, text: &str, authority: &Authority) -> String {
        let after = Self::of(text);
        let review = review(&self.sites(), after.sites(), &[Some(&name("shop"))], authority);
        *self = Self { stored: review.stored, ..after };
        review.warnings.join("\n")
    }

    fn deploy(&mut self, text: &str) -> String {
        let own = text.split(", ").filter(|line| !line.starts_with("blog"));
        let words = own.filter_map(|line| Some((line.split(' ').next()?, line.split(' ').nth(1)?)));
        let (services, urls) = words.map(|(own, url)| (name(own), url.to_owned())).unzip();
        self.change(text, &Authority::Deployment { services, urls })
    }

    fn access(&self, url: &str) -> String {
        let sites = self.sites();
        match sites.in_force().find(Address::of_url(url).unwrap()) {
            None => "unrouted".to_owned(),
            Some((_, target)) => match &target.rule {
                Ok(rule) if rule.restricts() => "password".to_owned(),
                Ok(_) => sites.name_of(target.service).unwrap().to_string(),
                Err(why) => format!("{why:?}"),
            },
        }
    }
}

const SITE: &str = "web http://a.x, web http://a.x/admin password";

#[test]
fn a_route_that_is_added_to_a_copy_has_what_its_service_inherits_in_the_file() {
    let mut cluster = Cluster::of("web http://a.x password, admin http://b.x added");
    let key: RouteKey = route::parse("http://a.x/api").unwrap();
    crate::copies::note_route(&mut cluster.services[1].engine, &key, &[]);
    cluster.routes.retain(|route| rules::inherits(&route.key));
    for project in &mut cluster.projects {
        project.cloned_from = Some(name("original"));
    }
    assert_eq!(cluster.access("http://b.x/api/users"), "password");
    assert_eq!(cluster.access("http://b.x/page"), "admin");
}

#[test]
fn the_addresses_that_release_0_5_leaves_open_are_named() {
    let cluster = Cluster::of(
        "web http://a.x password, web http://b.x early, web http://c.x added, admin http://a.x/api",
    );
    assert_eq!(cluster.sites().guarded_by_inheritance(), ["http://a.x/api", "http://b.x"]);
}

#[test]
fn going_back_after_down_keeps_each_restriction() {
    for (last, earlier, url, expected) in [
        (SITE, "web http://a.x", "http://a.x/admin/users", "password"),
        (SITE, "web http://a.x", "http://a.x/page", "web"),
        (SITE, "web http://a.x, admin http://a.x/admin", "http://a.x/admin", "password"),
        (SITE, "web http://a.x, web http://a.x/admin/log", "http://a.x/admin/log", "password"),
        (SITE, "web https://a.x", "https://a.x/admin", "password"),
        ("web https://a.x password", "web http://a.x, web https://a.x", "http://a.x", "password"),
        ("web https://a.x password", "web http://a.x/api", "http://a.x/api", "password"),
        (SITE, "web http://*.x", "http://a.x/admin", "password"),
        (SITE, "web http://*.x", "http://a.x/page", "web"),
        (SITE, "admin http://a.x", "http://a.x/admin", "NoService"),
        ("web http://a.x password", "web http://a.x", "http://a.x", "password"),
        ("web http://*.x password", "web http://b.x", "http://b.x", "password"),
    ] {
        // Release 0.4 has stored no rules.
        for mut cluster in [Cluster::of(last), Cluster::default()] {
            if cluster.routes.is_empty() {
                cluster.deploy(last);
            }
            assert_eq!(cluster.change("", &Authority::Removal), "");
            let warnings = cluster.change(earlier, &Authority::GoingBack);
            assert_eq!(cluster.access(url), expected, "{last} -> {earlier}");
            assert!(warnings.contains("access rules") || warnings.contains("closed"), "{warnings}");
        }
    }
}

#[test]
fn an_open_path_of_a_restricted_host_returns_open() {
    let routes = "web http://a.x password, web http://a.x/health false";
    let mut cluster = Cluster::of(routes);
    cluster.change("", &Authority::Removal);
    assert_eq!(cluster.change(routes, &Authority::GoingBack), "");
    assert_eq!(cluster.access("http://a.x/health"), "web");
}

#[test]
fn a_path_without_its_service_stays_closed_until_it_is_named() {
    let mut cluster = Cluster::default();
    cluster.deploy("web http://a.x, admin http://a.x/admin password");
    let warnings = cluster.change("web http://a.x", &Authority::GoingBack);
    assert!(warnings.ends_with("flocker route rm http://a.x/admin"), "{warnings}");
    assert_eq!(cluster.deploy("web http://a.x"), "");
    assert_eq!(cluster.access("http://a.x/admin"), "NoService");
    let removed = Some("http://a.x/admin".to_owned());
    let warnings = cluster.change("web http://a.x", &Authority::RouteCommand { removed });
    assert!(warnings.contains("every client reaches service web"), "{warnings}");
    assert!(cluster.stored.is_empty());
}

#[test]
fn a_deployment_says_what_it_opens_and_which_host_it_drops() {
    for (next, expected) in [
        (SITE, ""),
        (
            "web http://a.x",
            "http://a.x/admin is no longer restricted: every client reaches service web there",
        ),
        ("web http://a.x/admin password", "a.x is no longer served"),
        (
            "web http://a.x, web http://a.x/admin password, web http://a.x/admin/log false",
            "http://a.x/admin/log is no longer restricted: every client reaches service web there",
        ),
        (
            "web http://a.x, web http://a.x/admin password, web http://b.x",
            "the route http://b.x reaches service web without the access rules of http://a.x/admin",
        ),
        (
            "web http://a.x, web http://a.x/admin password, web http://b.x/admin/log",
            "the route http://b.x/admin/log reaches service web without the access rules of http://a.x/admin",
        ),
        ("web http://a.x, web http://a.x/admin password, web http://b.x/public", ""),
    ] {
        let mut cluster = Cluster::default();
        assert_eq!(cluster.deploy(SITE), "");
        assert_eq!(cluster.deploy(next), expected);
    }
}

#[test]
fn an_added_route_has_the_restrictions_of_its_service() {
    for (routes, url, expected) in [
        ("web http://b.x added", "http://b.x/page", "web"),
        ("web http://b.x early", "http://b.x/page", "web"),
        ("web http://b.x early", "http://b.x/admin", "password"),
        ("web http://b.x early, blog http://b.x/admin/log", "http://b.x/admin/log", "password"),
        ("admin http://a.x/admin/log, admin http://b.x early", "http://b.x/admin/log", "password"),
        ("admin http://a.x/admin/log, admin http://b.x early", "http://b.x/page", "admin"),
        ("web http://b.x added", "http://b.x/admin", "password"),
        ("web http://b.x/admin/log added", "http://b.x/admin/log", "password"),
        ("web http://b.x added, blog http://b.x/admin", "http://b.x/admin", "blog"),
        ("web http://a.x before", "http://a.x/page", "web"),
        ("web http://a.x before, web http://c.x password", "http://a.x/page", "web"),
        ("web http://b.x added, web http://c.x password", "http://b.x/page", "password"),
        ("web http://a.x added, web http://c.x password", "http://a.x/page", "password"),
    ] {
        let cluster = Cluster::of(&format!("web http://a.x/admin password, {routes}"));
        assert_eq!(cluster.access(url), expected, "{routes}: {url}");
    }
}

#[test]
fn a_restriction_covers_everything_below_it() {
    for (routes, url, expected) in [
        ("web http://a.x password, admin http://a.x/api", "http://a.x/api/users", "password"),
        ("web http://a.x password, admin http://a.x/api false", "http://a.x/api", "admin"),
        (
            "web http://a.x password, admin http://a.x/api false, web http://a.x/api/v2",
            "http://a.x/api/v2",
            "web",
        ),
        ("web http://a.x/ad password, admin http://a.x/admin", "http://a.x/admin", "admin"),
        ("web http://a.x password, blog http://a.x/blog", "http://a.x/blog", "password"),
        ("web http://a.x password, blog http://a.x/blog false", "http://a.x/blog", "blog"),
        ("web http://*.x password, admin http://a.x", "http://a.x", "password"),
        ("web http://*.x password, admin http://a.x/api", "http://a.x/api", "password"),
        ("web http://*.x password, admin http://a.b.x", "http://a.b.x", "admin"),
        ("web https://a.x password, admin http://a.x/api", "http://a.x/api", "password"),
    ] {
        assert_eq!(Cluster::of(routes).access(url), expected, "{routes}");
    }
}

#[test]
fn a_route_below_a_closed_path_inherits_its_restriction() {
    let mut cluster = Cluster::default();
    cluster.deploy("admin http://a.x/admin password");
    let warnings = cluster.deploy("web http://a.x, web http://a.x/admin/log");
    assert!(warnings.contains("http://a.x/admin/log inherits the restrictions"), "{warnings}");
    assert_eq!(cluster.access("http://a.x/admin"), "NoService");
    assert_eq!(cluster.access("http://a.x/admin/log"), "password");
}

#[test]
fn only_the_owner_of_a_shared_host_can_return_to_it() {
    let mut cluster = Cluster::of("web http://a.x share, blog http://a.x/blog");
    cluster.change("blog http://a.x/blog", &Authority::Removal);
    let root = route::parse("http://a.x").unwrap();
    let obstacle = |project| cluster.sites().obstacle(&root, Some(&name(project)));
    assert_eq!(obstacle("shop"), None);
    assert!(obstacle("other").is_some());
}

#[test]
fn an_added_route_has_a_restriction_that_is_only_stored() {
    let mut cluster = Cluster::default();
    cluster.deploy(SITE);
    cluster.change("", &Authority::Removal);
    cluster.change("web http://a.x", &Authority::GoingBack);
    let command = Authority::RouteCommand { removed: None };
    cluster.change("web http://a.x, web http://b.x added", &command);
    assert_eq!(
        [cluster.access("http://b.x/admin"), cluster.access("http://b.x")],
        ["password", "web"]
    );
}

#[test]
fn a_deployment_names_what_it_opens_under_another_scheme_or_below_a_closed_path() {
    for (last, next, url) in [
        ("web https://a.x password", "web http://a.x", "http://a.x"),
        (
            "admin http://a.x/admin password",
            "web http://a.x/admin/log false",
            "http://a.x/admin/log",
        ),
    ] {
        let mut cluster = Cluster::default();
        cluster.deploy(last);
        let warnings = cluster.deploy(next);
        assert!(warnings.contains(&format!("{url} is no longer restricted")), "{warnings}");
    }
}

#[test]
fn going_back_keeps_what_an_added_route_had_from_a_closed_path() {
    let earlier = "web http://b.x early";
    for is_down in [false, true] {
        let mut cluster = Cluster::default();
        cluster.deploy("admin http://a.x/admin password");
        cluster.deploy("web http://a.x/admin/log, web http://b.x early");
        assert_eq!(cluster.access("http://b.x/admin/log"), "password");
        if is_down {
            cluster.change("", &Authority::Removal);
        }
        cluster.change(earlier, &Authority::GoingBack);
        assert_eq!(cluster.access("http://b.x/admin/log"), "password");
        assert_eq!(cluster.access("http://b.x/page"), "web");
        let warnings = cluster.deploy(earlier);
        assert!(warnings.contains("http://b.x/admin/log is no longer restricted"), "{warnings}");
    }
}

#[test]
fn a_route_that_is_added_to_a_copy_has_restrictions_from_outside_its_file() {
    let mut other_project = Cluster::of("blog http://a.x password, web http://b.x added");
    let mut removed_service = Cluster::of("admin http://a.x password");
    removed_service.change("web http://b.x added", &Authority::Removal);
    for cluster in [&mut other_project, &mut removed_service] {
        let key: RouteKey = route::parse("http://a.x/api").unwrap();
        crate::copies::note_route(&mut cluster.services[0].engine, &key, &[]);
        cluster.projects[0].cloned_from = Some(name("original"));
        assert_eq!(cluster.access("http://b.x/api/users"), "password");
        assert_eq!(cluster.access("http://b.x/page"), "web");
    }
}

#[test]
fn a_route_that_is_added_to_a_copy_has_what_its_original_gets_from_a_wildcard() {
    let mut cluster =
        Cluster::of("blog http://*.x password, web http://a.x, admin http://b.y added");
    cluster.projects[1] = ProjectSpec::new(name("copy"));
    cluster.projects[1].services.insert(name("web"), name("admin"));
    cluster.projects[1].cloned_from = Some(name("shop"));
    assert_eq!(cluster.access("http://b.y"), "password");
}
