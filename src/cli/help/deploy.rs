//! What `flocker deploy` teaches: examples, and every key of a deployment file as the reader has it.

use std::fmt::Write as _;

use super::page;
use crate::api::ErrorCode::{BadManifest, CannotPlace, Changes, FileMissing, NoAgent, TimedOut};
use crate::manifest::keys::{self, Group};

/// Columns of a line, as of every help page.
const WIDTH: usize = 100;
/// Where a key's meaning begins.
const INDENT: usize = 21;

/// A deployment file that works on any node.
pub(in crate::cli) const PROCESS: &str = "\
services:
  tally:
    command: [flocker, tally]           # a program that each node has
    environment: {GREETING: 'hello ${WHO:-world}'}
    volumes: ['tally-data:/data']       # the service finds it in $FLOCKER_VOLUME
    x-flocker:
      health: /healthz                  # it listens on $HOST:$PORT
      routes: ['http://tally.example.com']
volumes:
  tally-data:
    x-flocker: {replicas: 1, remote-replicas: 1, snapshot-every: 5s, size: 20GiB}
";

/// One of containers.
pub(in crate::cli) const CONTAINERS: &str = "\
services:
  web:
    image: nginx:1.27
    links: [cache]                      # it reaches cache:6379
    deploy: {replicas: 4}               # they take turns
    x-flocker: {health: /, routes: ['http://www.example.com']}
  cache:
    image: redis:7
    expose: [6379]
    volumes: ['cache-data:/data']
volumes:
  cache-data:
";

pub(in crate::cli) const DEPLOY: &str = "\
Makes services, volumes and routes what a file says, and tells what was created, changed or left. \
What the file does not name is left alone, and the same file twice changes nothing.

With --plan it changes nothing and shows what it would do, setting by setting: before and after. \
Values of variables that look like secrets are not shown. With --wait it goes on until each service \
of the file answers, and if that takes too long says what stands in the way.

The file is a Compose file, with 'x-flocker' for what Compose lacks. It is loaded as Docker Compose loads it: \
compose.yaml or docker-compose.yml with its override file unless files are named, variables from the shell and \
from .env, profiles, 'extends' and 'include'. One run lists every problem. A key without effect gets a note; one \
that cannot be honoured is an error, and nothing is changed. With --check the files are only loaded.

A service with 'build' is built first, by the 'docker' command and in the Docker that it uses. That must be the \
Docker of a node.

The application.yml of Flocker's first version is read too, with its deployment.yml as the second file.";

/// The keys that mean what they mean to Docker Compose, and those that are refused.
const COMPOSE: &str = "\
As in Docker Compose: build, configs, container_name, depends_on, env_file, extends, include,
networks, ports, profiles, restart, scale, tmpfs, volumes, volumes_from, deploy.mode,
deploy.resources, and container settings such as cap_add, devices, dns, init, labels and ulimits.

Services that share a volume move together. Relative paths are copied to the nodes, and a writable
one becomes a replicated volume. A service that writes to an absolute path stays on its node.
docs/DEPLOYING.md lists every key.
";

pub(in crate::cli) fn deploy() -> String {
    let mut text = format!(
        "A file that works as it is:\n\n{PROCESS}\nThe same with containers, on nodes that have Docker:\n\n\
         {CONTAINERS}\n{COMPOSE}\nWhat stands in brackets holds without the key. Times have units, such as 500ms, 10s or \
         1m30s.\n\n"
    );
    for group in keys::ALL.iter().flat_map(|known| known.groups()) {
        tell(&mut text, group);
    }
    text.push_str(&page(
        &[
            ("Deploy the project in this directory:", "flocker deploy"),
            ("Merge files, under a name:", "flocker deploy -f compose.yaml -f live.yaml -p shop"),
            ("List the problems, without an agent:", "flocker deploy --check"),
            ("Deploy a file:", "flocker deploy shop.yaml"),
            ("What would it change?", "flocker deploy shop.yaml --plan"),
            ("In a script, until all of it works:", "flocker deploy shop.yaml --wait --timeout 2m"),
            ("With a variable filled in:", "VERSION=7 flocker deploy shop.yaml"),
        ],
        &[NoAgent, TimedOut, CannotPlace, BadManifest, FileMissing, Changes],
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

    use super::*;
    use crate::agent::allocate::Candidate;
    use crate::agent::deploy::{Existing, plan};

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
            let read = crate::manifest::parse("example", text.as_bytes(), &|_| None);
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
