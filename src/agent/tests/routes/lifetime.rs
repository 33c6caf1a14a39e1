//! How long a route and its restriction last, through the command line.

use flocker_proxy::{Htpasswd, RouteTable};
use flocker_records::view::sites_of;
use flocker_routes::table::rules;

use crate::agent::wiring::testing::TestCluster;
use crate::api::Operations as _;

const ADMIN: &str = "{url: http://a.x/admin, allow: 10.0.0.1}";

/// Services with their routes.
pub(super) fn file(services: &[(&str, &str)]) -> String {
    let line = |(name, routes): &(&str, &str)| {
        format!("  {name}: {{image: app, expose: [1], x-flocker: {{routes: [{routes}]}}}}\n")
    };
    format!("services:\n{}", String::from_iter(services.iter().map(line)))
}

/// The routes that the proxy gets for hosts with rules. None may be closed for a problem.
pub(super) fn in_force(cluster: &TestCluster) -> String {
    let view = cluster.nodes[0].cx.map_view();
    let mut passwords = |_: &_| Err::<Htpasswd, _>(String::new());
    let (routes, problems) =
        rules::apply(&sites_of(&view), &mut RouteTable::default(), &mut passwords);
    assert_eq!(problems, []);
    let line = |route: &flocker_proxy::HttpRoute| {
        let is_restricted = route.allow.is_some() || route.forward_auth.is_some();
        let access = if route.is_closed {
            " closed"
        } else if is_restricted {
            " restricted"
        } else {
            ""
        };
        format!("{}{}{access}", route.host, route.path)
    };
    Vec::from_iter(routes.iter().map(line)).join(", ")
}

pub(super) async fn run(cluster: &TestCluster, line: &str) -> String {
    cluster.nodes[0].run(&format!("flocker {line}")).await.unwrap()
}

#[tokio::test]
async fn a_rollback_after_down_keeps_a_restriction_until_a_deployment_names_it() {
    let cluster = TestCluster::with_containers(1).await;
    let open = file(&[("web", "http://a.x")]);
    cluster.up(&open).await;
    cluster.up(&file(&[("web", &format!("http://a.x, {ADMIN}"))])).await;
    run(&cluster, "down -p test --yes").await;
    assert!(run(&cluster, "route ls").await.contains("http://a.x/admin is closed"));
    let said = run(&cluster, "rollback --all --to 1 -p test --yes").await;
    assert!(said.contains("http://a.x/admin keeps its access rules"), "{said}");
    assert_eq!(in_force(&cluster), "a.x/, a.x/admin restricted");

    let plan = cluster.try_up_as("test", &open, |request| request.plan = true).await.unwrap();
    assert!(format!("{plan:?}").contains("http://a.x/admin is no longer restricted"), "{plan:?}");
    assert_eq!(in_force(&cluster), "a.x/, a.x/admin restricted");
    cluster.up(&open).await;
    assert_eq!(in_force(&cluster), "");
}

#[tokio::test]
async fn a_restricted_path_whose_service_is_gone_stays_closed_until_it_is_removed() {
    for removal in ["rollback --all -p test --yes", "service rm admin --yes"] {
        let cluster = TestCluster::with_containers(1).await;
        cluster.up(&file(&[("web", "http://a.x")])).await;
        cluster.settle().await;
        cluster.up(&file(&[("web", "http://a.x"), ("admin", ADMIN)])).await;
        let said = run(&cluster, removal).await;
        assert!(removal.starts_with("service") || said.contains("flocker route rm"), "{said}");
        assert_eq!(in_force(&cluster), "a.x/, a.x/admin closed");
        assert_eq!(cluster.nodes[0].api.status().await.unwrap().attention, []);

        let said = run(&cluster, "route rm http://a.x/admin").await;
        assert!(said.contains("every client reaches service web"), "{said}");
        assert_eq!(in_force(&cluster), "");
    }
}

