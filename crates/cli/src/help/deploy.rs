//! What `flocker deploy` teaches: examples, and every key of a deployment file as the reader has it.

use std::fmt::Write as _;

use flocker_api::ErrorCode::{
    BadManifest, Busy, CannotPlace, Changes, FileMissing, NoAgent, TimedOut,
};
use flocker_manifest::keys::{self, Group};

use super::page;

/// Columns of a line, as of every help page.
const WIDTH: usize = 100;
/// Where a key's meaning begins.
const INDENT: usize = 21;

/// A deployment file that works on any node.
pub(crate) const PROCESS: &str = "\
services:
  tally:
    command: [flocker, tally]           # a program installed on every node
    environment: {GREETING: 'hello ${WHO:-world}'}
    volumes: ['tally-data:/data']       # the path is in $FLOCKER_VOLUME
    x-flocker:
      health: /healthz                  # the service listens on $HOST:$PORT
      routes: ['http://tally.example.com']
volumes:
  tally-data:
    x-flocker: {replicas: 1, remote-replicas: 1, snapshot-every: 5s, size: 20GiB}
";

/// One of containers.
pub(crate) const CONTAINERS: &str = "\
services:
  web:
    image: nginx:1.27
    links: [cache]                      # connects to cache:6379
    deploy: {replicas: 4}               # requests are load-balanced
    x-flocker: {health: /, routes: ['http://www.example.com']}
  cache:
    image: redis:7
    expose: [6379]
    volumes: ['cache-data:/data']
volumes:
  cache-data:
";

pub(crate) const DEPLOY: &str = "\
Creates or updates the services, volumes and routes in a file, and reports what was created, \
changed or left unchanged. Anything not in the file is left alone, and deploying the same file \
again changes nothing.

With --plan, changes nothing and shows each setting that would change. Private values, such as \
commands and variables, are hidden without --show-values. With --wait, waits until every service in \
the file is ready, and reports the cause on timeout.

The file is a Compose file, with Flocker's extensions under 'x-flocker'. It is loaded as in \
Docker Compose: compose.yaml or docker-compose.yml and its override file by default, with \
variables from the shell and .env, profiles, 'extends' and 'include'. All problems are reported \
in one run. An ignored key produces a note; an unsupported key is an error, and nothing is \
changed. With --check, the files are only loaded.

A service with 'build' is built first with the 'docker' command, which must be connected to the \
Docker daemon of a node.

The first deployment of a project looks for Docker Compose's containers and volumes on the nodes \
and on this machine, and copies their data. If Docker Compose is running the project, that needs \
--take-over.

Flocker 1's application.yml is also accepted, with its deployment.yml as the second file.";

/// The keys that mean what they mean to Docker Compose, and those that are refused.
const COMPOSE: &str = "\
As in Docker Compose: build, configs, container_name, depends_on, env_file, extends, include,
networks, ports, profiles, restart, scale, tmpfs, volumes, volumes_from, deploy.mode,
deploy.resources, and container settings such as cap_add, devices, dns, init, labels and ulimits.

Services that share a volume move together. Relative paths are copied to the nodes, and a writable
one becomes a replicated volume. A path in the project's directory counts as relative.
A service that writes to any other path stays on its node, and one that reads it runs only
on nodes that have files there.
docs/reference/COMPOSE-KEYS.md lists every key.
";

pub(crate) fn deploy() -> String {
    let mut text = format!(
        "A complete example:\n\n{PROCESS}\nAn example with containers, for nodes that have \
         Docker:\n\n{CONTAINERS}\n{COMPOSE}\nDefaults are shown in brackets. Durations need a \
         unit, such as 500ms, 10s or 1m30s.\n\n"
    );
    for group in keys::ALL.iter().flat_map(|known| known.groups()) {
        tell(&mut text, group);
    }
    text.push_str(&page(
        &[
            ("Deploy the project in this directory:", "flocker deploy"),
            (
                "Merge files and set the project name:",
                "flocker deploy -f compose.yaml -f live.yaml -p shop",
            ),
            ("Validate the files without an agent:", "flocker deploy --check"),
            ("Deploy one service and its dependencies:", "flocker deploy web"),
            ("Deploy a file:", "flocker deploy shop.yaml"),
            ("Preview the changes:", "flocker deploy shop.yaml --plan"),
            ("Wait until all services are ready:", "flocker deploy shop.yaml --wait --timeout 2m"),
            ("Replace the running Docker Compose application:", "flocker deploy --take-over"),
            ("Set a variable:", "VERSION=7 flocker deploy shop.yaml"),
        ],
        &[NoAgent, TimedOut, CannotPlace, BadManifest, FileMissing, Busy, Changes],
    ));
    text
}

/// The group's keys, with their meanings beside them.
fn tell(text: &mut String, group: &Group) {
    let _ = writeln!(text, "{}:", group.title);
    for (key, meaning) in group.keys {
        let mut line = format!("  {key:<width$}", width = INDENT - 2);
        for word in meaning.split(' ') {
            let is_first = line.len() <= INDENT;
            if !is_first && line.chars().count() + 1 + word.chars().count() > WIDTH {
                let _ = writeln!(text, "{line}");
                line = " ".repeat(INDENT);
            } else if !is_first {
                line.push(' ');
            }
            line.push_str(word);
        }
        let _ = writeln!(text, "{line}");
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use flocker_base::{Name, StoreId, WallTime};
    use flocker_placement::allocate::Candidate;
    use flocker_plan::deploy::{Existing, plan};

    use super::*;

    #[test]
    fn each_key_that_a_file_may_have_is_told_with_its_meaning() {
        let help = deploy();
        let mut rest = help.as_str();
        for group in keys::ALL.iter().flat_map(|known| known.groups()) {
            rest = rest.split_once(&format!("\n{}:\n", group.title)).expect(group.title).1;
            let (told, _) = rest.split_once("\n\n").expect("a group ends");
            // Lines of a meaning begin further right.
            let lines = told.lines().filter_map(|line| line.strip_prefix("  "));
            let lines = lines.filter(|line| !line.starts_with(' '));
            let keys: Vec<&str> = lines.filter_map(|line| line.split_whitespace().next()).collect();
            let known: Vec<&str> = group.keys.iter().map(|(key, _)| *key).collect();
            assert_eq!(keys, known, "{}", group.title);
            let words: Vec<&str> = told.split_whitespace().collect();
            for (key, meaning) in group.keys {
                assert!(words.join(" ").contains(&format!("{key} {meaning}")), "{key}");
            }
        }
        assert!(help.lines().all(|line| line.chars().count() <= WIDTH), "{help}");
    }

    #[test]
    fn the_examples_can_be_deployed_as_they_are() {
        for (text, services, routes) in [(PROCESS, 1, 1), (CONTAINERS, 2, 1)] {
            let read = flocker_manifest::parse("example", text.as_bytes(), &|_| None);
            let deployment = read.expect("the help must not lie");
            assert_eq!((deployment.services.len(), deployment.routes.len()), (services, routes));
            let node = Candidate {
                store: StoreId::from_bytes([1; 16]),
                region: Name::new("eu").expect("a name"),
                zone: None,
                witness: false,
                load: 0,
                storage: None,
                docker: true,
            };
            let now = WallTime::from_millis(1);
            let mut ids = 0;
            let random = || {
                ids += 1;
                [ids; 10]
            };
            plan(&deployment, &Existing::default(), &[node], now, random).expect("it is placed");
        }
    }
}
