//! Projects on disk, loaded as `flocker deploy` loads them.

use flocker_model::RestartPolicy;
use serde_json::json;

use super::*;
use crate::ServiceDraft;

mod damaged;
mod extension;
mod placement;
mod routes;
#[cfg(target_os = "linux")]
mod secrets;
mod settings;
mod shared;
mod single;
mod storage;

type Outcome = Result<(Project, Vec<Build>, Vec<String>), Vec<String>>;

/// Loads these files from a directory named `My_Shop`. Its path reads `/DIR` in build arguments.
fn load_with(files: &[(&str, &str)], change: impl FnOnce(&mut Options)) -> Outcome {
    let root = tempfile::tempdir().expect("a directory");
    let directory = root.path().join("My_Shop");
    for (name, text) in files {
        let path = directory.join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("creates");
        flocker_base::durable::write_plain(&path, text.as_bytes(), 0o600).expect("writes");
    }
    let mut options = Options { directory: directory.clone(), ..Options::default() };
    change(&mut options);
    let lines = |found: Vec<Diagnostic>| found.iter().map(Diagnostic::to_string).collect();
    match load(&options) {
        Ok((Loaded::Project(project, mut builds), found)) => {
            assert_eq!(name(&options).expect("a name"), project.name);
            for argument in builds.iter_mut().flat_map(|build| &mut build.arguments) {
                *argument = argument.replace(&directory.display().to_string(), "/DIR");
            }
            Ok((*project, builds, lines(found)))
        }
        Ok((other, _)) => panic!("not a project: {other:?}"),
        Err(LoadError::Invalid(found)) => Err(lines(found)),
        Err(LoadError::File(error)) => Err(vec![error.to_string()]),
    }
}

fn project(files: &[(&str, &str)]) -> Project {
    load_with(files, |_| {}).expect("loads").0
}

fn one(text: &str) -> Outcome {
    load_with(&[("compose.yaml", text)], |_| {})
}

fn service<'a>(project: &'a Project, name: &str) -> &'a ServiceDraft {
    project.deployment.services.iter().find(|it| it.name.as_str() == name).expect(name)
}

fn variables(project: &Project, name: &str) -> serde_json::Value {
    json!(service(project, name).environment)
}

fn ports(project: &Project) -> Vec<String> {
    let all =
        project.endpoints.iter().flat_map(|(name, it)| it.ports.iter().map(move |it| (name, it)));
    all.map(|(name, port)| format!("{port} {name}:{}", port.target_text())).collect()
}

fn shell(name: &str, value: &str) -> impl FnOnce(&mut Options) {
    let pair = (name.to_owned(), value.to_owned());
    |options| options.environment.extend([pair])
}

const PANTRY: &str = "\
services:
  pantry:
    image: busybox
    environment:
      PASSWORD: ${PASSWORD:-changeme}
";

#[test]
fn the_shell_wins_over_dotenv_and_that_over_the_default() {
    let files = [("compose.yaml", PANTRY), (".env", "PASSWORD=fig\n"), ("b.env", "PASSWORD=plum")];
    let password =
        |outcome: Outcome| variables(&outcome.expect("loads").0, "pantry")["PASSWORD"].clone();
    assert_eq!(password(one(PANTRY)), "changeme");
    assert_eq!(password(load_with(&files, |_| {})), "fig");
    assert_eq!(password(load_with(&files, shell("PASSWORD", "pear"))), "pear");
    assert_eq!(password(load_with(&files, |it| it.env_files.push("b.env".into()))), "plum");
    let missing = load_with(&files, |it| it.env_files.push("c.env".into()));
    assert_eq!(missing.expect_err("missing"), ["file c.env does not exist"]);
}

#[test]
fn a_diagnostic_quotes_the_file_and_not_the_value_of_a_variable() {
    let long = "hunter2".repeat(20);
    for keys in
        ["cpus: '${X}'", "ports: ['80:${X}']", "volumes: ['/a:/a:${X}']", "env_file: '${X}'"]
    {
        for value in ["hunter2", "it's hunter2", long.as_str()] {
            let text = format!("services: {{a: {{image: a, {keys}}}}}");
            let found = match load_with(&[("compose.yaml", &text)], shell("X", value)) {
                Ok((_, _, found)) | Err(found) => found.concat(),
            };
            assert!(found.contains("${X}") && !found.contains("hunter"), "{keys}: {found}");
        }
    }
}

