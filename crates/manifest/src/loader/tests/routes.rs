//! Paths, wildcards and rules of routes.

use super::*;
use crate::route::rules::Rules;

fn with_routes(routes: &str) -> Outcome {
    let certificate = if routes.contains("https://tls") { ", certificate: tls" } else { "" };
    one(&format!(
        "secrets: {{users: {{external: true}}}}
services:\n  web: {{image: app, x-flocker: {{routes: [{routes}]{certificate}}}}}"
    ))
}

#[test]
fn every_route_on_a_restricted_host_depends_on_the_label() {
    let routes = "http://a, http://b, 'http://*.C', {url: http://d, redirect: http://a},
      {url: http://A/Admin/, basic-auth: users, allow: ['10.0.0.0/8, ::1', '::ffff:1.2.3.4']}";
    let project = with_routes(routes).unwrap().0;
    let keys = Vec::from_iter(project.deployment.routes.iter().map(ToString::to_string));
    assert_eq!(keys, ["http://*.c", "http://a/", "http://a/Admin/", "http://b", "http://d/"]);
    let mut options = service(&project, "web").engine.options().clone();
    let stored = concat!(
        r#"{"http://a":{},"http://a/Admin":{"basic_auth":"users","#,
        r#""allow":["10.0.0.0/8","::1/128","1.2.3.4/32"]},"#,
        r#""http://d":{"redirect":{"to":"http://a","status":308,"keep_path":true}}}"#
    );
    assert_eq!((options.label(Rules::LABEL), Rules::of(&options).0.len()), (Some(stored), 3));
    options.set_label(Rules::LABEL, Some(stored.replace("allow", "deny")));
    assert_eq!(Rules::of(&options), Rules::default(), "a rule of a later release");
}

#[test]
fn false_is_stored_in_a_form_that_release_0_5_reads() {
    let routes = "{url: http://a/b, basic-auth: false, allow: 10.0.0.1, forward-auth: 'false'}";
    let project = with_routes(routes).unwrap().0;
    let options = service(&project, "web").engine.options().clone();
    let stored = concat!(
        r#"{"http://a/b":{"allow":["10.0.0.1/32"]},"#,
        r#""http://a/b basic-auth":{},"http://a/b forward-auth":{}}"#
    );
    assert_eq!(options.label(Rules::LABEL), Some(stored));
    let rules = Vec::from_iter(Rules::of(&options).0.values().map(ToString::to_string));
    assert_eq!(rules, ["allow 10.0.0.1/32; basic-auth false; forward-auth false"]);
}

#[test]
fn mistakes_and_contradictions_are_named_without_passwords() {
    for (routes, expected) in [
        ("'http://a/api/*'", "remove the '*'"),
        ("'http://a.*.b'", "first label"),
        ("'http://a//b'", "cannot contain"),
        ("'http://a/%61'", "a path consists of"),
        ("'http://anna:hunter2@a'", "belong in the secret"),
        ("{allow: 10.0.0.1}", "'url' is missing"),
        ("{url: http://a, basic-auth: 'anna:hunter2'}", "name of a secret"),
        ("{url: http://a, basic-auth: hunter2}", "not defined"),
        ("{url: http://a, basic_auth: users}", "basic-auth"),
        ("{url: http://a, basic-auth: }", "is empty"),
        ("{url: http://a, allow: []}", "is empty"),
        ("{url: http://a, allow: true}", "not an address"),
        ("{url: 'tcp://:5', allow: false}", "only http://"),
        (
            "{url: http://a, basic-auth: users}, {url: http://a/b, strip-prefix: true, basic-auth: false}",
            "opens what",
        ),
        ("{url: http://a, allow: [' ']}", "is empty"),
        ("{url: http://a, allow: 10.0.0.1/8}", "one address or"),
        ("{url: http://a, allow: 10.0.0.0/33}", "prefix length"),
        ("{url: http://a, allow: 10.0.0.1, trusted-proxies: 0.0.0.0/0}", "every client"),
        ("{url: 'tcp://:5', allow: 10.0.0.1}", "only http://"),
        ("{url: https://a, allow: 10.0.0.1}", "passes TLS through"),
        ("{url: http://a, forward-auth: }", "needs a 'service'"),
        ("{url: http://a, forward-auth: {path: /verify}}", "needs a 'service'"),
        ("{url: http://a, forward-auth: 'http://auth:9091/verify'}", "name of a service"),
        ("{url: http://a, forward-auth: {service: auth, path: verify}}", "a path"),
        ("{url: http://a, forward-auth: {service: auth, headers: Host}}", "cannot be copied"),
        ("{url: http://a, forward-auth: {service: auth, headers: 'a:b'}}", "cannot be copied"),
        ("{url: http://a, forward-auth: {service: auth, header: a}}", "headers"),
        ("{url: https://a, forward-auth: auth}", "passes TLS through"),
        ("https://a/b", "passes TLS through"),
        ("{url: http://a, strip-prefix: true}", "no path"),
        ("{url: http://a/b, strip-prefix: true, redirect: /c}", "contradicts"),
        ("{url: http://a, redirect-status: 301}", "need a 'redirect'"),
        ("{url: http://a, redirect: example.com}", "a URL or a path"),
        ("{url: http://a, redirect: 'http://b?c'}", "keep-path"),
        ("{url: http://a, redirect: https://a}", "loop"),
        ("{url: http://a/b, redirect: /c}, {url: http://a/c, redirect: /b}", "loop"),
        ("http://a, {url: http://a/, allow: 10.0.0.1}", "also assigned"),
        ("http://tls/api, {url: https://tls, basic-auth: users}", "opens what"),
        (
            "{url: http://a/b, strip-prefix: true, allow: 10.0.0.1}, {url: http://a/c, basic-auth: users}",
            "opens what",
        ),
        ("http://tls, {url: https://tls/admin, basic-auth: users}", "opens what"),
        (
            "{url: http://a/b, strip-prefix: true}, {url: http://a/c, basic-auth: users}",
            "opens what",
        ),
        ("http://a, {url: http://a/c, strip-prefix: true, basic-auth: users}", "opens what"),
    ] {
        let errors = with_routes(routes).expect_err(routes).join("\n");
        assert!(errors.contains(expected) && !errors.contains("hunter2"), "{routes}: {errors}");
    }
}

#[test]
fn exceptions_and_redirects_that_end_are_no_contradictions() {
    for routes in [
        "{url: http://a, basic-auth: users}, {url: http://a/health, basic-auth: false}",
        "{url: http://a, basic-auth: users}, {url: http://a/api, strip-prefix: true}",
        "{url: http://tls, basic-auth: users}, {url: https://tls, basic-auth: users}, http://tls/a",
        "{url: http://a, redirect: /app}, http://a/app",
        "{url: http://tls, redirect: https://tls}, {url: https://tls, basic-auth: users}",
        "'https://*.a'",
    ] {
        assert_eq!(with_routes(routes).err(), None, "{routes}");
    }
}

#[test]
fn an_override_adds_to_a_route_and_lifts_nothing_by_omission() {
    let password = "{url: 'http://a/', basic-auth: users}";
    for (base, over, expected) in [
        ("http://a", password, "basic-auth users"),
        (password, "http://A", "basic-auth users"),
        (password, "{url: http://a, basic-auth: false}", "basic-auth false"),
        (password, "{url: http://a, allow: 10.0.0.1}", "basic-auth users; allow 10.0.0.1/32"),
        (
            "{url: http://a, allow: [10.0.0.1]}",
            "{url: http://a, allow: [10.0.0.2]}",
            "allow 10.0.0.2/32",
        ),
        (
            password,
            "{url: http://a, basic-auth: !reset null, allow: 10.0.0.1}",
            "allow 10.0.0.1/32",
        ),
    ] {
        let file = |route| {
            format!(
                "services: {{web: {{image: app, x-flocker: {{routes: [{route}]}}}}}}\n\
                 secrets: {{users: {{external: true}}}}"
            )
        };
        let project =
            project(&[("compose.yaml", &file(base)), ("compose.override.yaml", &file(over))]);
        let rules = Rules::of(service(&project, "web").engine.options());
        assert_eq!(rules.0["http://a"].to_string(), expected, "{base} + {over}");
        assert_eq!(project.deployment.routes.len(), 1);
    }
}

#[test]
fn compatibility_names_a_built_image_with_an_underscore() {
    let file = "name: app\nservices: {web: {build: .}}";
    let project = project(&[
        ("compose.yaml", file),
        (".env", "COMPOSE_COMPATIBILITY=true"),
        ("Dockerfile", ""),
    ]);
    assert_eq!(service(&project, "web").engine.container().unwrap().image, "app_web");
}
