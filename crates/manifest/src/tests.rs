//! Deployment files as users write them, right and wrong.

use proptest::prelude::*;

use super::*;

const SHOP: &str = "\
services:
  shop:
    command: [flocker, tally]
    environment:
      GREETING: hello ${WHO:-world}
      VERSION: 1.10
      EMPTY: ''
    volumes: ['shop-data:/data']
    stop_grace_period: 1m30s
    x-flocker:
      engine: process
      health: /healthz
      routes: ['http://Shop.example.com/']
volumes:
  shop-data:
    x-flocker:
      replicas: 2
      remote-replicas: 0
      snapshot-every: 500ms
      lag-limit: 1h
      failover: manual
";

fn nothing(_: &str) -> Option<String> {
    None
}

fn read(text: &str) -> Result<Deployment, Fault> {
    parse("shop.yaml", text.as_bytes(), &nothing)
}

#[test]
fn a_whole_file_is_read() {
    let deployment = read(SHOP).expect("reads");
    let [service] = &deployment.services[..] else { panic!("one service") };
    assert_eq!(service.command, ["flocker", "tally"]);
    assert_eq!(service.environment["GREETING"], "hello world");
    assert_eq!(service.environment["VERSION"], "1.10");
    assert_eq!(service.environment["EMPTY"], "");
    let mount = (service.volume.as_ref().map(Name::as_str), service.volume_path.as_str());
    assert_eq!((mount, service.instances), ((Some("shop-data"), "/data"), None));
    assert_eq!(service.stop_grace(), Duration::from_secs(90));
    assert_eq!(service.health_path.as_deref(), Some("/healthz"));
    let policy = deployment.volumes[0].policy();
    assert_eq!((policy.local_replicas, policy.remote_replicas), (2, 0));
    assert_eq!(policy.snapshot_interval, Duration::from_millis(500));
    assert_eq!(policy.lag_limit, Duration::from_secs(3600));
    assert_eq!(policy.failover, flocker_model::Failover::Manual);
    assert_eq!(deployment.routes[0].to_string(), "http://shop.example.com");
    let json = serde_json::to_string(&deployment).expect("JSON");
    assert_eq!(serde_json::from_str::<Deployment>(&json).expect("reads"), deployment);
}

#[test]
fn what_is_run_round_snapshots_is_read_kept_and_taken_away() {
    let with = |lines: &str| {
        let text = format!("{SHOP}      {}\n", lines.replace('\n', "\n      "));
        read(&text).map(|deployment| deployment.volumes[0].policy.clone())
    };
    let all = "before-snapshot: psql -c 'checkpoint'\nafter-snapshot: ['true']\nhook-timeout: 3s\n\
               hook-failure: snapshot";
    let policy = with(all).expect("reads").onto(&VolumePolicy::default());
    let hooks = &policy.hooks;
    assert_eq!(*hooks.before.expose(), ["psql", "-c", "checkpoint"]);
    assert_eq!(
        (&hooks.after.expose()[..], hooks.timeout),
        (&["true".to_owned()][..], Duration::from_secs(3))
    );
    assert!(hooks.snapshot_anyway);
    assert_eq!(read(SHOP).expect("reads").volumes[0].policy.onto(&policy).hooks, *hooks);
    let none = with("before-snapshot: []\nafter-snapshot:").expect("reads").onto(&policy);
    assert!(none.hooks.is_empty());
    for bad in ["before-snapshot: ['']", "hook-failure: maybe", "hook-timeout: 2h"] {
        with(bad).expect_err(bad);
    }
}