#[test]
fn a_diagnostic_of_an_earlier_line_has_no_value_of_a_variable() {
    let text = "services:\n  a:\n    image: a\n    env_file:\n      - required: true\n        path: ${X}\n";
    let found = load_with(&[("compose.yaml", text)], shell("X", "hunter2"));
    let found = found.expect_err("the file is missing").concat();
    assert!(found.contains("${X}") && !found.contains("hunter2"), "{found}");
}

#[test]
fn files_as_people_save_them_give_the_same_result() {
    let windows = format!("\u{feff}{}", PANTRY.replace('\n', "\r\n"));
    for dotenv in [
        "\u{feff}PASSWORD=a b\r\n",
        "export PASSWORD=a b # comment",
        "PASSWORD = \"a b\" # comment\r\n",
        "# comment\n\n  PASSWORD='a b'  ",
        "PASSWORD=\u{a0}a b\u{a0}",
        "A=a\nPASSWORD: ${A} b",
    ] {
        let project = project(&[("docker-compose.yml", &windows), (".env", dotenv)]);
        assert_eq!(variables(&project, "pantry"), json!({"PASSWORD": "a b"}), "{dotenv:?}");
    }
    for pasted in [PANTRY.replace("  ", "\u{a0} "), PANTRY.replace("image: ", "image:\u{a0}")] {
        let errors = one(&pasted).expect_err("refused").join("\n");
        assert!(errors.contains("no-break space"), "{errors}");
    }
    for broken in ["PASSWORD=\"hunter2", "PASSWORD='hunter2' x", "hunter2 x", "A=${hunter2"] {
        let errors =
            load_with(&[("compose.yaml", PANTRY), (".env", broken)], |_| {}).expect_err(broken);
        assert!(
            errors[0].starts_with("error: .env:1: ") && !errors[0].contains("hunter2"),
            "{errors:?}"
        );
    }
}

#[test]
fn env_files_are_read_in_order_and_environment_wins() {
    let text = "services: {a: {image: a, environment: {COLOUR: amber}, env_file: \
                [a.env, {path: absent.env, required: false}, {path: raw.env, format: raw}]}}";
    let env = "COLOUR=green\nexport WICK=short # remark\nMOTTO=\"burn ${WICK}\"\nPRICE='5$ $each'\n\
               LINES=\"a\\n\\\"b\\\"\nc \\$d\"\nHASH=a#b\n";
    let project = project(&[("compose.yaml", text), ("a.env", env), ("raw.env", "RAW='$a' # b")]);
    let expected = json!({"COLOUR": "amber", "WICK": "short", "MOTTO": "burn short", "PRICE": "5$ $each",
        "LINES": "a\n\"b\"\nc $d", "HASH": "a#b", "RAW": "'$a' # b"});
    assert_eq!(variables(&project, "a"), expected);
}

#[test]
fn every_form_of_a_variable_is_read() {
    let text = "services: {a: {image: a, environment: [PORT=3100, HOST=0.0.0.0, cluster.mode=single, GIVEN, \
                ABSENT, 'RELAY=${UNSET}', 'PATTERN=^[a-z]+$', 'JSON=${GIVEN:-{a: {b}}}', 'P=$COMPOSE_PROJECT_NAME']}}";
    let (project, _, found) =
        load_with(&[("compose.yaml", text)], shell("GIVEN", "$x")).expect("loads");
    let expected = json!({"PORT": "3100", "HOST": "0.0.0.0", "cluster.mode": "single", "GIVEN": "$x",
        "RELAY": "", "PATTERN": "^[a-z]+$", "JSON": "$x", "P": "my_shop"});
    assert_eq!(variables(&project, "a"), expected);
    assert!(
        matches!(&found[..], [it] if it.starts_with("warning") && it.contains("UNSET")),
        "{found:?}"
    );
}

