//! What a deploy token's files may have. The requests go straight to the API, past the command line's checks.

use flocker_model::{BundleId, Mount, MountSource};

use super::*;

/// A service's keys, the file's other sections, the key in the refusal, and the grant that allows it.
#[rustfmt::skip]
const FORBIDDEN: &[(&str, &str, &str, &str)] = &[
    ("privileged: true", "", "services.web.privileged", "key=privileged"),
    ("cap_add: [CHOWN, cap_sys_admin]", "", "services.web.cap_add", "capability=SYS_ADMIN"),
    ("cap_add: [ALL]", "", "services.web.cap_add", "capability=ALL"),
    ("volumes: ['/etc:/host:ro']", "", "services.web.volumes", "path=/etc:ro"),
    ("volumes: ['/var/run/docker.sock:/var/run/docker.sock']", "", "services.web.volumes", "path=/var/run/docker.sock"),
    ("devices: [/dev/fuse]", "", "services.web.devices", "device=/dev/fuse"),
    ("device_cgroup_rules: ['b 8:* rwm']", "", "services.web.device_cgroup_rules", "key=device_cgroup_rules"),
    ("gpus: all", "", "services.web.gpus", "key=gpus"),
    ("network_mode: host", "", "services.web.network_mode", "key=network_mode"),
    ("pid: host", "", "services.web.pid", "key=pid"),
    ("ipc: host", "", "services.web.ipc", "key=ipc"),
    ("uts: host", "", "services.web.uts", "key=uts"),
    ("cgroup: host", "", "services.web.cgroup", "key=cgroup"),
    ("userns_mode: host", "", "services.web.userns_mode", "key=userns_mode"),
    ("security_opt: ['seccomp=unconfined']", "", "services.web.security_opt", "key=security_opt"),
    ("sysctls: {net.ipv4.ip_forward: 1}", "", "services.web.sysctls", "key=sysctls"),
    ("runtime: nvidia", "", "services.web.runtime", "key=runtime"),
    ("annotations: {a: b}", "", "services.web.annotations", "key=annotations"),
    ("logging: {driver: syslog}", "", "services.web.logging", "key=logging"),
    ("logging: {options: {syslog-address: 'unix:///run/a'}}", "", "services.web.logging", "key=logging"),
    ("oom_score_adj: -1000", "", "services.web.oom_score_adj", "key=oom_score_adj"),
    ("oom_kill_disable: true", "", "services.web.oom_kill_disable", "key=oom_kill_disable"),
    ("cpu_rt_runtime: 1000", "", "services.web.cpu_rt_runtime", "key=cpu_rt_runtime"),
    ("cpu_rt_period: 1000", "", "services.web.cpu_rt_period", "key=cpu_rt_period"),
    ("ulimits: {rtprio: 99}", "", "services.web.ulimits", "key=ulimits"),
    ("storage_opt: {a: b}", "", "services.web.storage_opt", "key=storage_opt"),
    ("tmpfs: ['/a:rbind']", "", "services.web.tmpfs", "key=tmpfs"),
    ("volumes: ['v:/v']", "volumes: {v: {driver_opts: {type: nfs, o: addr=192.0.2.1, device: ':/a'}}}", "services.web.volumes", "key=driver_opts"),
    ("volumes: ['v:/v']", "volumes: {v: {driver_opts: {type: none, o: bind, device: /etc}}}", "services.web.volumes", "path=/etc"),
    ("volumes: ['v:/v']", "volumes: {v: {x-flocker: {before-snapshot: id}}}", "volumes.v.x-flocker.before-snapshot", "key=snapshot-hooks"),
    ("volumes: ['v:/v']", "volumes: {v: {external: true, name: other-data}}", "volumes", "volume=other-data"),
    ("volumes: ['v:/v']", "volumes: {v: {name: other-data}}", "volumes", "volume=other-data"),
    ("volumes: ['v:/v']", "volumes: {v: {name: unused}}", "volumes.v", "volume=unused"),
    ("volumes: [{type: volume, source: v, target: /v, volume: {subpath: a}}]", "volumes: {v: }", "services.web.volumes", "key=subpath"),
    ("secrets: [other-key]", "secrets: {other-key: {external: true}}", "services.web.secrets", "secret=other-key"),
    ("networks: [n]", "networks: {n: {external: true, name: other_default}}", "services.web.networks", "network=other_default"),
    ("networks: [n]", "networks: {n: {name: proxy}}", "services.web.networks", "network=proxy"),
    ("container_name: central", "", "services.web.container_name", "name=central"),
    ("container_name: other-web-1", "", "services.web.container_name", "name=other-web-1"),
    ("ports: ['22:22']", "", "services.web.ports", "port=22"),
    ("ports: ['4525:80']", "", "services.web.ports", "port=4525"),
    ("ports: ['8080-8081:80-81']", "", "services.web.ports", "port=8080-8081"),
    ("expose: [80], x-flocker: {routes: ['tcp://:8081']}", "", "services.web.x-flocker.routes", "port=8081"),
    ("volumes: ['v:/v'], expose: [80], x-flocker: {instances: 2, routes: ['tcp://:8080']}", "volumes: {v: }", "x-flocker.routes", "port=8081"),
    ("x-flocker: {routes: ['http://other.example.com/a']}", "", "services.web.x-flocker.routes", "host=other.example.com"),
    ("x-flocker: {routes: ['https://other.example.com']}", "", "services.web.x-flocker.routes", "host=other.example.com"),
    ("x-flocker: {routes: ['http://a.other.example.net']}", "", "services.web.x-flocker.routes", "host=a.other.example.net"),
    ("x-flocker: {routes: ['http://*.example.com']}", "", "services.web.x-flocker.routes", "host=*.example.com"),
    ("x-flocker: {routes: [{url: 'http://a.test', forward-auth: other-db}]}", "", "services.web.x-flocker.routes", "service=other-db"),
    ("x-flocker: {routes: [{url: 'http://a.test', basic-auth: other-key}]}", "secrets: {other-key: {external: true}}", "services.web.x-flocker.routes", "secret=other-key"),
];

