//! The Compose loader as a fuzz target. Form feeds divide the input into the files of one project.

use flocker_manifest::loader::{self, LoadError, Loaded, Options, Severity};
use flocker_manifest::project::Project;

const FILES: [&str; 4] = ["compose.yaml", ".env", "other.yaml", "override.yaml"];
const SEPARATOR: u8 = 0x0c;

/// A project that loads can be sent to an agent, and one that does not has an error that says why.
pub(super) fn load(input: &[u8]) {
    load_files(input);
}

/// Tells whether the project loads.
fn load_files(input: &[u8]) -> bool {
    let directory = tempfile::tempdir().expect("a directory");
    let mut files = Vec::new();
    for (name, bytes) in FILES.iter().zip(input.splitn(FILES.len(), |byte| *byte == SEPARATOR)) {
        #[expect(clippy::disallowed_methods, reason = "it is no state file")]
        std::fs::write(directory.path().join(name), bytes).expect("a file is written");
        files.extend(matches!(*name, "compose.yaml" | "override.yaml").then(|| name.into()));
    }
    let options = Options {
        directory: directory.path().to_owned(),
        files,
        environment: [("SET".to_owned(), "set".to_owned())].into(),
        ..Options::default()
    };
    let (is_loaded, diagnostics) = match loader::load(&options) {
        Ok((loaded, diagnostics)) => {
            if let Loaded::Project(project, _) = loaded {
                assert_eq!(loader::name(&options).expect("a name"), project.name);
                check(&project);
            }
            (true, diagnostics)
        }
        Err(LoadError::Invalid(diagnostics)) => (false, diagnostics),
        Err(LoadError::File(_)) => return false,
    };
    let has_error = diagnostics.iter().any(|found| found.severity == Severity::Error);
    assert_ne!(is_loaded, has_error, "{diagnostics:?}");
    for found in diagnostics {
        assert!(found.fault.line <= input.len() + 1 && !found.fault.what.is_empty(), "{found}");
    }
    is_loaded
}

fn check(project: &Project) {
    let body = serde_json::to_vec(project).expect("a project has a JSON form");
    // The contents of configs are not in that form, so the two projects may differ.
    let again: Project = serde_json::from_slice(&body).expect("its own JSON");
    assert_eq!(serde_json::to_vec(&again).expect("a JSON form"), body);
    let deployment = &project.deployment;
    assert!(!deployment.services.is_empty());
    for service in &deployment.services {
        let options = service.engine.options();
        options.check().expect("agents accept its settings");
        match service.engine.container() {
            Some(container) => assert!(!container.image.is_empty()),
            None => assert!(!service.command.is_empty()),
        }
        let parts = options.mounts.iter().filter_map(|mount| mount.part()?.member.as_ref());
        for name in parts.chain(&service.volume) {
            assert!(deployment.volumes.iter().any(|volume| volume.name == *name), "{name}");
        }
        for used in &service.secrets {
            assert!(deployment.secrets.iter().any(|secret| secret.name == used.secret));
        }
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    [&[KEYS][..], &[EXTENSIONS], &MERGED].map(|files| files.join("\x0c").into_bytes()).into()
}

const KEYS: &str = "name: shop
services:
  db:
    image: postgres:17
    healthcheck: {test: [CMD-SHELL, pg_isready], interval: 2s, retries: 9}
    volumes: ['data:/data', './init:/init:ro', {type: tmpfs, target: /t, tmpfs: {size: 1k}}]
    networks: {inner: {aliases: [sql]}}
    ulimits: {nofile: {soft: 1, hard: 2}}
    deploy: {resources: {limits: {memory: 1.5G, cpus: 0.5}}, placement: {constraints: [node.labels.a==b]}}
  web:
    build: {context: ., args: [A=1], platforms: [linux/amd64]}
    command: serve --port '80'
    ports: ['127.0.0.1:81-82:91-92/udp', {target: 80, published: 8080}]
    depends_on: {db: {condition: service_healthy}}
    volumes_from: ['db:ro']
    configs: [{source: site, target: /site, mode: 0440}]
    restart: on-failure:3
  side: {image: side, network_mode: 'service:web', gpus: all, profiles: [debug]}
volumes: {data: }
networks: {inner: {internal: true}}
configs: {site: {content: text}}
";

const EXTENSIONS: &str = "services:
  db:
    image: db
    secrets: [{source: key, uid: '1', mode: 0400}]
    x-flocker: {routes: ['postgres://anna@'], drain-timeout: 2m, password-files: {anna: /run/secrets/key}}
  tally:
    command: [flocker, tally]
    volumes: ['data:/data']
    x-flocker: {health: /healthz, instances: 2, routes: ['https://a.example', 'ssh://anna@'], ssh-key: key}
secrets: {key: {environment: SET}}
volumes: {data: {x-flocker: {replicas: 2, snapshot-every: 1s, before-snapshot: sync, size: 1G}}}
";

const MERGED: [&str; 4] = [
    "include: [other.yaml]
x-common: &common {image: 'app:${TAG:-1}', env_file: .env}
services:
  a: {<<: *common, environment: [SET, B=$$b], ports: ['1:80'], links: ['base:far']}
  b: {extends: {file: other.yaml, service: base}, user: me}
---
services: {base: {labels: [team=coast]}}
",
    "export TAG=2 # comment\nQUOTED=\"a\\n${TAG}\nb\"\nRAW='$x'\n",
    "services: {base: {image: base, expose: [80]}}\n",
    "services: {a: {ports: !override ['2:80']}, b: {user: !reset null}}\n",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_load() {
        for seed in seeds() {
            assert!(load_files(&seed), "{}", String::from_utf8_lossy(&seed));
        }
    }
}