#[test]
fn a_project_is_named_by_flag_variable_file_or_directory() {
    let named = format!("name: ${{N:-in_file}}\n{PANTRY}");
    let name = |outcome: Outcome| {
        outcome.map(|(it, ..)| (it.name.to_string(), it.explicit_name)).expect("loads")
    };
    let files = [("compose.yaml", named.as_str()), (".env", "COMPOSE_PROJECT_NAME=variable")];
    assert_eq!(name(one(PANTRY)), ("my-shop".to_owned(), false));
    assert_eq!(name(one(&named)), ("in-file".to_owned(), true));
    assert_eq!(name(load_with(&files, |_| {})).0, "variable");
    assert_eq!(name(load_with(&files, |it| it.project_name = Some("flag".to_owned()))).0, "flag");
    assert_eq!(
        name(load_with(&[("compose.yaml", PANTRY), ("sub/a", "")], |it| it.directory.push("sub")))
            .0,
        "my-shop"
    );
    assert!(load_with(&files, |it| it.project_name = Some("a b".to_owned())).is_err());
}

#[test]
fn everyday_keys_become_settings_and_peers() {
    let text = "
services:
  Tide_db:
    image: postgres
    container_name: tide-postgres
    hostname: tides
    restart: unless-stopped
    shm_size: 128mb
    networks: {inner: {aliases: [sql]}}
    logging: {driver: json-file, options: {max-size: 5m}}
    labels: [team=coast]
    ulimits: {nofile: {soft: 1, hard: 2}}
    deploy: {resources: {limits: {memory: 1.5G}}, x-team: a}
    volumes: ['tide_data:/data', '/etc/localtime:/etc/localtime:ro', {type: tmpfs, target: /t, tmpfs: {size: 1k}}]
  web: {image: web, networks: [inner, default], ports: ['8080:80', {target: 80, published: 81}], volumes: [/cache]}
  other: {image: other, links: ['Tide_db:db', web]}
volumes: {tide_data: {driver: local}}
networks: {inner: }
";
    let project = project(&[("compose.yaml", text)]);
    let db = service(&project, "tide-db");
    let container = db.engine.container().expect("a container");
    assert_eq!((json!(db.volume), container.memory), (json!("tide-data"), Some(3 << 29)));
    let expected = json!({
        "config": {"Hostname": "tides", "Labels": {"team": "coast", "org.flocker.naming": "my_shop/tide-postgres", "org.flocker.behaviour": r#"{"plain":true}"#}},
        "host_config": {
            "ShmSize": 128 << 20, "Binds": ["/etc/localtime:/etc/localtime:ro"], "Tmpfs": {"/t": "size=1024"},
            "LogConfig": {"Type": "json-file", "Config": {"max-size": "5m"}},
            "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}],
        },
    });
    assert_eq!(json!(container.options), expected);
    let expected = json!({
        "name": "Tide_db", "networks": {"my_shop_inner": ["sql", "tide-postgres", "tides"]},
    });
    assert_eq!(json!(project.endpoints)["tide-db"], expected);
    assert_eq!(json!(project.endpoints)["other"]["links"], json!({"db": "Tide_db", "web": "web"}));
    assert_eq!(json!(service(&project, "other").links), json!({"web": "web"}));
    assert_eq!(ports(&project), ["tcp://:8080 web:80", "tcp://:81 web:80"]);
    assert_eq!(json!(service(&project, "web").volume), "web-cache");
}

#[test]
fn every_form_of_a_port_is_published() {
    let text = "
services:
  a:
    image: a
    ports: ['443:8443', '80:8080', '0.0.0.0:53:53/udp', '[::]:53:53/udp', '127.0.0.1:81-82:91-92',
            '[::1]:83:93', {target: 94, published: 84-86}, '127.0.0.1::95']
  b: {image: b, ports: ['54:54/udp']}
  c: {image: c, ports: [80], x-flocker: {}}
  d: {image: d, ports: ['85:85'], network_mode: host}
";
    let project = project(&[("compose.yaml", text)]);
    let expected = [
        "tcp://:443 a:8443",
        "tcp://:80 a:8080",
        "udp://:53 a:53",
        "tcp://127.0.0.1:81-82 a:91-92",
        "tcp://[::1]:83 a:93",
        "tcp://:84 a:94",
        "tcp://127.0.0.1:62000 a:95",
        "udp://:54 b:54",
    ];
    assert_eq!(ports(&project), expected);
    let choices =
        project.endpoints.values().flat_map(|it| &it.ports).flat_map(|it| it.choose_up_to);
    assert_eq!(choices.collect::<Vec<_>>(), [86, 65_535]);
    let main = |name| service(&project, name).engine.container().expect("a container").port;
    assert_eq!(["a", "b", "c", "d"].map(main), [8080, 0, 80, 85].map(Some));
}

#[test]
fn networks_have_the_names_that_compose_gives_them() {
    let text = "
services:
  a: {image: a, networks: [default, proxy, named, legacy, inner], external_links: ['far:near']}
  b: {image: b, networks: [inner]}
  c: {image: c, network_mode: none, expose: [80]}
  d: {image: d, network_mode: bridge}
networks: {proxy: {external: true}, named: {name: edge}, legacy: {external: {name: old}}, inner: {internal: true}}
";
    let project = project(&[("compose.yaml", text)]);
    let networks =
        json!({"my_shop_default": [], "proxy": [], "edge": [], "old": [], "my_shop_inner": []});
    let endpoints = json!(project.endpoints);
    assert_eq!(
        endpoints["a"],
        json!({"name": "a", "networks": networks, "links": {"near": "far"}})
    );
    assert_eq!(endpoints["d"], json!({"name": "d"}));
    let container = |name| service(&project, name).engine.container().expect("a container");
    let modes = ["a", "b", "c", "d"].map(|name| container(name).options.network_mode);
    assert_eq!(
        (json!(modes), container("c").port),
        (json!([null, "internal", "none", null]), Some(0))
    );
}

#[test]
fn an_override_file_is_merged_by_the_rules_of_compose() {
    let base = "
x-base: &base {image: a, user: me}
services:
  a: {<<: *base, command: [one, two], environment: [A=1, B=1, C=1], ports: ['1:80'], volumes: ['./src:/data']}
  b: {<<: *base, ports: ['3:80']}
  c: *base
";
    let over = "
services:
  a: {command: [three], environment: {B: 2, C: !reset null}, ports: ['2:80'], volumes: ['v:/data']}
  b: {ports: !override ['4:80'], user: !reset null}
  c: !reset null
volumes: {v: }
";
    let files = [("compose.yaml", base), ("compose.override.yaml", over)];
    let project = project(&files);
    assert_eq!(project.deployment.services.len(), 2);
    assert_eq!(service(&project, "a").command, ["three"]);
    assert_eq!(variables(&project, "a"), json!({"A": "1", "B": "2"}));
    assert_eq!(ports(&project), ["tcp://:1 a:80", "tcp://:2 a:80", "tcp://:4 b:80"]);
    assert_eq!(service(&project, "b").engine.container().expect("a container").user, None);
    let alone = load_with(&files, |it| it.files.push("compose.yaml".into()));
    assert_eq!(json!(alone.expect("loads").0.deployment.volumes[0].name), "local-src");
}

#[test]
fn extends_and_include_resolve_paths_beside_their_own_file() {
    let project = project(&[
        (
            "compose.yaml",
            "include: [db/c.yaml]\nservices: {a: {extends: b, environment: {OWN: a}}, \
                          b: {extends: {file: lib/c.yaml, service: base}, depends_on: [db]}}",
        ),
        ("lib/c.yaml", "services: {base: {image: base, env_file: base.env}}"),
        ("lib/base.env", "BASE=1"),
        (
            "db/c.yaml",
            "services: {db: {image: db, environment: [OWN], secrets: [s]}}\nsecrets: {s: {file: s.txt}}",
        ),
        ("db/.env", "OWN=db"),
        ("db/s.txt", "value"),
    ]);
    assert_eq!(variables(&project, "a"), json!({"BASE": "1", "OWN": "a"}));
    assert_eq!(variables(&project, "db"), json!({"OWN": "db"}));
    let value = crate::SecretSource::Value(crate::SecretValue::new(b"value".to_vec()));
    assert_eq!(project.deployment.secrets[0].source, value);
    for cycle in ["include: [compose.yaml]", "services: {a: {extends: b}, b: {extends: a}}"] {
        assert!(one(cycle).expect_err(cycle).iter().all(|it| it.contains("cycle")), "{cycle}");
    }
}

#[test]
fn a_file_overrides_and_extends_what_it_includes() {
    let own = "include: [first.yaml, second.yaml]
services:
  lamp: {environment: {A: own}, ports: ['2:2'], user: !reset null}
  spare: {extends: lamp, ports: !reset []}
";
    let first =
        "services: {lamp: {image: first, user: me, environment: [A=1, B=1], ports: ['1:1']}}";
    let second = "services: {lamp: {image: second, working_dir: /second}}";
    let project = project(&[("compose.yaml", own), ("first.yaml", first), ("second.yaml", second)]);
    for name in ["lamp", "spare"] {
        let container = service(&project, name).engine.container().expect("a container");
        assert_eq!(json!([container.image, container.user]), json!(["first", null]));
        assert_eq!(container.working_dir.as_deref(), Some("/second"));
        assert_eq!(variables(&project, name), json!({"A": "own", "B": "1"}));
    }
    assert_eq!(ports(&project), ["tcp://:1 lamp:1", "tcp://:2 lamp:2"]);
}

#[test]
fn a_file_that_is_included_twice_counts_once() {
    let other = ("other.yaml", "services: {a: {image: a, gpus: [{count: 1}]}}");
    let once = project(&[("compose.yaml", "include: [other.yaml]"), other]);
    assert_eq!(project(&[("compose.yaml", "include: [other.yaml, other.yaml]"), other]), once);
}

#[test]
fn the_documents_of_a_file_are_merged_in_order() {
    let text = "name: one\nservices: {a: {image: a, environment: [A=1, B=1, C=1]}}\n---\n\
                name: two\nservices: {a: {environment: {B: 2, C: !reset null}}}\n";
    assert_eq!(project(&[("compose.yaml", text)]).name.as_str(), "two");
    for main in [text, "include: [b.yaml]", "services: {a: {extends: {file: b.yaml, service: a}}}"]
    {
        let project = project(&[("compose.yaml", main), ("b.yaml", text)]);
        assert_eq!(variables(&project, "a"), json!({"A": "1", "B": "2"}), "{main}");
    }
    let wrong = one(&format!("{text}---\nservices: {{a: {{cpus: many}}}}")).expect_err("refused");
    assert!(wrong[0].starts_with("error: compose.yaml:7: services.a.cpus"), "{wrong:?}");
    let many = one(&format!("{text}{}", "--- {}\n".repeat(63))).expect_err("refused");
    assert!(many[0].contains("more than 64 documents"), "{many:?}");
}

#[test]
fn a_command_without_an_image_draws_a_warning_unless_it_is_meant_as_a_process() {
    let found = |keys: &str| one(&format!("services: {{a: {{command: x, {keys}}}}}"));
    let (.., warnings) = found("").expect("loads");
    assert!(
        matches!(&warnings[..], [line] if line.starts_with("warning") && line.contains("on the node")),
        "{warnings:?}"
    );
    assert_eq!(found("x-flocker: {engine: process}").expect("loads").2, [""; 0]);
    assert!(found("image: ").expect_err("not a process")[0].contains("has no 'image'"));
}

#[test]
fn services_of_other_profiles_are_left_out_with_their_volumes() {
    let text = "services: {a: {image: a}, b: {image: b, profiles: [debug], volumes: ['v:/v']}}\nvolumes: {v: }";
    let files = [("compose.yaml", text)];
    let without = project(&files);
    assert_eq!(
        (json!(without.disabled_services), without.deployment.volumes.len()),
        (json!(["b"]), 0)
    );
    let by_flag = load_with(&files, |it| it.profiles.push("debug".to_owned()));
    for with in [by_flag, load_with(&files, shell("COMPOSE_PROFILES", "x,debug"))] {
        let deployment = with.expect("loads").0.deployment;
        assert_eq!((deployment.services.len(), deployment.volumes.len()), (2, 1));
    }
}

#[test]
fn a_build_is_an_argument_vector() {
    let text = "services: {a: {build: ./app}, b: {image: 'b:1', build: {dockerfile: D, target: t, args: ['A=x; y', UNSET]}}}";
    let (project, builds, _) = one(text).expect("loads");
    assert_eq!(builds[0].arguments, ["build", "--tag=my_shop-a", "--", "/DIR/app"]);
    assert_eq!(
        builds[1].arguments,
        ["build", "--tag=b:1", "--file=/DIR/D", "--build-arg=A=x; y", "--target=t", "--", "/DIR"]
    );
    assert_eq!(service(&project, "a").engine.container().expect("a container").image, "my_shop-a");
}

#[test]
fn a_named_image_is_pulled_first_unless_its_local_sources_are_meant() {
    for (keys, is_prebuilt) in [
        ("build: absent", false),
        ("image: a, build: app", false),
        ("image: a, build: {dockerfile_inline: FROM a}", false),
        ("image: a, build: app, pull_policy: never", false),
        ("image: a, build: absent, pull_policy: build", false),
        ("image: a, build: app, pull_policy: missing", true),
        ("image: a, build: app, pull_policy: always", true),
        ("image: a, build: .", true),
        ("image: a, build: 'https://git.test/a.git#main'", true),
    ] {
        let text = format!("services: {{a: {{{keys}}}}}");
        let files = [("compose.yaml", text.as_str()), ("app/Dockerfile", "FROM a")];
        let (project, _, notes) = load_with(&files, |_| {}).expect(keys);
        assert_eq!(notes.concat().contains("only with --build"), is_prebuilt, "{keys}");
        // Another value would restart the services that earlier releases have deployed.
        assert_eq!(service(&project, "a").engine.options().pull_policy, PullPolicy::Missing);
    }
}

#[test]
fn a_build_is_for_one_platform() {
    for (keys, expected) in [
        ("build: {platforms: [linux/arm64]}", Some("--platform=linux/arm64")),
        ("build: {platforms: [linux/amd64, linux/arm64]}", None),
        (
            "build: {platforms: [linux/amd64, linux/arm64]}, platform: linux/arm64",
            Some("--platform=linux/arm64"),
        ),
    ] {
        let (_, builds, _) = one(&format!("services: {{a: {{{keys}}}}}")).expect("loads");
        let flag = builds[0].arguments.iter().find(|word| word.starts_with("--platform"));
        assert_eq!(flag.map(String::as_str), expected, "{keys}");
    }
}

#[test]
fn one_run_lists_every_problem_in_file_order() {
    let text = "\
services:
  z:
    image: z
    restrat: always
    cpus: many
    stop_grace_period: soon
    depends_on: [a]
  a:
    image: ${IMAGE:?name one}
    ports: ['53:53/sctp']
";
    let files = [("compose.yaml", text), ("compose.override.yml", "volumes: {v: {driver: nfs}}")];
    let found = load_with(&files, |_| {}).expect_err("refused");
    let expected = [
        "error: compose.yaml:4: services.z.restrat: unknown key 'restrat'; did you mean 'restart'?",
        "error: compose.yaml:5: services.z.cpus",
        "error: compose.yaml:6: services.z.stop_grace_period",
        "error: compose.yaml:9: services.a.image: the environment variable IMAGE is not set: name one",
        "error: compose.yaml:10: services.a.ports[0]",
        "error: compose.override.yml:1: volumes.v.driver",
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    assert!(found.iter().zip(expected).all(|(line, start)| line.starts_with(start)), "{found:#?}");
}

#[test]
fn what_cannot_be_honoured_is_refused_with_advice() {
    for (keys, says) in [
        ("volumes: ['used:/a'], scale: 2", "shares the volume 'used'"),
        ("volumes: ['/srv:/a'], scale: 2", "several instances would write"),
        ("volumes: ['v:/a', './a:/a/']", "mounted twice"),
        ("volumes: [{source: v, target: /a, volume: {subpath: ../b}}]", "points outside"),
        (
            "volumes: [{type: bind, source: a, target: /a, bind: {create_host_path: false}}]",
            "does not exist",
        ),
        ("volumes_from: ['container:x']", "not a service"),
        ("volumes: ['nope:/a']", "volume 'nope' is not defined"),
        ("ports: ['localhost:80:80']", "IP address"),
        ("ports: ['80:65536']", "not a port"),
        ("ports: ['80-82:80-81']", "same length"),
        ("ports: ['1-5000:1-5000']", "at most 4096"),
        ("depends_on: [c]", "service 'c' is not defined"),
        ("network_mode: 'service:c'", "cannot use the network of 'c'"),
        ("network_mode: host, networks: [default]", "mutually exclusive"),
        ("networks: [outside]", "Docker's own networks"),
        ("networks: {default: {mac_address: '2:0:0:0:0:1'}}", "static addresses are not supported"),
        ("restart: sometimes", "not a restart policy"),
        ("depends_on: [a]", "cycle: a -> a"),
        (
            "deploy: {mode: replicated-job, replicas: 2}, x-flocker: {schedule: '* * * * *'}",
            "runs once",
        ),
        ("deploy: {mode: global}, volumes: ['v:/a']", "a global service"),
        ("mem_limit: 1g, deploy: {resources: {limits: {memory: 2g}}}", "a different value"),
        ("scale: 2, deploy: {replicas: 3}", "a different value"),
        ("pids_limit: 2, deploy: {resources: {limits: {pids: 3}}}", "a different value"),
        ("healthcheck: {test: [CMD-SHELL], interval: 1s}", "a test type and a command"),
        ("x-flocker: {x-routes: []}", "unknown key 'x-routes'"),
        ("configs: [c]", "config 'c' is not defined"),
        ("pid: 'service:b'", "namespace"),
        ("environment: {FLOCKER_VOLUME: a}", "set by Flocker"),
        ("x-floker: {}", "did you mean 'x-flocker'"),
        ("env_file: nope.env", "file nope.env does not exist"),
        ("secrets: [nope]", "secret 'nope' is not defined"),
    ] {
        let text = format!(
            "services: {{b: {{image: b, volumes: ['used:/u']}}, a: {{image: a, {keys}}}}}\n\
             volumes: {{v: , used: }}\nnetworks: {{outside: {{external: true, name: host}}}}"
        );
        let found = one(&text).expect_err(keys);
        assert!(
            matches!(&found[..], [it] if it.contains(says) && it.contains("; ")),
            "{keys}: {found:?}"
        );
    }
    assert!(
        one("services: {a_b: {image: a}, a-b: {image: a}}").expect_err("equal")[0]
            .contains("both named")
    );
}

#[test]
fn a_single_file_means_the_same_in_a_project() {
    let text = "
name: Any Name
services:
  tally:
    command: flocker tally
    environment: [A=$$b]
    volumes: [{source: data, target: /data}]
    secrets: [key, {source: key, target: other, mode: 0400}]
    x-flocker: {health: /healthz, routes: ['http://a.example.com', 'tcp://:7000'], instances: 2}
  web:
    image: web
    links: [mail, 'elsewhere:far']
    ports: [80]
    mem_limit: 64m
    deploy: {replicas: 3}
    healthcheck: {test: [CMD, 'true'], interval: 1s}
  mail: {image: mail, expose: [143, 25], ports: [110], entrypoint: run, cpus: 0.5}
  worker: {image: worker, expose: [], volumes: [], healthcheck: {disable: true}}
  plain: {image: plain, expose: , ports: [], environment: }
volumes: {data: {name: data, x-flocker: {replicas: 2}}, unused: }
secrets: {key: {external: true, name: key}}
";
    let strict = crate::parse("a", text.as_bytes(), &|_| None).expect("parses");
    let mut loaded = project(&[("compose.yaml", text)]).deployment;
    // The agent drops this policy for a service that release 0.1 deployed.
    for options in loaded.services.iter_mut().filter_map(|it| it.engine.options_mut()) {
        assert!(matches!(options.restart, RestartPolicy::Unset | RestartPolicy::Always));
        options.restart = RestartPolicy::Always;
        options.change_behaviour(|behaviour| *behaviour = flocker_model::Behaviour::default());
    }
    assert_eq!(loaded, strict);
}

#[test]
fn a_small_project_cannot_expand_without_bound() {
    let doubling: String = (0..40).map(|n| format!("V{}=$V{n}$V{n}\n", n + 1)).collect();
    let files = [("compose.yaml", PANTRY), (".env", &format!("V0=x\n{doubling}"))];
    assert!(load_with(&files, |_| {}).is_err());
    let text = format!("x-a: [{}]\n{PANTRY}", "$BIG,".repeat(100));
    let found = load_with(&[("compose.yaml", &text)], shell("BIG", &"x".repeat(1 << 19)));
    assert!(found.expect_err("too large")[0].contains("when expanded"));
}

#[test]
fn enable_ipv6_loads_with_a_warning() {
    for is_enabled in [true, false] {
        let network = format!("networks: {{default: {{enable_ipv6: {is_enabled}}}}}");
        let (.., found) = one(&format!("services: {{a: {{image: b}}}}\n{network}")).expect("loads");
        assert_eq!(found.concat().contains("over IPv4 only"), is_enabled, "{found:?}");
    }
}
