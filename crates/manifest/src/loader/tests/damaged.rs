//! Damaged projects either load or are refused with an error that says where.

use proptest::prelude::*;

use super::*;

const COMPOSE: &str = "\
include: [base.yaml]
x-common: &common {image: 'shop:${TAG:-1}', env_file: .env}
services:
  db:
    <<: *common
    healthcheck: {test: [CMD, ready], interval: 2s}
    volumes: ['data:/data', './init:/init:ro']
    secrets: [{source: key, mode: 0400}]
  web:
    extends: base
    environment: {GREETING: HELLO}
    ports: ['127.0.0.1:81-82:91-92']
    depends_on: {db: {condition: service_healthy}}
    deploy: {replicas: 2, resources: {limits: {memory: 1G}}}
    x-flocker: {routes: ['http://shop.example.com']}
volumes: {data: {x-flocker: {replicas: 2}}}
secrets: {key: {external: true}}
---
services: {web: {user: !reset null}}
";
const FILES: [(&str, &str); 3] = [
    ("compose.yaml", COMPOSE),
    ("base.yaml", "services:\n  base: {image: base, user: me, command: serve 'all'}\n"),
    (".env", "export TAG=2 # comment\nA=\"a\\n${TAG}\nb\"\nB='$x'\n"),
];

#[test]
fn the_undamaged_project_loads() {
    assert_eq!(project(&FILES).deployment.services.len(), 3);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_damaged_project_loads_or_has_an_error_in_one_of_its_files(
        file in 0..FILES.len(),
        at in any::<prop::sample::Index>(),
        length in 0..20_usize,
        junk in "[-a-z:={}\\[\\]&*!|>'\"#?$ \n,~<0-9]{0,12}",
    ) {
        let mut text = FILES[file].1.to_owned();
        let start = at.index(text.len());
        text.replace_range(start..(start + length).min(text.len()), &junk);
        let mut files = FILES;
        files[file].1 = &text;
        let is_error = |line: &String| {
            FILES.iter().any(|(name, _)| line.starts_with(&format!("error: {name}:")))
        };
        match load_with(&files, |_| {}) {
            Ok((project, _, found)) => {
                prop_assert!(!found.iter().any(is_error), "{found:?}");
                prop_assert_eq!(serde_json::from_value::<Project>(json!(project)).ok(), Some(project));
            }
            Err(found) => prop_assert!(found.iter().any(is_error), "{found:?}"),
        }
    }

    #[test]
    fn a_value_arrives_as_written_once_its_dollar_signs_are_doubled(value in "\\PC{0,40}") {
        let quoted = json!(value.replace('$', "$$")).to_string();
        let text = COMPOSE.replace("HELLO", &quoted);
        let project = project(&[("compose.yaml", &text), FILES[1], FILES[2]]);
        prop_assert_eq!(&service(&project, "web").environment["GREETING"], &value);
    }
}
