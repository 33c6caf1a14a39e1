//! The generator has every operation of the API and of the command line, or a reason why not.

use std::collections::BTreeSet;

use flocker_simulator::Host;
use serde_json::Value;

use super::catalog;

/// Each request that is no GET, with a command that sends it.
const REQUESTS: &str = "
access show: api status; access enable: api enable; access disable: api disable; access create-token: api-token create;
access revoke-token: api-token revoke; access grant: api-token grant; access ungrant: api-token ungrant;
addresses add: address add; addresses remove: address rm;
attach: exec; bundles find: deploy; bundles append: deploy; bundles commit: deploy; deploy: Flocker 1 files;
maintenance list: maintenance ls; maintenance on: maintenance on; maintenance off: maintenance off;
dns list: dns ls; dns add: dns add; dns remove: dns rm; https/account: https enable;
exports: volume export; files: snapshot browse; forecasts: move; https status: https status;
https enable: https enable; https disable: https disable; map conflicts: conflict ls; map settle: conflict settle;
map rename: conflict rename; map quarantine: quarantine ls; map admit: quarantine admit; map drop: quarantine drop;
map pending: pending ls; map drop-pending: pending drop; moves: move; moves/forced: move; network: network range;
network/trust: network trust;
nodes/label: node label; nodes/remove: node rm; notifications list: notify ls; notifications add: notify add;
notifications remove: notify rm; notifications test: notify test; placement mark: node drain;
placement rebalance: rebalance; placement set-mode: rebalance; placement plan-upgrade: upgrade;
services plan-restart: service restart; plan: Flocker 1 files; projects: deploy;
projects/down: down; promotions: volume promote; promotions/empty: volume promote;
replacements: service replace; revisions: rollback;
rollbacks: rollback; routes add: route add; routes remove: route rm; secrets list: secret ls; secrets set: secret set;
secrets clear: secret set key --empty;
secrets remove: secret rm; services show: service show; services restart: service restart; services stop: service stop;
services start: service start; services scale: service scale; services stats: service stats; services await: deploy;
services/{name}: service rm; sessions: run; tokens: token create; tokens/revoke: token revoke;
transfers: volume import; volumes create: volume create; volumes show: volume show; volumes scrub: volume scrub;
volumes set: volume set; volumes remove: volume rm; volumes undelete: volume undelete; volumes clone: volume clone;
volumes branches: volume branch ls; volumes drop-branch: volume branch drop; volumes snapshots: snapshot ls;
volumes snapshot: snapshot create; volumes remove-snapshot: snapshot rm; volumes diff: snapshot diff;
volumes browse: snapshot browse; volumes restore: snapshot restore; volumes mount: snapshot mount;
volumes unmount: snapshot unmount; volumes rollback: snapshot rollback; volumes/edits name-snapshot: snapshot name;
volumes/edits roll-back-member: snapshot rollback; volumes/edits remove-member: volume rm";

/// The last words of the commands that only read.
const READING: &str = "ls ps show status logs top stats jobs history diff browse verify events doctor version completion config images port wait audit";

/// Commands, and why the generator lacks them.
const LEFT_OUT: [(&str, &str); 12] = [
    (
        "compose up, compose create, compose scale, compose pull, compose kill, compose rm, compose exec",
        "they send the requests of deploy, service scale, pull, exec and the other compose commands",
    ),
    ("compose build, compose cp", "they need a real Docker"),
    (
        "up, demo, ui, identity csr, repair map, repair pool, context add, context use, context rm",
        "they send no change to an agent",
    ),
    (
        "conflict settle, conflict rename, pending drop",
        "the operator runs them when status advises it",
    ),
    ("service exec", "it is exec"),
    ("node add, upgrade", "they need SSH; nodes join with a token instead"),
    (
        "api enable, api disable, https enable, https disable, notify add, notify test, notify rm",
        "they need TCP",
    ),
    ("network range, cp", "they need a real container"),
    ("sync", "it compares real files' times, and no simulated application has a relative path"),
    ("snapshot mount, snapshot unmount", "they need FUSE"),
    ("quarantine admit, quarantine drop", "they need a node that has been away for days"),
    ("Flocker 1 files", "the simulated applications are Compose projects"),
];

fn is_accounted_for(command: &str) -> bool {
    let generates = |template: &str| {
        let words = template.trim_start_matches("-p ").replace(" -f FILE", "");
        format!("{words} ").starts_with(&format!("{command} "))
    };
    catalog::all().any(|operation| generates(operation.template))
        || READING.split(' ').any(|word| command.rsplit(' ').next() == Some(word))
        || LEFT_OUT.iter().any(|(commands, _)| commands.split(", ").any(|other| other == command))
}

#[test]
fn every_request_of_the_api_is_generated() {
    let api: Value =
        serde_json::from_str(include_str!("../../../../crates/api/openapi.json")).unwrap();
    let mut requests = BTreeSet::new();
    for (path, methods) in api["paths"].as_object().unwrap() {
        let path = path.trim_start_matches("/v1/");
        for (_, method) in methods.as_object().unwrap().iter().filter(|(name, _)| *name != "get") {
            let body =
                method["requestBody"]["content"]["application/json"]["schema"]["$ref"].as_str();
            match body.and_then(|name| api.pointer(&name[1..])?["oneOf"].as_array()) {
                Some(variants) => requests.extend(variants.iter().map(|variant| {
                    let name = variant["const"].as_str().or(variant["required"][0].as_str());
                    format!("{path} {}", name.unwrap())
                })),
                None => drop(requests.insert(path.to_owned())),
            }
        }
    }
    for (request, command) in
        REQUESTS.split(';').map(|entry| entry.trim().split_once(": ").unwrap())
    {
        assert!(requests.remove(request), "the API has no {request}");
        assert!(is_accounted_for(command), "the generator lacks {command}");
    }
    assert!(requests.is_empty(), "the generator lacks {requests:?}");
}

/// The commands without subcommands that the help lists below this one.
fn commands_below(command: &str) -> Vec<String> {
    let arguments =
        format!("flocker --color never {command} -h").split_whitespace().map(Into::into).collect();
    let host = Host::new([192, 0, 2, 1].into(), "/".into());
    let process = host.spawn("help", || assert_eq!(flocker::cli::main_with(arguments), 0.into()));
    std::thread::sleep(std::time::Duration::from_secs(1));
    let [help, _] = process.output();
    if !command.is_empty() && !help.contains("Commands:") {
        return vec![command.to_owned()];
    }
    let names = help.lines().filter_map(|line| Some(line.strip_prefix("  ")?.split_once("  ")?.0));
    names
        .filter(|name| {
            name.starts_with(char::is_lowercase) && !name.contains(' ') && *name != "help"
        })
        .flat_map(|name| commands_below(format!("{command} {name}").trim()))
        .collect()
}

#[test]
fn every_command_is_generated() {
    flocker_simulator::enter(0);
    let mut commands = commands_below("");
    assert!(commands.iter().any(|command| command == "volume branch drop"), "{commands:?}");
    commands.retain(|command| !is_accounted_for(command));
    assert!(commands.is_empty(), "the generator lacks {commands:?}");
}