fn file(keys: &str, sections: &str) -> ProjectRequest {
    TestCluster::load(
        "shop-pr-1",
        &format!("services: {{web: {{image: app, {keys}}}}}\n{sections}"),
    )
}

#[tokio::test]
async fn each_forbidden_key_is_refused_until_its_grant_is_given() {
    let world = World::start(1).await;
    let mut cases: Vec<_> =
        FORBIDDEN.iter().map(|&(keys, rest, key, grant)| (file(keys, rest), key, grant)).collect();
    let of_file = |text| TestCluster::load("shop-pr-1", text);
    cases.push((of_file("services: {web: {command: id}}"), "services.web.command", "key=process"));
    cases.push((
        of_file("services: {web: {image: other-image}}"),
        "services.web.image",
        "image=other-image",
    ));
    let private = "services: {web: {image: flocker.invalid/other/a}}";
    cases.push((of_file(private), "services.web.image", "image=flocker.invalid/other/a"));
    let mut clone = of_file("services: {web: {image: app}}");
    clone.clone_from = Some(flocker_api::CloneSource::new(name("other"), None));
    cases.push((clone, "--clone-from", "clone=other"));
    for (request, key, grant) in cases {
        println!("{key} {grant}");
        let before = world.definitions();
        let error = refusal(world.deploy(&request).await);
        assert!(
            error.message.lines().any(|line| line.contains(key) && line.ends_with(grant)),
            "{error}"
        );
        assert_eq!(world.definitions(), before);
        world.run(&format!("api-token grant ci {grant}")).await;
        let planned = world.deploy(&ProjectRequest { plan: true, ..request }).await;
        assert!(
            planned.as_ref().err().is_none_or(|error| error.code != ErrorCode::NotPermitted),
            "{planned:?}"
        );
        world.run(&format!("api-token ungrant ci {grant}")).await;
    }
}

