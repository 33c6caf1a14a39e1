//! Mounts, configs and lifecycles.

use super::*;
use crate::project::{Origin, VolumeSource, key};

/// Each mount as `KEY[/SUBPATH]:TARGET[:ro]`.
fn mounts(project: &Project, name: &str) -> Vec<String> {
    let show = |mount: &flocker_model::Mount| {
        let part = mount.part().expect("a volume");
        let source = format!("{}/{}", part.member.as_ref().expect("a key"), part.subpath);
        let mode = if mount.read_only { ":ro" } else { "" };
        format!("{}:{}{mode}", source.trim_end_matches('/'), mount.target)
    };
    service(project, name).engine.options().mounts.iter().map(show).collect()
}

#[test]
fn volumes_are_listed_by_key_and_borrowed() {
    let text = "
services:
  a: {image: a, volumes: ['v:/v', /scratch, {source: w, target: /w, volume: {subpath: ./x/}}]}
  b: {image: b, volumes_from: ['a:ro'], volumes: ['w:/v']}
volumes: {v: {name: Shared_V}, w: {external: true}}
";
    let project = project(&[("compose.yaml", text)]);
    assert_eq!(mounts(&project, "a"), ["v:/v", "a-scratch:/scratch", "w/x:/w"]);
    assert_eq!(mounts(&project, "b"), ["w:/v", "a-scratch:/scratch:ro", "w/x:/w:ro"]);
    let expected =
        json!({"v": {"named": "shared-v"}, "w": {"external": "w"}, "a-scratch": "anonymous"});
    assert_eq!(json!(project.storage.volumes), expected);
    assert_eq!(json!(project.storage.volumes_from), json!({"b": [["a", true]]}));
}

#[test]
fn a_relative_path_is_a_volume_if_some_service_writes_to_it_or_above_it() {
    let text = "
include: [sub/c.yaml]
services:
  a: {image: a, volumes: ['./data/:/data', './conf:/conf:ro,z']}
  b: {image: b, volumes: [{type: bind, source: data/logs, target: /logs, read_only: true}]}
";
    let included = "services: {c: {image: c, volumes: ['../data/c:/c', '.:/here:ro']}}";
    let project = project(&[("compose.yaml", text), ("conf/x", ""), ("sub/c.yaml", included)]);
    assert_eq!(mounts(&project, "a"), ["local-data:/data"]);
    assert_eq!(mounts(&project, "b"), ["local-data/logs:/logs:ro"]);
    assert_eq!(mounts(&project, "c"), ["local-data/c:/c"]);
    let is_at =
        |origin: &Origin, end: &str| matches!(origin, Origin::Path(path) if path.ends_with(end));
    let [conf, here] = &project.storage.files[..] else { panic!("{:?}", project.storage.files) };
    assert!(is_at(&conf.files.origin, "My_Shop/conf") && is_at(&here.files.origin, "My_Shop/sub"));
    let sources: Vec<_> = project.storage.volumes.values().collect();
    assert!(matches!(sources[..], [VolumeSource::Local(it)] if is_at(&it.origin, "My_Shop/data")));
}

#[test]
fn only_data_in_a_path_of_the_node_pins_a_service() {
    for (mount, pinned) in [
        ("/srv/media:/m", true),
        ("~/media:/m", true),
        ("bound:/m", true),
        ("/tmp/data:/m", true),
        ("/var/lib/docker/volumes/db/_data:/m", true),
        ("/srv/media:/m:ro", false),
        ("/var/run:/m", false),
        ("/etc/localtime:/m", false),
        ("/srv/app.sock:/m", false),
    ] {
        let text = format!(
            "services: {{a: {{image: a, volumes: ['{mount}']}}}}\n\
             volumes: {{bound: {{driver_opts: {{type: none, o: bind, device: /srv}}}}}}"
        );
        let (project, ..) =
            load_with(&[("compose.yaml", &text)], shell("HOME", "/home/ann")).expect(mount);
        let options = service(&project, "a").engine.options();
        assert_eq!(options.pinned, pinned, "{mount}");
        assert!(
            options.host_config["Binds"][0].as_str().is_some_and(|it| it.starts_with('/')),
            "{mount}"
        );
    }
}

