//! The manual's examples, by which the model itself is checked.

use super::*;

const HOME: Url = Url::Http(HOSTS[0], "");
const ADMIN: Url = Url::Http(HOSTS[0], "/admin");
const HEALTH: Url = Url::Http(HOSTS[0], "/admin/health");
const ALIAS: Url = Url::Http(HOSTS[2], "");
const PORT: Url = Url::Tcp(PORTS[0]);
const PASSWORD: (Guard, bool) = (Guard::Password, true);

fn route(service: Name, rule: &[(Guard, bool)]) -> Route {
    Route { service, rule: rule.iter().copied().collect() }
}

fn deploy<const N: usize>(site: &Site, routes: [(Url, Route); N]) -> Site {
    let mut file = File::first();
    file.services.remove("panel");
    file.routes = routes.into();
    site.deployed(&file)
}

fn shown(site: &Site, url: Url) -> String {
    Vec::from_iter(site.access(url).iter().map(Access::to_string)).join(" or ")
}

#[test]
fn a_route_ends_with_its_file_and_an_added_one_stays() {
    let first = deploy(&Site::default(), [(HOME, route(MAIN, &[])), (PORT, route(MAIN, &[]))]);
    assert_eq!(shown(&first, PORT), "open to site");
    let second = deploy(&first.with_route(ALIAS)[0], []);
    assert_eq!(shown(&second, HOME), "not served");
    assert_eq!(shown(&second, PORT), "not served");
    assert_eq!(shown(&second, ALIAS), "open to site");
    assert_eq!(shown(&second.without_route(ALIAS), ALIAS), "not served");
}

#[test]
fn a_longer_path_inherits_each_restriction_that_it_does_not_lift() {
    let routes = [
        (HOME, route(MAIN, &[PASSWORD, (Guard::Addresses, true)])),
        (ADMIN, route("panel", &[])),
        (HEALTH, route(MAIN, &[(Guard::Password, false)])),
    ];
    let site = deploy(&Site::default(), routes);
    assert_eq!(shown(&site, ADMIN), "behind basic-auth and allow to panel");
    assert_eq!(shown(&site, HEALTH), "behind allow to site");
}

#[test]
fn a_host_that_was_added_earlier_gets_a_restriction_and_not_its_exception() {
    let added = deploy(&Site::default(), []).with_route(ALIAS).remove(0);
    let routes =
        [(ADMIN, route(MAIN, &[PASSWORD])), (HEALTH, route(MAIN, &[(Guard::Password, false)]))];
    let site = deploy(&added.down(), routes);
    assert_eq!(shown(&site, HEALTH), "open to site");
    assert_eq!(shown(&site, ALIAS), "open to site");
    assert_eq!(shown(&site, Url::Http(HOSTS[2], "/admin/health")), "behind basic-auth to site");
}

#[test]
fn a_way_back_after_down_lifts_no_restriction() {
    let open = deploy(&Site::default(), [(HOME, route(MAIN, &[]))]);
    let restricted =
        deploy(&open, [(HOME, route(MAIN, &[])), (ADMIN, route("panel", &[PASSWORD]))]);
    let outcomes = restricted.down().returned(&open, &[MAIN].into(), false);
    assert!(!outcomes.is_empty());
    for site in outcomes {
        assert_eq!(shown(&site, HOME), "open to site");
        assert_eq!(shown(&site, ADMIN), "not served");
        assert_eq!(shown(&site.without_route(ADMIN), ADMIN), "open to site");
    }
}

#[test]
fn a_way_back_keeps_what_an_added_host_had_from_a_closed_path() {
    let closed = deploy(&Site::default(), [(ADMIN, route("panel", &[PASSWORD]))]);
    let earlier = deploy(&closed, []).with_route(ALIAS).remove(0);
    let later = deploy(&earlier, [(HEALTH, route(MAIN, &[]))]);
    for present in [later.down(), later] {
        for site in present.returned(&earlier, &[MAIN].into(), false) {
            let copy = Url::Http(HOSTS[2], "/admin/health");
            assert_eq!(shown(&site, copy), "behind basic-auth to site");
        }
    }
}
