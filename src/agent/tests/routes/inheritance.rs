//! A restriction covers the longer paths, and the host names that commands add.

use super::lifetime::{file, in_force, run};
use crate::agent::wiring::testing::TestCluster;
use crate::api::Operations as _;

const SITE: &str = "{url: http://a.x, allow: 10.0.0.1}";

/// The rule in effect, as status shows it.
async fn rule(cluster: &TestCluster, url: &str) -> String {
    let rules = cluster.nodes[0].api.status_report().await.unwrap().route_rules;
    rules.get(url).map(ToString::to_string).unwrap_or_default()
}

#[tokio::test]
async fn a_longer_path_has_the_restriction_of_its_host_unless_it_lifts_it() {
    let cluster = TestCluster::with_containers(1).await;
    let api = "http://a.x/api, {url: http://a.x/api/health, allow: false}";
    let reply = cluster.try_up(&file(&[("web", SITE), ("api", api)])).await.unwrap();
    assert!(format!("{reply:?}").contains("http://a.x/api inherits the restrictions"), "{reply:?}");
    assert_eq!(in_force(&cluster), "a.x/ restricted, a.x/api restricted, a.x/api/health");

    run(&cluster, "route add http://b.x api").await;
    assert_eq!(rule(&cluster, "http://b.x/api").await, "allow 10.0.0.1/32");
    cluster.up(&file(&[("web", "http://a.x"), ("api", api)])).await;
    assert!(!in_force(&cluster).contains("restricted"));
}

#[tokio::test]
async fn each_restriction_is_inherited_apart_and_login_pages_are_exempt() {
    let cluster = TestCluster::with_containers(1).await;
    let site = "{url: http://a.x, allow: 10.0.0.1, trusted-proxies: 10.0.1.1, forward-auth: auth, \
        share-with: blog}";
    let api = "{url: http://a.x/any, trusted-proxies: 0.0.0.0/0, forward-auth: false}, \
        {url: http://a.x/own, allow: 10.0.0.2}";
    cluster.up(&file(&[("web", site), ("api", api), ("auth", "http://a.x/login")])).await;
    cluster.try_up_as("blog", &file(&[("posts", "http://a.x/blog")]), |_| {}).await.unwrap();
    let allow = "allow 10.0.0.1/32; trusted-proxies 10.0.1.1/32";
    for (url, expected) in [
        ("http://a.x/login", allow.to_owned()),
        ("http://a.x/any", format!("{allow}; forward-auth false")),
        ("http://a.x/own", "forward-auth auth/; allow 10.0.0.2/32".to_owned()),
        ("http://a.x/blog", format!("forward-auth auth/; {allow}")),
    ] {
        assert_eq!(rule(&cluster, url).await, expected, "{url}");
    }
    assert!(in_force(&cluster).contains("a.x/blog restricted"));
}

#[tokio::test]
async fn a_host_name_that_was_added_earlier_gets_the_restriction_also_after_down() {
    for goes_down in [false, true] {
        let cluster = TestCluster::with_containers(1).await;
        cluster.up(&file(&[("web", "http://a.x")])).await;
        run(&cluster, "route add http://b.x web").await;
        run(&cluster, "route add tcp://:7000 web").await;
        if goes_down {
            run(&cluster, "down -p test --yes").await;
        }
        let reply = cluster.try_up(&file(&[("web", SITE)])).await.unwrap();
        assert_eq!(in_force(&cluster), "a.x/ restricted, b.x/ restricted");
        assert!(format!("{reply:?}").contains("tcp://:7000 reaches service web"), "{reply:?}");

        cluster.up(&file(&[("web", "http://a.x")])).await;
        assert_eq!(in_force(&cluster), "");
    }
}

#[tokio::test]
async fn a_route_that_is_added_to_a_clone_has_what_the_original_inherits() {
    let cluster = TestCluster::with_containers(1).await;
    let text = file(&[("web", SITE), ("api", "http://a.x/api")]);
    cluster.up(&text).await;
    let source = crate::api::CloneSource::new("test".parse().unwrap(), None);
    cluster.try_up_as("copy", &text, |request| request.clone_from = Some(source)).await.unwrap();
    run(&cluster, "route add http://b.x copy-api").await;
    assert_eq!(rule(&cluster, "http://b.x/api").await, "allow 10.0.0.1/32");
}

#[tokio::test]
async fn a_rollback_after_down_does_not_bring_an_exception_back() {
    let cluster = TestCluster::with_containers(1).await;
    let routes = format!("{SITE}, {{url: http://a.x/health, allow: false}}");
    cluster.up(&file(&[("web", &routes)])).await;
    cluster.up(&file(&[("web", SITE)])).await;
    run(&cluster, "down -p test --yes").await;
    run(&cluster, "rollback --all --to 1 -p test --yes").await;
    assert_eq!(in_force(&cluster), "a.x/ restricted, a.x/health restricted");
}