#[test]
fn configs_come_from_files_text_and_variables() {
    let text = "
services:
  a: {image: a, configs: [file, {source: text, target: /etc/t, uid: '7', mode: 0440}, variable]}
configs: {file: {file: f.conf}, text: {content: 'x=${X}'}, variable: {environment: X}, unused: {external: true}}
";
    let project = project(&[("compose.yaml", text), ("f.conf", ""), (".env", "X=1")]);
    let [file, text, variable] = &project.storage.files[..] else {
        panic!("{:?}", project.storage)
    };
    assert_eq!((file.target.as_str(), text.target.as_str()), ("/file", "/etc/t"));
    assert_eq!(text.files.origin, Origin::Content("x=1".to_owned()));
    assert_eq!(text.files.ownership, [Some(7), None, Some(0o440)]);
    assert_eq!(variable.files.origin, Origin::Content("1".to_owned()));
}

#[test]
fn different_paths_get_different_keys() {
    let (prefix, long) = (Name::new("local").expect("a name"), "x".repeat(99));
    let paths = ["", "a/b", "a-b", "a_b", "A/b", "../a/b", "é", &long, &format!("{long}y")];
    let keys: BTreeSet<Name> = paths.iter().map(|path| key(&prefix, path)).collect();
    assert_eq!(keys.len(), paths.len(), "{keys:?}");
    // Stored in project records: these must never change.
    assert_eq!(key(&prefix, "/a//b/").as_str(), "local-a-b");
    assert_eq!(key(&prefix, "diary-data").as_str(), "local-diary-data-b9e336");
}

#[test]
fn the_restart_policy_follows_the_file_and_the_role() {
    let text = "
services:
  job: {image: a}
  retried: {image: a, restart: always}
  worker: {image: a, depends_on: {job: {condition: service_completed_successfully}, gone: {required: false}}}
  server: {image: a, expose: [80], depends_on: {retried: {condition: service_completed_successfully}}}
  limited: {image: a, restart: 'on-failure:3', depends_on: [server]}
  swarm: {image: a, deploy: {restart_policy: {condition: on-failure, max_attempts: 2}}}
  many: {image: a, restart: 'no', scale: 2}
  jobs: {image: a, deploy: {mode: replicated-job, replicas: 2}}
  commands: {image: a, command: [work], scale: 2}
  daemons: {image: a, scale: 2}
  pair: {image: a, restart: 'on-failure:2', scale: 2}
  members: {image: a, restart: 'no', volumes: [/data], scale: 2}
  servers: {image: a, restart: 'no', expose: [80], scale: 2}
";
    let project = project(&[("compose.yaml", text)]);
    for (name, policy, job) in [
        ("job", RestartPolicy::Never, true),
        ("retried", RestartPolicy::OnFailure(None), true),
        ("worker", RestartPolicy::Unset, false),
        ("server", RestartPolicy::Always, false),
        ("limited", RestartPolicy::OnFailure(Some(3)), false),
        ("swarm", RestartPolicy::OnFailure(Some(2)), false),
        ("many", RestartPolicy::Never, false),
        ("jobs", RestartPolicy::Never, true),
        ("commands", RestartPolicy::Unset, false),
        ("daemons", RestartPolicy::Unset, false),
        ("pair", RestartPolicy::OnFailure(Some(2)), false),
        ("members", RestartPolicy::Never, false),
        ("servers", RestartPolicy::Always, false),
    ] {
        let options = service(&project, name).engine.options();
        assert_eq!((options.restart, options.job), (policy, job), "{name}");
    }
    let depends_on = |name| json!(service(&project, name).engine.options().depends_on);
    assert_eq!(depends_on("worker"), json!([{"service": "job", "condition": "completed"}]));
    assert_eq!(depends_on("limited"), json!([{"service": "server", "condition": "started"}]));
}

