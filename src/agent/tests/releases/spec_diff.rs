//! Every setting appears in the plan, and only those of the container restart it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::state::stateless;
use flocker_api::private::Hide as _;
use flocker_base::{Name, ServiceId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{
    Behaviour, ContainerSpec, EngineKind, ServiceSpec, VolumeMount, VolumePolicy,
};
use flocker_plan::deploy::{Existing, Plan};
use flocker_plan::model::{self, Decode as _};
use flocker_records::{lifecycle, spec_hash};
use flocker_releases_core::spec_diff::{Line, changes, of_links, of_service, of_volume};
use serde_json::{Value, json};

use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::api::{ChangeKind, FieldChange, ProjectOutcome, ServiceState};

fn service(environment: &[(&str, &str)]) -> ServiceSpec {
    let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    ServiceSpec {
        id: ServiceId::from_bytes([1; 16]),
        name: Name::new("tally").expect("a name"),
        command: ["sh", "-c", "echo it's $HOME"].map(str::to_owned).into(),
        environment: environment.iter().map(pair).collect::<BTreeMap<_, _>>(),
        volume: Some(VolumeMount { volume: VolumeId::from_bytes([2; 16]), path: "/data".into() }),
        health_path: None,
        stop_grace: Duration::from_secs(90),
        engine: EngineKind::Process,
        instances: 1,
        member: None,
        stopped: false,
        restarts: 0,
        secrets: Vec::new(),
    }
}

fn texts(changes: &[FieldChange]) -> Vec<String> {
    let or = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let text = |it: &FieldChange| format!("{}: {} > {}", it.field, or(&it.before), or(&it.after));
    changes.iter().map(text).collect()
}

#[test]
fn a_definition_is_told_in_the_words_of_its_file() {
    let lines: Vec<_> = of_service(&service(&[("A", "b")]), "data").into_iter().collect();
    let shown: Vec<_> = lines
        .into_iter()
        .map(Line::exposed)
        .map(|it| format!("{}={}", it.name, it.value))
        .collect();
    let command = r"command=sh -c 'echo it'\''s $HOME'";
    let rest = ["environment.A=b", "volumes=data:/data", "stop_grace_period=1m 30s"];
    assert_eq!(shown, [&["engine=process", command][..], &rest].concat());
}

#[test]
fn only_what_differs_is_told_and_no_secret() {
    let old = service(&[("A", "b"), ("DB_PASSWORD", "x"), ("URL", "pg://me:pw@db/x"), ("C", "d")]);
    let mut new = service(&[("A", "c"), ("DB_PASSWORD", "y"), ("URL", "pg://me:pw@db/x")]);
    let image = ContainerSpec { image: "shop:2".to_owned(), ..ContainerSpec::default() };
    new.engine = EngineKind::Container(Box::new(image));
    let (old, new) = (of_service(&old, "data"), of_service(&new, "data"));
    let hidden = |mut changes: Vec<FieldChange>| {
        for change in &mut changes {
            change.hide();
        }
        texts(&changes)
    };
    assert_eq!(
        hidden(changes(&old, &new)),
        [
            "engine: process > container",
            "image: - > shop:2",
            "environment.A: (hidden) > (changed, hidden)",
            "environment.DB_PASSWORD: (hidden) > (changed, hidden)",
            "restart: - > always",
            "default variables: - > HOST, PORT, links",
            "environment.C: (hidden) > -",
        ]
    );
    assert!(changes(&new, &new).is_empty());
    let made = hidden(changes(&[], &new)).join("\n");
    assert!(made.contains("environment.URL: - > (hidden)") && !made.contains("pw"), "{made}");
}

#[test]
fn a_volumes_policy_is_compared_too() {
    let mut policy = VolumePolicy::default();
    let old = of_volume(&policy);
    (policy.local_replicas, policy.size_limit) = (2, Some(5));
    let changes = texts(&changes(&old, &of_volume(&policy)));
    assert_eq!(changes, ["replicas: 1 > 2", "size: - > 5 bytes"]);
}

const LABEL: &str = "org.flocker.behaviour";

/// A container whose optional parts exist, so that their fields can be changed.
fn container() -> ServiceSpec {
    let second = Duration::from_secs(1);
    let label = r#"{"primary":{"name":"db","test":["true"],"follow":true},"update_delay_ms":1000,"schedule":"* * * * *"}"#;
    let engine = json!({"container": {
        "image": "db",
        "ports": [1, 2],
        "port": 1,
        "check": {"test": ["NONE"], "interval": second, "timeout": second, "retries": 1, "start_period": second},
        "options": {
            "config": {"Labels": {LABEL: label}},
            "depends_on": [{"service": "other", "condition": "started"}],
            "mounts": [{"source": {"volume": {}}, "target": "/data"}],
        },
    }});
    ServiceSpec { engine: serde_json::from_value(engine).unwrap(), volume: None, ..service(&[]) }
}

/// [`container`] with another value at `PART.FIELD`, as a deployment stores it.
fn changed(path: &str, value: Value) -> ServiceSpec {
    let old = container();
    let mut service = json!(old);
    let mut label = json!(old.options().behaviour());
    let (part, field) = path.split_once('.').unwrap();
    let container = &mut service["engine"]["container"];
    let object = match part {
        "container" => container,
        "check" | "options" => &mut container[part],
        "drain" => &mut container["options"][part],
        "mount" => &mut container["options"]["mounts"][0],
        "part" => &mut container["options"]["mounts"][0]["source"]["volume"],
        "label" => &mut label,
        "primary" => &mut label[part],
        _ => &mut service,
    };
    object[field] = value;
    let mut new: ServiceSpec = serde_json::from_value(service).expect(path);
    if let Some(options) = new.engine.options_mut() {
        options.change_behaviour(|stored| *stored = serde_json::from_value(label).expect(path));
    }
    model::inherit_baseline(&mut new, Some(&old));
    new
}

/// Each with a new value and its name in the plan.
fn policy_settings() -> Vec<(&'static str, Value, &'static str)> {
    vec![
        ("service.stop_grace", json!(Duration::ZERO), "stop_grace_period"),
        ("service.instances", json!(2), "instances"),
        ("options.runs_hooks", json!(true), "runs snapshot hooks"),
        ("options.pull_policy", json!("never"), "pull_policy"),
        ("drain.ends_sessions", json!(true), "carry-sessions"),
        ("drain.password_files", json!({"me": "/run/me"}), "password-files"),
        ("drain.timeout_ms", json!(5), "drain-timeout"),
        ("label.direct", json!(false), "direct"),
        ("label.member_of", json!("db"), "member-of"),
        ("label.member_of", json!(""), "member-of"),
        ("label.primary", Value::Null, "primary.name"),
        ("label.update_delay_ms", json!(0), "update_config.delay"),
        ("label.update_parallelism", json!(0), "update_config.parallelism"),
        ("label.schedule", json!("0 * * * *"), "schedule"),
        ("primary.name", json!("leader"), "primary.name"),
        ("primary.test", json!(["false"]), "primary.test"),
        ("primary.follow", json!(false), "primary.follow"),
    ]
}

fn container_settings() -> Vec<(&'static str, Value, &'static str)> {
    let id = ServiceId::from_bytes([3; 16]);
    let span = || json!(Duration::from_secs(2));
    vec![
        ("service.command", json!(["new"]), "command"),
        ("service.environment", json!({"A": "b"}), "environment.A"),
        ("service.volume", json!(service(&[]).volume), "volumes"),
        ("service.health_path", json!("/"), "health"),
        ("service.engine", json!("process"), "engine"),
        ("service.secrets", json!([{"secret": "a", "target": "/a", "mode": 256}]), "secrets"),
        ("container.image", json!("new"), "image"),
        ("container.pin", json!({"id": "ab"}), "image_id"),
        ("container.entrypoint", json!([]), "entrypoint"),
        ("container.user", json!("me"), "user"),
        ("container.working_dir", json!("/"), "working_dir"),
        ("container.port", json!(2), "main port"),
        ("container.ports", json!([1, 3]), "expose"),
        ("container.memory", json!(1), "mem_limit"),
        ("container.cpus", json!(1), "cpus"),
        ("container.check", Value::Null, "healthcheck.test"),
        ("container.links", json!({"db": {"service": id, "port": 1}}), "links.db"),
        ("check.test", json!(["CMD", "true"]), "healthcheck.test"),
        ("check.interval", span(), "healthcheck.interval"),
        ("check.timeout", span(), "healthcheck.timeout"),
        ("check.retries", json!(2), "healthcheck.retries"),
        ("check.start_period", span(), "healthcheck.start_period"),
        ("options.mounts", json!([]), "mount /data"),
        ("options.root_member", json!("data"), "first volume"),
        ("options.pinned", json!(true), "pinned"),
        ("options.restart", json!("unset"), "restart"),
        ("options.job", json!(true), "job"),
        ("options.depends_on", json!([]), "depends_on.other"),
        ("options.global", json!(true), "instances"),
        ("options.network_of", json!("other"), "network of"),
        ("options.platform", json!("linux/arm64"), "platform"),
        ("options.config", json!({"Labels": {"a": "b"}}), "docker.Labels"),
        ("options.host_config", json!({"Init": true}), "docker.Init"),
        ("options.network_mode", json!("internal"), "network_mode"),
        ("options.peers", json!({"db": id}), "peers.db"),
        ("mount.target", json!("/new"), "mount /new"),
        ("mount.read_only", json!(true), "mount /data"),
        ("part.member", json!("new"), "mount /data"),
        ("part.subpath", json!("new"), "mount /data"),
        ("part.initial", json!("empty"), "nocopy /data"),
        ("label.plain", json!(true), "default variables"),
        ("label.optional", json!(["other"]), "depends_on.other"),
        ("label.inherited", json!(["retries"]), "healthcheck from image"),
        ("label.cluster_socket", json!(true), "docker-socket"),
        ("label.addresses", json!({"back": "10.0.0.2"}), "ipv4_address.back"),
        ("label.plain_directory", json!(true), "storage"),
        ("label.on_demand", json!(true), "schedule"),
        ("label.schedule", Value::Null, "schedule"),
    ]
}

/// The hashes that decide whether a job, a stateless service and one with a volume start again.
fn hashes(service: &ServiceSpec) -> [u64; 3] {
    let view = MapView::default();
    let single = ServiceSpec { instances: 1, ..service.clone() };
    let with_volume = spec_hash::spec_hash(&view, &single).definition;
    [lifecycle::revision(service), stateless::definition(&view, service), with_volume]
}

#[test]
fn the_plan_names_each_setting_and_a_policy_restarts_nothing() {
    let old = container();
    for (settings, restarts) in [(policy_settings(), false), (container_settings(), true)] {
        for (path, value, name) in settings {
            let new = changed(path, value);
            let lines = |own| [of_service(own, "data"), of_links(own, |_| None)].concat();
            let plan = changes(&lines(&old), &lines(&new));
            assert!(plan.iter().any(|change| change.field == name), "{path}: {plan:?}");
            assert!(!format!("{plan:?}").contains("org.flocker"), "{path}: {plan:?}");
            for (before, after) in hashes(&old).into_iter().zip(hashes(&new)) {
                assert_eq!(before != after, restarts, "{path}");
            }
        }
    }
}

/// Fields are found through `Debug`, because some of these structs cannot be matched exhaustively.
#[test]
fn every_field_is_in_one_of_the_tables() {
    const NO_SETTINGS: &str = "service.id service.name service.member service.stopped \
        service.restarts container.options options.drain options.network_of_id \
        options.listen_within mount.source label.recognized";
    let service = container();
    let options = service.options();
    let container = service.engine.container().unwrap();
    let parts = [
        ("service", format!("{service:#?}")),
        ("container", format!("{container:#?}")),
        ("check", format!("{:#?}", container.check.as_ref().unwrap())),
        ("options", format!("{options:#?}")),
        ("drain", format!("{:#?}", options.drain)),
        ("mount", format!("{:#?}", options.mounts[0])),
        ("part", format!("{:#?}", options.mounts[0].part().unwrap())),
        ("label", format!("{:#?}", Behaviour::default())),
        ("primary", format!("{:#?}", options.policy().primary.unwrap())),
    ];
    let mut fields = BTreeSet::new();
    for (part, text) in parts {
        let lines = text.lines().filter(|line| !line.starts_with("     "));
        let names = lines.filter_map(|line| line.trim().split_once(':'));
        fields.extend(names.map(|(name, _)| format!("{part}.{name}")));
    }
    let tested = policy_settings().into_iter().chain(container_settings()).map(|(path, ..)| path);
    assert_eq!(fields, tested.chain(NO_SETTINGS.split(' ')).map(str::to_owned).collect());
}

/// The values come from the hash functions of release 0.3.0. The last has a label that 0.2.0 lacks.
#[test]
fn the_hashes_of_released_definitions_stay() {
    let mut unlabelled = container();
    unlabelled.engine.options_mut().unwrap().set_label(LABEL, None);
    let released = [
        [1872618845624182977, 17691988901534528764, 3584739309318851544],
        [17396484553935332928, 14927336466097991865, 6619333484077962719],
        [10985903520220497534, 643053176467824972, 7791506343120361568],
    ];
    assert_eq!([service(&[]), unlabelled, container()].each_ref().map(hashes), released);
}

#[test]
fn the_baseline_outlasts_updates_and_ends_with_the_first_policy() {
    let slower = changed("label.update_delay_ms", json!(2000));
    let mut update = ServiceSpec { command: Vec::new(), ..slower.clone() };
    model::inherit_baseline(&mut update, Some(&slower));
    for earlier in [slower, container()] {
        let mut again = earlier.clone();
        model::inherit_baseline(&mut again, Some(&update));
        assert_eq!(again, earlier);
    }
}

#[test]
fn a_mixed_cluster_gets_a_definition_that_every_release_hashes_alike() {
    let services = [(container().name, container())].into();
    let existing = Existing { services, ..Existing::default() };
    let services = vec![changed("label.update_delay_ms", json!(2000))];
    let mut plan = Plan { services, ..Plan::default() };
    plan.drop_baselines(&existing, &Name::new("old").unwrap());
    assert_eq!(*model::hashed(&plan.services[0]), plan.services[0]);
    assert_eq!(plan.services[0].options().behaviour().update_delay_ms, 2000);
    assert!(plan.shortfalls[0].contains("node old"), "{plan:?}");
}

#[test]
fn an_unreadable_label_is_a_problem_that_starts_no_job_and_keeps_what_can_be_read() {
    let mut job = changed("options.job", json!(true));
    assert_eq!(model::unreadable(&job), None);
    for (label, ensemble) in [(r#"{"member_of":"db","schedule":5}"#, Some("db")), ("{", None)] {
        job.engine.options_mut().unwrap().set_label(LABEL, Some(label.to_owned()));
        assert!(model::unreadable(&job).is_some() && job.options().is_one_off_only());
        assert_eq!(job.options().ensemble().as_deref(), ensemble);
    }
}

fn project(seconds: u64, web: &str) -> String {
    let grace = format!("stop_grace_period: {seconds}s");
    format!(
        "x-flocker: {{placement: spread}}
services:
  db: {{image: db, expose: [1], volumes: ['data:/data'], x-flocker: {{member-of: db}},
    deploy: {{replicas: 3, update_config: {{delay: {seconds}s, monitor: {seconds}s}}}}}}
  files: {{image: files, expose: [1], volumes: [/data], {grace}}}
  job: {{image: job, {grace}}}
  web: {{image: {web}, expose: [1], {grace},
    depends_on: {{job: {{condition: service_completed_successfully}}}}}}
volumes: {{data: }}"
    )
}

#[tokio::test]
async fn a_new_policy_reaches_every_node_and_starts_no_container() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&project(1, "web")).await;
    let (node, job) = cluster.running("job").await;
    node.engine.exit(job.service, 0);

    cluster.until_state("job", ServiceState::Completed).await;
    let running = async || {
        let mut all = Vec::new();
        for name in ["db-1", "db-2", "db-3", "files", "web"] {
            let (node, instance) = cluster.running(name).await;
            let service = node.service(name);
            assert!(service.volume.is_none() || node.cx.is_current(&service), "{name}");
            all.push((instance.pid, hashes(&service)));
        }
        all
    };
    let before = running().await;
    let file = project(2, "web");
    let plan = async || {
        let reply = cluster.try_up_as("test", &file, |request| request.plan = true).await.unwrap();
        let ProjectOutcome::Planned(plan) = reply.outcome else { panic!("no plan") };
        plan.changes
    };
    let member = plan().await.into_iter().find(|change| change.name == "db-2").unwrap();
    let expected = ["update_config.delay: 1s > 2s", "update_config.monitor: 1s > 2s"];
    assert_eq!(texts(&member.fields), expected);

    cluster.up(&file).await;
    for node in &cluster.nodes {
        let is_new = |name| node.service(name).options().policy().update_delay_ms == 2000;
        let has_arrived = async || ["db-1", "db-2", "db-3"].into_iter().all(is_new).then_some(());
        eventually("the policy has arrived", has_arrived).await;
        assert_eq!(node.cx.phase(&node.service("job")), lifecycle::Phase::Exited(0));
    }
    assert_eq!(running().await, before);
    assert!(plan().await.iter().all(|change| change.change == ChangeKind::Unchanged));

    // A job's own new policy does not excuse it from a deployment that changes a container.
    cluster.up(&project(3, "newer")).await;
    cluster.running("job").await;
    assert_eq!(cluster.nodes[0].service("job").restarts, 1);
}