#[test]
fn the_other_forms_say_the_same() {
    let other = "\
x-common: &common
  stop_grace_period: 90s
name: shop
volumes: {shop-data: {x-flocker: {replicas: 2, remote-replicas: 0, snapshot-every: 500ms, lag-limit: 60m, failover: manual}}}
services:
  shop:
    <<: *common
    command: flocker 'tally'
    environment: ['GREETING=hello world', VERSION=1.10, EMPTY=]
    volumes: [{type: volume, source: shop-data, target: /data}]
    x-flocker: {health: /healthz, routes: [http://shop.example.com]}
";
    assert_eq!(read(other).expect("reads"), read(SHOP).expect("reads"));
}

#[test]
fn a_service_without_a_volume_runs_as_often_as_either_key_says() {
    let of = |lines: &str| {
        let text = format!("services:\n  web:\n    command: serve\n    {lines}\n");
        read(&text).map(|deployment| deployment.services[0].clone())
    };
    for (lines, instances) in [
        ("volumes: []", None),
        ("x-flocker: {instances: 4}", Some(4)),
        ("deploy: {replicas: 3}", Some(3)),
        ("deploy: {replicas: 5}\n    x-flocker: {instances: 5}", Some(5)),
    ] {
        let service = of(lines).expect(lines);
        assert_eq!((service.volume, service.instances), (None, instances), "{lines}");
    }
    let fault = of("deploy: {replicas: 5}\n    x-flocker: {instances: 4}").expect_err("refused");
    assert!(fault.what.contains("specifies a different number"), "{fault}");
}

#[test]
fn defaults_are_those_of_the_model() {
    let text = "services: {a: {command: x, volumes: [v:/v]}}\nvolumes: {v: }\n";
    let deployment = read(text).expect("reads");
    assert_eq!(deployment.volumes[0].policy(), VolumePolicy::for_new_volume());
    let existing = deployment.volumes[0].policy.onto(&VolumePolicy::default());
    assert_eq!(existing.keep.all.as_secs(), 3600, "an existing volume keeps its retention");
    assert_eq!(deployment.services[0].stop_grace(), Duration::from_secs(10));
}

#[test]
fn a_misspelt_key_is_named_with_the_right_one() {
    for (wrong, right, line, path) in [
        ("replcas: 2", "replicas", 17, "volumes.shop-data.x-flocker.replcas"),
        (
            "remote_replicas: 2",
            "remote-replicas",
            17,
            "volumes.shop-data.x-flocker.remote_replicas",
        ),
        ("Replicas: 2", "replicas", 17, "volumes.shop-data.x-flocker.Replicas"),
        ("snapshot_evry: 2s", "snapshot-every", 17, "volumes.shop-data.x-flocker.snapshot_evry"),
    ] {
        let fault = read(&SHOP.replace("replicas: 2\n", &format!("{wrong}\n"))).expect_err(wrong);
        assert_eq!((fault.line, fault.path.as_str()), (line, path));
        assert!(fault.what.starts_with("unknown key"), "{fault}");
        assert_eq!(fault.hint, format!("did you mean '{right}'?"));
    }
    let fault = read(&SHOP.replace("    command:", "    comand:")).expect_err("refused");
    assert_eq!(fault.to_string(), "shop.yaml:3: services.shop.comand: unknown key 'comand'");
    assert_eq!(fault.hint, "did you mean 'command'?");
    let fault = read(&SHOP.replace("services:", "servces:")).expect_err("refused");
    assert_eq!(fault.hint, "did you mean 'services'?");
}

#[test]
fn what_can_not_be_deployed_is_refused_with_its_place_and_a_hint() {
    for (from, to, says) in [
        ("command: [flocker, tally]", "build: .", "unknown key 'build'"),
        ("command: [flocker, tally]", "command: []", "the command is empty"),
        ("command: [flocker, tally]", "command: \"a 'b\"", "not closed"),
        ("    command: [flocker, tally]\n", "", "no 'command'"),
        ("['shop-data:/data']", "['shop-dta:/data']", "volume 'shop-dta' is not defined"),
        ("['shop-data:/data']", "['./data:/data']", "requires a container"),
        ("['shop-data:/data']", "['shop-data:data']", "not an absolute path"),
        ("['shop-data:/data']", "['shop-data:/a/../b']", "not an absolute path"),
        ("['shop-data:/data']", "['shop-data:/data:ro']", "only one named volume"),
        ("['shop-data:/data']", "[shop-data:/a, /b]", "one named volume"),
        ("['shop-data:/data']", "[/b]", "one named volume"),
        ("1m30s\n", "1m30s\n    deploy: {replicas: 0}\n", "not a valid number"),
        ("1m30s\n", "1m30s\n    deploy: {replicas: 1001}\n", "not a valid number"),
        ("1m30s\n", "1m30s\n    deploy: {mode: global}\n", "unknown key 'mode'"),
        ("engine: process", "instances: -1", "not a valid number"),
        ("1m30s", "soon", "not a valid duration"),
        ("1m30s", "2days", "out of range"),
        ("500ms", "2h", "smaller than 'snapshot-every'"),
        ("replicas: 2\n", "replicas: 200\n", "not a valid number"),
        ("replicas: 2\n", "replicas: -1\n", "not a valid number"),
        ("failover: manual", "failover: manul", "not a valid choice"),
        ("engine: process", "engine: docker", "not a valid choice"),
        ("/healthz", "healthz", "not a URL path"),
        ("http://Shop.example.com/", "gopher://shop", "supported protocols are http"),
        ("http://Shop.example.com/", "tcp://:0", "1 to 65535"),
        ("http://Shop.example.com/", "tcp://:70000", "1 to 65535"),
        ("http://Shop.example.com/", "tcp://:+80", "1 to 65535"),
        ("http://Shop.example.com/", "tcp://db:5432", "a port and no host"),
        ("http://Shop.example.com/", "tcp://:80', 'tcp://:80", "also assigned to 'shop'"),
        ("http://Shop.example.com/", "http://shop/a/../b", "cannot contain"),
        ("http://Shop.example.com/", "http://shop:80", "port"),
        ("http://Shop.example.com/", "http://sh op", "DNS name"),
        ("http://Shop.example.com/", "http://a', 'http://A", "also assigned to 'shop'"),
        ("GREETING: hello", "PORT: hello", "set by Flocker"),
        ("GREETING: hello", "A B: hello", "not a valid variable name"),
        ("${WHO:-world}", "${WHO}", "WHO is not set"),
        ("  shop:\n", "  Shop_1:\n", "not a valid name"),
        ("volumes:\n  shop-data:", "networks: {}\nvolumes:\n  shop-data:", "'networks'"),
    ] {
        let text = SHOP.replacen(from, to, 1);
        assert_ne!(text, SHOP, "{from}");
        let fault = read(&text).expect_err(says);
        assert!(fault.to_string().contains(says), "{says}: {fault}");
        assert!(fault.line > 0 && !fault.path.is_empty(), "{says}: {fault:?}");
        assert!(!fault.hint.is_empty() || fault.what.contains("not a valid name"), "{fault:?}");
    }
}

#[test]
fn a_volume_has_one_service() {
    let text = "services:\n  a: {command: x, volumes: [v:/v]}\n  b: {command: x, volumes: [v:/v]}\nvolumes: {v: {}}\n";
    for (kind, path) in [("command", "services.a.volumes[0]"), ("image", "services.a.volumes")] {
        let fault = read(&text.replace("command", kind)).expect_err("refused");
        assert_eq!((fault.line, fault.path.as_str()), (2, path));
        assert!(fault.what.contains("share"), "{fault}");
    }
}

#[test]
fn files_that_are_no_text_or_too_large_are_refused() {
    let fault = parse("f", b"a: 1\nb: \xff\n", &nothing).expect_err("refused");
    assert_eq!((fault.line, fault.what.as_str()), (2, "not UTF-8 text"));
    let fault = parse("f", &vec![b'#'; MAX_BYTES + 1], &nothing).expect_err("refused");
    assert!(fault.what.contains("larger than"), "{fault}");
    let many: String =
        (0..1001).map(|i| format!("  s{i}: {{command: x, volumes: [v:/v]}}\n")).collect();
    let fault = read(&format!("services:\n{many}")).expect_err("refused");
    assert!(fault.what.contains("at most 1000 services"), "{fault}");
    assert!(matches!(load(Path::new("/no/such/file")), Err(ManifestError::Missing(_))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Any damage to a good file gives a deployment or a fault that names the file.
    #[test]
    fn damaged_files_are_read_or_refused(cut in 0..SHOP.len(), length in 0..40_usize,
            junk in "[-a-z:{}\\[\\]&*!|>'\"#?$ \n,~<0-9]{0,30}") {
        let mut text = SHOP.to_owned();
        let end = (cut + length).min(text.len());
        text.replace_range(cut..end, &junk);
        if let Err(fault) = read(&text) {
            prop_assert!(fault.to_string().starts_with("shop.yaml:"), "{}", fault);
            prop_assert!(!fault.hint.is_empty() || !fault.what.is_empty());
        }
    }

    #[test]
    fn any_bytes_are_refused_in_order(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(parse("f", &bytes, &nothing).is_err());
    }

    /// What is written in any environment value comes out as written, once `$` is doubled.
    #[test]
    fn values_survive(value in "\\PC{0,40}") {
        let quoted = serde_json::to_string(&value.replace('$', "$$")).expect("JSON");
        let text = SHOP.replace("hello ${WHO:-world}", &quoted);
        prop_assert_eq!(&read(&text).expect("reads").services[0].environment["GREETING"], &value);
    }
}

const READER: &str = "\
services:
  shop:
    image: shop
    secrets:
      - db_password
      - {source: TLS.key, target: /etc/tls/key, uid: 999, gid: '998', mode: 0400}
      - {source: TLS.key, target: other}
secrets:
  db_password: {external: true}
  TLS.key: {file: ./key.pem}
  unused: {environment: TOKEN, name: unused}
";

#[test]
fn secrets_have_the_forms_that_compose_has() {
    let deployment = read(READER).expect("reads");
    let uses: Vec<_> = deployment.services[0]
        .secrets
        .iter()
        .map(|it| (it.secret.as_str(), it.target.as_str(), it.uid, it.gid, it.mode))
        .collect();
    assert_eq!(
        uses,
        [
            ("db_password", "/run/secrets/db_password", None, None, 0o444),
            ("TLS.key", "/etc/tls/key", Some(999), Some(998), 0o400),
            ("TLS.key", "/run/secrets/other", None, None, 0o444),
        ]
    );
    let sources: Vec<_> = deployment.secrets.iter().map(|it| it.source.clone()).collect();
    let (file, variable) = ("./key.pem".into(), "TOKEN".to_owned());
    assert_eq!(
        sources,
        [SecretSource::File(file), SecretSource::External, SecretSource::Environment(variable)]
    );
    let process = READER.replace("image: shop", "command: shop").replace("/etc/tls/key", "key");
    let deployment = read(&process).expect("reads");
    let targets = deployment.services[0].secrets.iter().map(|it| it.target.as_str());
    assert_eq!(targets.collect::<Vec<_>>(), ["db_password", "key", "other"]);
}

#[test]
fn secrets_that_make_no_sense_are_refused() {
    for (from, to, says) in [
        ("- db_password", "- db_pasword", "secret 'db_pasword' is not defined"),
        ("- db_password", "- db/password", "not a valid secret name"),
        ("- db_password", "- TLS.key\n      - TLS.key", "two secrets use the file"),
        ("/etc/tls/key", "/etc/../key", "not a valid file name"),
        ("/etc/tls/key", "/etc/tls/", "not a valid file name"),
        ("/etc/tls/key", "''", "not a valid file name"),
        ("image: shop", "command: shop", "$FLOCKER_SECRETS"),
        ("uid: 999", "uid: root", "not a numeric user"),
        ("uid: 999", "uid: 4294967295", "not a numeric user"),
        ("mode: 0400", "mode: 400", "not a valid file mode"),
        ("mode: 0400", "mode: 0600", "not a valid file mode"),
        ("mode: 0400", "mode: 04000", "not a valid file mode"),
        ("source: TLS.key, target: /", "target: /", "'source' is missing"),
        ("{external: true}", "{external: false}", "exactly one source"),
        ("{external: true}", "{external: true, file: a}", "exactly one source"),
        ("{external: true}", "", "exactly one source"),
        ("{external: true}", "{driver: x}", "'driver' is not supported"),
        ("name: unused", "name: used", "named after its key"),
        ("{external: true}", "{external: true, name: other}", "must match its key"),
    ] {
        let text = READER.replacen(from, to, 1);
        assert_ne!(text, READER, "{from}");
        let fault = read(&text).expect_err(says);
        assert!(fault.to_string().contains(says), "{says}: {fault}");
        assert!(fault.line > 0 && !fault.hint.is_empty(), "{says}: {fault:?}");
    }
}

#[test]
fn values_are_read_from_beside_the_file_and_never_shown() {
    let folder = tempfile::tempdir().expect("a folder");
    let put = |name: &str, bytes: &[u8]| {
        let path = folder.path().join(name);
        flocker_base::durable::write_plain(&path, bytes, 0o600).expect("writes");
        path
    };
    let file = put(
        "shop.yaml",
        READER.replace("{environment: TOKEN, name: unused}", "{environment: PATH}").as_bytes(),
    );
    assert!(matches!(load(&file), Err(ManifestError::Missing(path)) if path.ends_with("key.pem")));
    put("key.pem", b"hunter2\0\xff");
    let deployment = load(&file).expect("loads");
    let SecretSource::Value(value) = &deployment.secrets[0].source else {
        panic!("{deployment:?}")
    };
    assert_eq!(value.bytes(), b"hunter2\0\xff");
    assert!(!format!("{deployment:?}").contains("104, 117"), "{deployment:?}");
    let json = serde_json::to_string(&deployment).expect("JSON");
    assert_eq!(serde_json::from_str::<Deployment>(&json).expect("reads"), deployment);
    put("key.pem", &vec![1; 24 * 1024 + 1]);
    assert!(load(&file).expect_err("refused").to_string().contains("larger than"));
    put("shop.yaml", READER.as_bytes());
    put("key.pem", b"x");
    assert!(load(&file).expect_err("refused").to_string().contains("TOKEN is not set"));
}

#[test]
fn a_certificate_is_for_the_https_routes_of_its_service() {
    let with = |extension: &str| {
        read(&format!("services: {{web: {{command: x, x-flocker: {{{extension}}}}}}}"))
    };
    let routes = "routes: ['https://a.example', 'http://a.example', 'tcp://:7000']";
    let deployment = with(&format!("{routes}, certificate: a-tls")).expect("reads");
    let named: Vec<_> =
        deployment.routes.iter().map(|it| (it.to_string(), it.certificate.as_ref())).collect();
    let name = SecretName::new("a-tls").expect("a name");
    let expected =
        [("http://a.example", None), ("tcp://:7000", None), ("https://a.example", Some(&name))];
    assert_eq!(named, expected.map(|(route, name)| (route.to_owned(), name)));
    assert!(with(routes).expect("reads").routes.iter().all(|it| it.certificate.is_none()));
    for (bad, said) in [
        ("routes: ['http://a.example'], certificate: a-tls", "no route uses this setting"),
        ("certificate: a-tls", "no route uses this setting"),
        ("routes: ['https://a.example'], certificate: 'a tls'", "not a valid secret name"),
    ] {
        let error = with(bad).expect_err(bad).to_string();
        assert!(error.contains(said), "{error}");
    }
}

#[test]
fn ssh_routes_have_a_key_and_a_port_has_one() {
    let with = |one: &str, other: &str| {
        read(&format!(
            "services: {{one: {{command: x, x-flocker: {{{one}}}}}, other: {{command: x, x-flocker: {{{other}}}}}}}"
        ))
    };
    let anna = "routes: ['ssh://anna@', 'tcp://:7000'], ssh-key: mesh";
    let deployment = with(anna, "routes: ['ssh://ben@'], ssh-key: mesh").expect("reads");
    let named: Vec<_> = deployment
        .routes
        .iter()
        .map(|it| it.certificate.as_ref().map(SecretName::as_str))
        .collect();
    assert_eq!(named, [None, Some("mesh"), Some("mesh")]);
    with(anna, "routes: ['ssh://ben@:2222'], ssh-key: other").expect("another port");
    for (other, said) in [
        ("routes: ['ssh://ben@'], ssh-key: other", "two different host keys"),
        ("routes: ['ssh://ben@']", "requires an SSH key"),
        ("routes: ['https://a.example'], ssh-key: mesh", "no route uses this setting"),
    ] {
        let error = with(anna, other).expect_err(other).to_string();
        assert!(error.contains(said), "{error}");
    }
}