#[test]
fn an_update_config_is_read_and_checked() {
    use flocker_model::{FailureAction, UpdatePolicy};
    let file =
        |config| format!("services: {{a: {{image: a, deploy: {{update_config: {{{config}}}}}}}}}");
    let policy =
        |config| one(&file(config)).map(|(it, ..)| it.updates.into_values().collect::<Vec<_>>());
    let of_worker = UpdatePolicy { stop_first: true, ..UpdatePolicy::default() };
    assert_eq!(policy("parallelism: 2, delay: 1s"), Ok(vec![of_worker]));
    assert_eq!(policy("order: start-first"), Ok(vec![UpdatePolicy::default()]));
    let monitor = std::time::Duration::from_secs(90);
    assert_eq!(
        policy("monitor: 1m30s, failure_action: pause, order: stop-first"),
        Ok(vec![UpdatePolicy { monitor, failure_action: FailureAction::Pause, stop_first: true }])
    );
    for config in ["monitor: 2h", "monitor: soon", "failure_action: undo", "order: any", "other: 1"]
    {
        let errors = policy(config).expect_err(config);
        assert!(errors[0].contains("deploy.update_config"), "{errors:?}");
    }
}

#[test]
fn a_writer_that_cannot_be_followed_is_refused() {
    let text = "
services:
  a: {image: a, volumes: ['v:/out']}
  b: {image: b, volumes: ['v:/in']}
  c: {image: c}
volumes: {v: {x-flocker: {writer: a}}}
";
    assert!(service(&project(&[("compose.yaml", text)]), "b").volume.is_none());
    for (from, to, cause) in [
        ("writer: a", "writer: x", "cannot be the volume"),
        ("v:/out", "v:/out:ro", "cannot be the volume"),
        ("image: a", "image: a, scale: 2", "cannot be the volume"),
        ("image: a", "image: a, depends_on: [b]", "cycle"),
        ("image: c", "image: c, volumes_from: [b]", "cannot be mounted this way"),
        ("'v:/in'", "{source: v, target: /in, volume: {subpath: x}}", "cannot be mounted this way"),
    ] {
        let error = one(&text.replace(from, to)).expect_err(to);
        assert!(format!("{error:?}").contains(cause), "{error:?}");
    }
}

#[test]
fn a_file_of_the_project_is_read_through_its_absolute_path() {
    let text = "services: {a: {image: redis}, b: {image: redis, links: ['a:main'], volumes: ['${PWD}/conf:/conf:ro']}}";
    let loaded = load_with(&[("compose.yaml", text), ("conf", "replicaof main 6379")], |options| {
        options.environment.insert("PWD".to_owned(), options.directory.display().to_string());
    });
    let project = loaded.expect("loads").0;
    let guess = crate::recognition::Guess::of(service(&project, "b").engine.options());
    assert_eq!(json!(guess.primary), "a");
}

#[test]
fn a_log_directory_is_a_path_within_one_volume_of_the_pool() {
    let text = "
services:
  a: {image: a, volumes: ['v:/data', 'w:/more']}
  b: {image: b, volumes: [{source: v, target: /b, volume: {subpath: pg}}]}
  c: {image: c, volumes: ['v:/data:ro']}
volumes: {v: {x-flocker: {log-directory: ./pg/wal/}}, w: {}}
";
    let loaded = project(&[("compose.yaml", text)]);
    let of = |name| crate::log_directory::LogDirectory::of(service(&loaded, name).engine.options());
    assert_eq!(
        json!([of("a"), of("b"), of("c")]),
        json!([{"mount": "/data", "path": "pg/wal"}, {"mount": "/b", "path": "wal"}, null])
    );
    let refusal = |from, to: &str| one(&text.replace(from, to)).expect_err(to).concat();
    for path in ["/wal", ".", "''", "a/../..", ".flocker-group", r#""a\tb""#, &"x".repeat(256)] {
        assert!(refusal("./pg/wal/", path).contains("log-directory"), "{path}");
    }
    assert!(refusal("./pg/wal/", "wal, storage: dir").contains("not in a pool"));
    assert!(refusal("w: {}", "w: {x-flocker: {log-directory: wal}}").contains("only one volume"));
    for (value, expected) in
        [("false", Some("false")), ("true", None), ("false, storage: dir", None)]
    {
        let loaded = project(&[("compose.yaml", &text.replace("./pg/wal/", value))]);
        let label = crate::log_directory::LogDirectory::LABEL;
        assert_eq!(service(&loaded, "a").engine.options().label(label), expected, "{value}");
    }
}