#[tokio::test]
async fn what_no_compose_file_can_say_is_refused() {
    let world = World::start(1).await;
    let victim = world.node().service("other-db").id;
    let changes: [&dyn Fn(&mut flocker_manifest::ServiceDraft); 8] = [
        &|draft| draft.engine.options_mut().unwrap().peers = [("a".to_owned(), victim)].into(),
        &|draft| draft.engine.options_mut().unwrap().network_of_id = Some(victim),
        &|draft| draft.engine.options_mut().unwrap().network_of = Some(name("other-db")),
        &|draft| drop(draft.links.insert("a".to_owned(), name("other-db"))),
        &|draft| {
            draft
                .engine
                .options_mut()
                .unwrap()
                .set_label("org.flocker.volume", Some("a".to_owned()));
        },
        &|draft| {
            drop(
                draft
                    .engine
                    .options_mut()
                    .unwrap()
                    .host_config
                    .insert("VolumesFrom".to_owned(), json!(["a"])),
            );
        },
        &|draft| {
            drop(
                draft
                    .engine
                    .options_mut()
                    .unwrap()
                    .host_config
                    .insert("Binds".to_owned(), json!("/:/a")),
            );
        },
        &|draft| {
            let source = MountSource::Files(BundleId::from_hash(&[1; 32]));
            draft.engine.options_mut().unwrap().mounts.push(Mount {
                source,
                target: "/a".to_owned(),
                read_only: true,
            });
        },
    ];
    let before = world.definitions();
    for (index, change) in changes.iter().enumerate() {
        println!("change {index}");
        let mut request = file("init: true", "");
        change(&mut request.project.deployment.services[0]);
        assert!(world.deploy(&request).await.is_err());
    }
    let internal = "secrets: {flocker-api.limited.ci: {external: true}}";
    world.run("api-token grant ci secret=*").await;
    refusal(world.deploy(&file("secrets: [flocker-api.limited.ci]", internal)).await);
    refusal(world.deploy(&ProjectRequest { keep_logins: true, ..file("init: true", "") }).await);
    assert_eq!(world.definitions(), before);
}

#[tokio::test]
async fn an_ordinary_project_gets_names_of_its_own_and_adopts_nothing() {
    let world = World::start(1).await;
    world.run("volume create data").await;
    let text = "
services:
  web:
    image: app
    cap_drop: [ALL]
    cap_add: [CHOWN]
    security_opt: ['no-new-privileges:true']
    ulimits: {nofile: 4096}
    tmpfs: ['/tmp:size=1m']
    container_name: preview
    ports: ['8080:80', '81']
    depends_on: [db]
    links: [db]
    networks: [default, back_end]
    secrets: [other-key]
    x-flocker: {routes: ['http://pr-1.example.com']}
  db: {image: app, volumes: ['data:/data', /cache], expose: [80]}
  set: {image: app, volumes: ['each:/data'], deploy: {replicas: 2}}
networks: {back_end: {name: shop-pr-1-back}}
volumes: {data: , each: }
secrets: {other-key: {file: compose.yaml}}";
    let request = ProjectRequest { adopt: Some(true), ..TestCluster::load("shop-pr-1", text) };
    for _ in 0..2 {
        world.deploy(&request).await.unwrap();
    }
    let record = world.node().cx.map_view().project(&name("shop-pr-1")).unwrap().spec.clone();
    let names = record.services.values().chain(record.volumes.values()).map(ToString::to_string);
    let names = Vec::from_iter(names.chain(record.secrets.values().map(ToString::to_string)));
    assert!(names.len() >= 4 && names.iter().all(|own| own.starts_with("shop-pr-1-")), "{names:?}");
}

#[tokio::test]
async fn a_volume_that_a_draft_names_by_itself_is_never_another_projects() {
    let world = World::start(1).await;
    let mut request = file("init: true", "");
    let draft = &mut request.project.deployment.services[0];
    (draft.volume, draft.volume_path) = (Some(name("other-data")), "/a".to_owned());
    world.deploy(&request).await.unwrap();
    let victim = world.node().service("other-db").volume_id();
    assert!(victim.is_some() && world.node().service("shop-pr-1-web").volume_id() != victim);
}
