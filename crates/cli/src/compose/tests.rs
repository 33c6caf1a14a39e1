//! The parser, the output formats, and the decision that ends a start.

use std::time::Duration;

use flocker_base::{Name, ServiceId};
use flocker_model::Condition::{Completed, Healthy, Started};
use flocker_protocol::session::{Definition, Inventory};
use serde_json::json;

use super::*;

#[test]
fn the_lines_of_manuals_parse_and_other_flags_are_refused_by_name() {
    <Cli as clap::CommandFactory>::command().debug_assert();
    let parsed = |line: &str| parse(line.split(' ').map(OsString::from).collect());
    for line in [
        "-f a -f b -p c --ansi never up -d --quiet-pull --no-color --scale web=2 web",
        "down -t 5 --rmi local --remove-orphans",
        "logs web -f --tail=all",
        "rm -fsv web",
        "exec -T db psql -U me --help",
        "build --progress plain --force-rm --parallel",
        "--compatibility --progress json pull --quiet=true",
        "--progress= up --detach=true --build=false",
        "--version",
    ] {
        assert!(parsed(line).is_ok(), "{line}");
    }
    for (line, word) in
        [("up -d --watch", "'--watch'"), ("--dry-run down", "'--dry-run'"), ("push", "'push'")]
    {
        assert!(matches!(parsed(line), Err(Ended::Failed(error)) if error.message.contains(word)));
    }
}

#[test]
fn templates_print_fields_and_refuse_the_rest() {
    let rows = [json!({"Name": "a", "ExitCode": 3, "Labels": "x=1,y=2"})];
    let print = |template| format::template(template, &rows);
    assert_eq!(print("{{json .Name}}:{{ .Label \"y\" }}").unwrap(), "\"a\":2\n");
    assert_eq!(
        print("table {{.Name}}\\t{{.ExitCode}}").unwrap(),
        "NAME      EXITCODE\na         3\n"
    );
    for wrong in ["{{.Nope}}", "{{.Name", "{{range .Name}}", "{{}}"] {
        assert!(print(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn yaml_quotes_what_would_change_its_meaning() {
    let document = json!({"a": [{"b": "pg:1", "c": {}}, "-c"], "name": "x"});
    assert_eq!(format::yaml(&document), ["name: x", "a:", "  - b: pg:1", "    c: {}", "  - -c"]);
    for text in ["", "No", "1e3", "12:30", "-1", "a: b", "a #b", "*a", "a\nb", "-", "~", " a"] {
        assert_eq!(format::yaml(&json!(text)), [json!(text).to_string()]);
    }
}

#[test]
fn a_log_ends_at_its_limit_and_loses_its_times() {
    let layout = logs::Layout { until: Some("2001".to_owned()), ..logs::Layout::default() };
    let mut printed = Vec::new();
    for line in ["2000-01-01T00:00:00.000000000Z a", "2002-01-01T00:00:00.000000000Z b\n"] {
        layout.append("web-1  | ", line.as_bytes(), &mut printed);
    }
    assert_eq!(printed, b"web-1  | a\n");
}

#[test]
fn only_containers_of_the_new_revision_and_recent_exits_count() {
    let (name, [yes, no]) = (Name::new("web").unwrap(), [Some(true), Some(false)]);
    // The pid, the revision, the health, the age of a crash, and the final exit code.
    for (pid, revision, health, age_ms, exit_code, expected) in [
        (1, "new", "starting", 9000, None, [yes, no, no]),
        (1, "new", "healthy", 9000, None, [yes, yes, no]),
        (1, "new", "unhealthy", 9000, None, [yes, None, no]),
        (1, "old", "healthy", 10, None, [no, no, no]),
        (0, "", "", 9000, None, [no, no, no]),
        (0, "", "", 10, None, [yes, None, no]),
        (0, "", "", 10, Some(0), [yes, yes, yes]),
        (0, "", "", 10, Some(1), [yes, None, None]),
    ] {
        let container = json!({
            "service": name, "node": name, "id": ServiceId::from_bytes([1; 16]), "pid": pid,
            "one_off": false, "health": health, "age_ms": 0, "restarts": 0, "revision": revision,
            "last_exit": {"code": 1, "asked": false, "age_ms": age_ms},
        });
        let revision = Some("new".to_owned());
        let definition = Definition { revision, instances: 1, exit_code, ..Definition::default() };
        let mut found = Inventory::default();
        found.definitions.insert(name.clone(), definition);
        found.containers.push(serde_json::from_str(&container.to_string()).unwrap());
        let reached =
            |goal| start::has_reached(&found, &(name.clone(), goal), Duration::from_secs(1));
        assert_eq!(
            [Started, Healthy, Completed].map(|goal| reached(goal).ok()),
            expected,
            "{container}"
        );
    }
}

#[test]
fn only_a_network_in_use_is_refused_for_ipv6() {
    let document = json!({
        "services": {"a": {"networks": {"four": null}}, "b": {"networks": {"six": null}}},
        "networks": {"four": {"enable_ipv6": false}, "six": {"enable_ipv6": true}},
    });
    let check = |service: &str| files::refuse_ipv6(&document, &[service.to_owned()]);
    assert!(check("a").is_ok());
    assert!(check("b").unwrap_err().message.contains("network six"));
}