/// Loads one service with these mounts. `ROOT` has the project `My_Shop`, and `alias`, which is a link to it.
fn spelt(mounts: &str) -> Project {
    let files = [("data/row", ""), ("conf/site", ""), ("../outside/film", ""), ("films/long", "")];
    let loaded = load_with(&files, |options| {
        let directory = options.directory.clone();
        let root = directory.parent().expect("a parent");
        std::os::unix::fs::symlink(&directory, root.join("alias")).expect("links");
        let film = std::fs::File::options().write(true).open(directory.join("films/long"));
        film.and_then(|film| film.set_len(2 << 30)).expect("grows");
        std::os::unix::fs::symlink("data", directory.join("link")).expect("links");
        for (name, path) in [("HOME", root), ("ROOT", root), ("PWD", &directory)] {
            options.environment.insert(name.to_owned(), path.display().to_string());
        }
        let text = format!(
            "x-flocker: {{shared-paths: ['${{PWD}}/nas']}}\nservices: {{a: {{image: a, volumes: [{mounts}]}}}}"
        );
        flocker_base::durable::write_plain(&directory.join("compose.yaml"), text.as_bytes(), 0o600)
            .expect("writes");
    });
    loaded.expect(mounts).0
}

#[test]
fn a_path_in_the_project_is_the_same_however_it_is_spelt() {
    for top in
        ["${PWD}", "${PWD}/x/..", "~/My_Shop", "../My_Shop", "${ROOT}/alias", "../alias", "~/alias"]
    {
        let project =
            spelt(&format!("'{top}/data:/data', '{top}/new/:/new', '{top}/conf/site:/site:ro'"));
        assert_eq!(mounts(&project, "a"), ["local-data:/data", "local-new:/new"], "{top}");
        let options = service(&project, "a").engine.options();
        assert!(!options.pinned && !options.host_config.contains_key("Binds"), "{top}");
        let [site] = &project.storage.files[..] else {
            panic!("{top}: {:?}", project.storage.files)
        };
        let Origin::Path(path) = &site.files.origin else { panic!("{top}: {site:?}") };
        assert!(path.to_string_lossy().ends_with("/My_Shop/conf/site"), "{top}: {path:?}");
    }
}

#[test]
fn two_names_of_one_directory_are_one_volume() {
    let project = spelt("'./link:/a', './data:/b', '${PWD}/link/new:/c:ro'");
    assert_eq!(mounts(&project, "a"), ["local-data:/a", "local-data:/b", "local-data/new:/c:ro"]);
    let respelt = json!(project.storage.respelt);
    assert_eq!((&respelt["a"]["/a"], &respelt["a"]["/b"]), (&json!("link"), &json!(null)));
    // A link that is the only name keeps its volume when it is pointed elsewhere.
    assert_eq!(mounts(&spelt("'./link:/a'"), "a"), ["local-link:/a"]);
}

#[test]
fn a_path_that_a_copy_cannot_stand_for_stays_on_the_node() {
    for mount in [
        "${ROOT}/outside:/a",
        "${PWD}/../outside:/a:ro",
        "${PWD}/missing:/a:ro",
        "${PWD}/films:/a:ro",
        "${PWD}/app.sock:/a",
        "${PWD}/data:/a:rshared",
        "${PWD}/nas/films:/a",
    ] {
        let project = spelt(&format!("'{mount}'"));
        assert!(
            service(&project, "a").engine.options().host_config.contains_key("Binds"),
            "{mount}"
        );
        assert!(project.storage.respelt.is_empty(), "{mount}");
    }
}