#[tokio::test]
async fn an_added_route_stays_and_has_the_restrictions_of_its_service() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("web", "")])).await;
    run(&cluster, "route add http://a.x web").await;
    cluster.up(&file(&[("web", ADMIN)])).await;
    assert_eq!(in_force(&cluster), "a.x/, a.x/admin restricted");
    let said = run(&cluster, "route add http://b.x web").await;
    assert!(said.contains("http://b.x/admin is restricted: allow"), "{said}");
    let all = "a.x/, a.x/admin restricted, b.x/, b.x/admin restricted";
    assert_eq!(in_force(&cluster), all);
    run(&cluster, "down -p test --yes").await;
    cluster.up(&file(&[("web", ADMIN)])).await;
    assert_eq!(in_force(&cluster), all);

    cluster.up(&file(&[("web", &format!("http://b.x, {ADMIN}"))])).await;
    assert_eq!(in_force(&cluster), "a.x/, a.x/admin restricted, b.x/");
    assert_eq!(cluster.nodes[0].cx.map_view().routes().count(), 3);
}

#[tokio::test]
async fn the_owner_of_a_shared_host_returns_after_down() {
    let cluster = TestCluster::with_containers(1).await;
    let owner = file(&[("web", "{url: http://a.x, share-with: blog}")]);
    cluster.up(&owner).await;
    cluster.try_up_as("blog", &file(&[("posts", "http://a.x/blog")]), |_| {}).await.unwrap();
    run(&cluster, "down -p test --yes").await;
    cluster.try_up_as("other", &owner.replace("web", "thief"), |_| {}).await.unwrap_err();
    cluster.up(&owner).await;
    assert_eq!(in_force(&cluster), "a.x/, a.x/blog");
}

#[tokio::test]
async fn forward_auth_names_a_service_of_its_own_project_first() {
    let cluster = TestCluster::with_containers(1).await;
    let protected = ("web", "{url: http://a.x, forward-auth: auth}");
    let error = cluster.try_up(&file(&[protected])).await.unwrap_err();
    assert!(error.message.contains("names service auth, which does not exist"), "{error}");
    cluster.try_up_as("other", &file(&[("auth", "")]), |_| {}).await.unwrap();
    cluster.up(&file(&[protected, ("auth", "")])).await;
    assert_eq!(in_force(&cluster), "a.x/ restricted");
    let listed = run(&cluster, "route ls").await;
    assert!(listed.contains("forward-auth test-auth/"), "{listed}");
}

#[tokio::test]
async fn maintenance_outlasts_down_and_bad_settings_change_nothing() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    cluster.up(&file(&[("web", "http://a.x, 'tcp://:7000'")])).await;
    for (options, expected) in [("--allow office", "office"), ("--retry-after 0s", "a second")] {
        let error =
            node.run(&format!("flocker maintenance on -p test {options}")).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    assert!(run(&cluster, "maintenance ls").await.contains("no project"));
    let said = run(&cluster, "maintenance on -p test --allow 10.0.0.1").await;
    assert!(said.contains("still reach the project through tcp://:7000"), "{said}");
    assert!(run(&cluster, "status").await.contains("project test is in maintenance"));
    let is_served = || {
        node.cx.refresh_routes();
        node.cx.proxy.route_stats().iter().any(|(url, ..)| url == "http://a.x")
    };
    run(&cluster, "down -p test --yes").await;
    assert!(is_served());
    run(&cluster, "maintenance off -p test").await;
    assert!(!is_served());
}

#[tokio::test]
async fn a_check_refuses_the_rules_that_are_too_many_to_deploy() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let path = node.directory.path().join("compose.yaml");
    for (count, fits) in [(100, true), (400, false)] {
        let redirect = |number| {
            format!("{{url: http://a.x/old/page-{number}, redirect: http://b.x/new/page-{number}}}")
        };
        let text = file(&[("web", &Vec::from_iter((0..count).map(redirect)).join(", "))]);
        flocker_base::durable::write_plain(&path, text.as_bytes(), 0o600).unwrap();
        let checked =
            node.run(&format!("flocker deploy --check -p test -f {}", path.display())).await;
        assert_eq!(
            (checked.is_ok(), cluster.try_up(&text).await.is_ok()),
            (fits, fits),
            "{checked:?}"
        );
    }
}

#[tokio::test]
async fn a_service_that_takes_the_name_of_the_asked_one_opens_nothing() {
    let cluster = TestCluster::with_containers(1).await;
    let auth = file(&[("auth", "")]);
    cluster.try_up_as("sso", &auth, |_| {}).await.unwrap();
    cluster.up(&file(&[("web", "{url: http://a.x, forward-auth: {service: auth}}")])).await;
    assert_eq!(in_force(&cluster), "a.x/ restricted");
    let said = run(&cluster, "down -p sso --yes").await;
    assert!(said.contains("http://a.x is closed from now on"), "{said}");
    cluster.try_up_as("other", &auth, |_| {}).await.unwrap();
    let view = cluster.nodes[0].cx.map_view();
    assert!(view.services().any(|service| service.spec.name.as_str() == "auth"));
    let (_, problems) =
        rules::apply(&sites_of(&view), &mut RouteTable::default(), &mut |_| Err(String::new()));
    assert!(problems[0].1.contains("no longer exists in its project"), "{problems:?}");
}

#[tokio::test]
async fn a_rollback_does_not_replace_a_restriction_with_an_earlier_one() {
    let cluster = TestCluster::with_containers(1).await;
    cluster
        .up(&file(&[("web", "http://a.x, {url: http://a.x/admin/log, allow: 10.0.0.0/8}")]))
        .await;
    cluster.up(&file(&[("web", &format!("http://a.x, {ADMIN}"))])).await;
    run(&cluster, "down -p test --yes").await;
    run(&cluster, "rollback --all --to 1 -p test --yes").await;
    let rules = cluster.nodes[0].api.status_report().await.unwrap().route_rules;
    assert_eq!(rules["http://a.x/admin/log"].allow, rules["http://a.x/admin"].allow);
}

#[tokio::test]
async fn a_route_that_is_added_below_a_restriction_inherits_it() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("web", &format!("http://a.x, {ADMIN}")), ("logs", "")])).await;
    let said = run(&cluster, "route add http://a.x/admin/log logs").await;
    assert!(said.contains("http://a.x/admin/log is restricted: allow"), "{said}");
    assert_eq!(in_force(&cluster), "a.x/, a.x/admin restricted, a.x/admin/log restricted");
}

#[tokio::test]
async fn a_rollback_after_down_brings_back_only_the_added_routes_that_were_not_removed() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("web", "")])).await;
    run(&cluster, "route add http://kept.x web").await;
    run(&cluster, "route add http://removed.x web").await;
    cluster.up(&file(&[("web", "http://a.x")])).await;
    run(&cluster, "route rm http://removed.x").await;
    run(&cluster, "down -p test --yes").await;
    run(&cluster, "rollback --all -p test --yes").await;
    let listed = run(&cluster, "route ls").await;
    assert!(listed.contains("kept.x") && !listed.contains("removed.x"), "{listed}");
}

#[tokio::test]
async fn a_route_that_returns_below_another_kind_of_restriction_has_both() {
    let cluster = TestCluster::with_containers(1).await;
    let log = "http://a.x, {url: http://a.x/admin/log, forward-auth: auth}";
    cluster.up(&file(&[("web", log), ("auth", "")])).await;
    cluster.up(&file(&[("web", &format!("http://a.x, {ADMIN}")), ("auth", "")])).await;
    run(&cluster, "down -p test --yes").await;
    run(&cluster, "rollback --all --to 1 -p test --yes").await;
    let rules = cluster.nodes[0].api.status_report().await.unwrap().route_rules;
    let rule = &rules["http://a.x/admin/log"];
    assert!(rule.forward_auth.is_some() && !rule.allow.is_empty(), "{rule}");
}

#[tokio::test]
async fn every_added_host_gets_what_its_service_inherits() {
    let cluster = TestCluster::with_containers(1).await;
    let api = "{url: http://z.x/api, forward-auth: auth}";
    let front = "{url: http://z.x, allow: 10.0.0.1}";
    cluster.up(&file(&[("front", front), ("web", api), ("auth", "")])).await;
    run(&cluster, "route add http://a.x web").await;
    run(&cluster, "route add http://b.x web").await;
    let rules = cluster.nodes[0].api.status_report().await.unwrap().route_rules;
    for url in ["http://a.x/api", "http://b.x/api"] {
        assert!(rules[url].forward_auth.is_some() && !rules[url].allow.is_empty(), "{url}");
    }
}
