//! `flocker deploy --plan` and `--wait`, and `flocker service`: what they print and how they end.

use flocker::api::attach::{Said, hear, say};
use flocker::api::{
    AttachRequest, AttachTo, Duplex, FieldChange, InstanceStats, PlanReply, PlannedChange,
    ServiceChanged, ServiceDetails, ServiceFailure, ServiceReply, ServiceRequest, ServiceStats,
    Setting,
};
use flocker::engine::beside::Input;
use tokio::io::AsyncWriteExt as _;

use super::*;

/// Every service would be changed but the one that is called so.
pub(crate) fn plan(deployment: Deployment) -> PlanReply {
    let field = |field: &str, before: Option<&str>, after: &str| FieldChange {
        field: field.to_owned(),
        before: before.map(str::to_owned),
        after: Some(after.to_owned()),
    };
    let service = |service: flocker::manifest::ServiceDraft| {
        let is_same = service.name.as_str() == "same";
        let command = field("command", Some("old\u{7}"), &service.command.join(" "));
        PlannedChange {
            record: ChangedRecord::Service,
            name: service.name.to_string(),
            change: if is_same { ChangeKind::Unchanged } else { ChangeKind::Changed },
            fields: if is_same { Vec::new() } else { vec![command] },
        }
    };
    let volume = |volume: flocker::manifest::VolumeDraft| PlannedChange {
        record: ChangedRecord::Volume,
        name: volume.name.to_string(),
        change: ChangeKind::Unchanged,
        fields: Vec::new(),
    };
    let volumes = deployment.volumes.into_iter().map(volume);
    let services = deployment.services.into_iter().map(service);
    PlanReply { changes: volumes.chain(services).collect(), warnings: Vec::new() }
}

pub(crate) fn service(
    request: ServiceRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<ServiceReply, ApiError> {
    let failure = ServiceFailure {
        at: WallTime::from_millis(1_800_000_000_000),
        node: name("eu-2"),
        times: 3,
        text: "it ended by itself: exit code 7".to_owned(),
    };
    let _lost = progress.try_send(Progress {
        step: "tally".to_owned(),
        text: "it is about to start on eu-1".to_owned(),
        state: StepState::Started,
        elapsed_ms: 200,
    });
    let (services, text) = match request {
        ServiceRequest::Show { .. } => {
            return Ok(ServiceReply::Details(Box::new(ServiceDetails {
                placement: Vec::new(),
                status: Fake::service(),
                stopped: false,
                running_for_ms: Some(61_000),
                definition: vec![Setting {
                    name: "engine".into(),
                    value: "process\u{1b}[2J".into(),
                }],
                routes: vec!["http://tally.demo".into()],
                volume: None,
                failures: vec![failure],
            })));
        }
        ServiceRequest::Stats { services } => {
            let instances = services.into_iter().map(|service| InstanceStats {
                service,
                node: name("eu-2"),
                cpu_milli: 250,
                memory_bytes: 1 << 20,
                received_bytes_per_s: None,
                sent_bytes_per_s: None,
            });
            let silent = vec![name("us-1")];
            return Ok(ServiceReply::Stats(ServiceStats {
                instances: instances.collect(),
                silent,
            }));
        }
        ServiceRequest::Await { services, within_ms: 1 } => {
            let text = format!("not as it is wanted after 1ms: {}: no image", services[0]);
            return Err(ApiError::new(ErrorCode::TimedOut, text).hint("look"));
        }
        ServiceRequest::Await { services, within_ms } => (services, format!("within {within_ms}")),
        ServiceRequest::Restart { service } => (vec![service], "restarted".to_owned()),
        ServiceRequest::PlanRestart { service } => (vec![service], "planned".to_owned()),
        ServiceRequest::Stop { service } => (vec![service], "stopped".to_owned()),
        ServiceRequest::Start { service } => (vec![service], "started".to_owned()),
        ServiceRequest::Scale { service, instances } => {
            (vec![service], format!("{instances} answer"))
        }
    };
    Ok(ServiceReply::Changed(ServiceChanged::new(services, text)))
}

/// A log of three lines; a command that repeats its input, complains and ends with 42.
pub(crate) async fn attach(request: AttachRequest, mut stream: Box<dyn Duplex>) {
    let mut words = Vec::new();
    match request.to {
        _ if request.service.as_str() != "tally" => {
            words.push(Said::failed(&ApiError::not_found("there is no such service").hint("look")));
        }
        AttachTo::Log(query) => {
            words.push(Said::Note("from eu-1".into()));
            words.push(Said::Out(
                format!("tail {:?}\nsince {:?}\n", query.tail, query.since).into(),
            ));
            words.push(Said::Out("\u{1b}[2Jlast".into()));
            words.push(Said::Ended(0));
        }
        AttachTo::Command(order) if order.command == ["vanish"] => {}
        AttachTo::Command(order) => {
            words.push(Said::Err(format!("{:?}, {:?}\n", order.command, order.terminal).into()));
            while let Ok(Some(Input::Bytes(bytes))) = hear(&mut stream).await {
                words.push(Said::Out(bytes));
            }
            words.push(Said::Ended(42));
        }
    }
    for word in words {
        say(&mut stream, &word).await.expect("it is read");
    }
    drop(stream.shutdown().await);
}

const FILE: &str =
    "services: {tally: {command: 'run it', volumes: [v:/v], x-flocker: {}}}\nvolumes: {v: }\n";

async fn with_file() -> Agent {
    let agent = Agent::start().await;
    let path = agent.folder.path().join("tally.yaml");
    flocker_base::durable::write_plain(&path, FILE.as_bytes(), 0o600).expect("writes");
    agent
}

#[tokio::test]
async fn a_plan_is_shown_and_its_code_says_whether_it_changes_anything() {
    let agent = with_file().await;
    for format in ["table", "json"] {
        let (code, out, _) = agent.run(&["deploy", "tally.yaml", "--plan", "-o", format]).await;
        assert_eq!(code, 15);
        assert!(out.contains("command") && out.contains("(changed, hidden)"), "{out}");
        assert!(!out.contains("run it"), "{out}");
    }
    let (code, out, err) = agent.run(&["deploy", "tally.yaml", "--plan", "--show-values"]).await;
    let text = "leave   volume   v\nchange  service  tally\n                 command: old? → run it\n\
                1 of 2 would be created or changed; nothing has been applied\n";
    assert_eq!((code, below_project(&out), err.as_str()), (15, text, ""));
    let (code, out, _) =
        agent.run(&["deploy", "tally.yaml", "--plan", "--json", "--show-values"]).await;
    let document: serde_json::Value = serde_json::from_str(&out).expect("one document");
    assert_eq!((code, &document["schema"]), (15, &"flocker.plan/1".into()));
    assert_eq!(document["changes"][1]["fields"][0]["after"], "run it");
    let path = agent.folder.path().join("same.yaml");
    flocker_base::durable::write_plain(&path, FILE.replace("tally", "same").as_bytes(), 0o600)
        .expect("writes");
    let (code, out, _) = agent.run(&["deploy", "same.yaml", "--plan"]).await;
    assert_eq!(
        (code, below_project(&out)),
        (0, "leave   volume   v\nleave   service  same\nnothing would change\n")
    );
    assert_eq!(agent.run(&["deploy", "tally.yaml", "--plan", "--wait"]).await.0, 2);
    agent.stop().await;
}

#[tokio::test]
async fn a_deployment_is_waited_for_if_asked() {
    let agent = with_file().await;
    let (code, out, err) = agent.run(&["deploy", "tally.yaml", "--wait"]).await;
    assert_eq!((code, below_project(&out)), (0, "created    service  tally\nwithin 300000\n"));
    assert!(err.contains("200 ms  tally") && err.contains("about to start on eu-1"), "{err}");
    let arguments = ["deploy", "tally.yaml", "--wait", "--timeout", "1ms", "-q"];
    let (code, out, err) = agent.run(&arguments).await;
    // The deployment itself may be over that soon, or not.
    assert_eq!((code, out.as_str()), (7, ""));
    assert!(err.starts_with("error: "), "{err}");
    agent.stop().await;
}

#[tokio::test]
async fn one_service_is_shown_stopped_and_started() {
    let agent = Agent::start().await;
    let (code, out, err) = agent.run(&["service", "show", "tally"]).await;
    assert_eq!((code, err.as_str()), (0, ""));
    for part in [
        "tally  ● running on eu-1 for 1 min 1 s",
        "routes: http://tally.demo\n",
        "engine: process?[2J\n",
        "2027-01-15T08:00:00Z  eu-2 (3 times): it ended by itself: exit code 7\n",
    ] {
        assert!(out.contains(part), "{part} in {out}");
    }
    for (command, said) in [("restart", "restarted"), ("stop", "stopped"), ("start", "started")] {
        let (code, out, err) = agent.run(&["service", command, "tally"]).await;
        assert_eq!((code, out.as_str()), (0, format!("{said}\n").as_str()));
        assert!(err.contains("about to start"), "{err}");
        let (_, out, err) = agent.run(&["service", command, "tally", "--json"]).await;
        assert!(out.starts_with(r#"{"schema":"flocker.service-changed/1""#) && err.is_empty());
    }
    agent.stop().await;
}

#[tokio::test]
async fn a_service_is_scaled_and_waited_for() {
    let agent = Agent::start().await;
    let (code, out, err) = agent.run(&["service", "scale", "web", "4"]).await;
    assert_eq!((code, out.as_str()), (0, "4 answer\n"));
    assert!(err.contains("about to start"), "{err}");
    let (code, out, err) = agent.run(&["service", "scale", "web", "4", "--json"]).await;
    assert!(out.starts_with(r#"{"schema":"flocker.service-changed/1""#) && err.is_empty());
    assert_eq!(code, 0);
    for wrong in [&["service", "scale", "web"][..], &["service", "scale", "web", "many"]] {
        assert_eq!(agent.run(wrong).await.0, 2, "{wrong:?}");
    }
    agent.stop().await;
}

#[tokio::test]
async fn what_services_take_is_shown_and_who_does_not_say() {
    let agent = Agent::start().await;
    let (code, out, err) = agent.run(&["service", "stats", "tally"]).await;
    let table = "SERVICE  NODE    CPU   MEMORY  RECEIVED  SENT\n\
                 tally    eu-2  25.0%  1.0 MiB         -     -\n";
    assert_eq!((code, out.as_str()), (0, table));
    assert_eq!(err, "us-1 did not report its services\n");
    let (_, out, err) = agent.run(&["service", "stats", "tally", "--json"]).await;
    assert!(out.starts_with(r#"{"schema":"flocker.service-stats/1""#) && err.is_empty(), "{out}");
    agent.stop().await;
}

#[tokio::test]
async fn logs_come_as_text_or_a_document_a_line() {
    let agent = Agent::start().await;
    let (code, out, err) = agent.run(&["service", "logs", "tally", "--since", "5m"]).await;
    let text = "tail Some(1000)\nsince Some(300s)\n\u{1b}[2Jlast";
    assert_eq!((code, out.as_str(), err.as_str()), (0, text, "from eu-1\n"), "no terminal is here");
    let (_, out, _) = agent.run(&["service", "logs", "tally", "-n", "all", "--json"]).await;
    let lines: Vec<serde_json::Value> =
        out.lines().map(|line| serde_json::from_str(line).expect("JSON lines")).collect();
    assert_eq!(
        (&lines[0]["line"], &lines[2]["line"]),
        (&"tail None".into(), &"\u{1b}[2Jlast".into())
    );
    let (code, _, err) = agent.run(&["service", "logs", "tali"]).await;
    assert_eq!((code, err.as_str()), (5, "error: there is no such service; look\n"));
    assert_eq!(agent.run(&["service", "logs", "tally", "-n", "few"]).await.0, 2);
    agent.stop().await;
}

#[tokio::test]
async fn a_command_gets_the_input_and_its_exit_code_is_passed_on() {
    let agent = Agent::start().await;
    let mut command = flocker(agent.folder.path(), &["service", "exec", "tally", "--", "a", "-b"]);
    let mut child = command.stdin(Stdio::piped()).spawn().expect("spawns");
    let mut stdin = child.stdin.take().expect("piped");
    let input = vec![b'x'; 300_000];
    stdin.write_all(&input).await.expect("it is read");
    drop(stdin);
    let ended = child.wait_with_output().await.expect("ends");
    assert_eq!(ended.status.code(), Some(42));
    assert!(ended.stdout == input, "{} bytes came back", ended.stdout.len());
    assert_eq!(ended.stderr, b"[\"a\", \"-b\"], None\n");
    let (code, _, err) = agent.run(&["service", "exec", "tally", "--", "vanish"]).await;
    assert_eq!(code, 4);
    assert!(err.contains("connection to the agent was lost"), "{err}");
    assert_eq!(agent.run(&["service", "exec", "tally"]).await.0, 2, "no command");
    assert_eq!(agent.run(&["service", "exec", "web", "--", "a"]).await.0, 5);
    agent.stop().await;
}

#[tokio::test]
async fn a_project_is_checked_without_an_agent() {
    let folder = tempfile::tempdir().expect("folder");
    let good =
        "services: {Web_1: {image: 'web:$TAG', secrets: [key]}}\nsecrets: {key: {file: key}}\n";
    let bad = "services:\n  Web_1:\n    cpus: many\n    restrat: always\n";
    for (file, text) in
        [("compose.yaml", good), ("bad.yaml", bad), ("a.env", "TAG=7"), ("key", "pw")]
    {
        flocker_base::durable::write_plain(&folder.path().join(file), text.as_bytes(), 0o600)
            .expect("writes");
    }
    let run = |more: &[&str]| {
        let arguments =
            [&["deploy", "--check", "-p", "shop", "--env-file", "a.env"][..], more].concat();
        ends(flocker(folder.path(), &arguments))
    };
    let (code, out, err) = run(&[]).await;
    let text = "project shop\nservice web-1\n  image        web:7\n  secrets      key\n  networks     shop_default\n";
    assert_eq!((code, out.as_str(), err.as_str()), (0, text, ""));
    let (_, out, _) = run(&["--json"]).await;
    let document: serde_json::Value = serde_json::from_str(&out).expect("one document");
    assert_eq!(document["secrets"], serde_json::json!(["key"]));
    assert!(document["deployment"].get("secrets").is_none(), "{out}");
    let private = "services: {a: {image: a, command: [hunter2], entrypoint: [hunter2], labels: {l: hunter2}, \
                   environment: {A: hunter2}, healthcheck: {test: hunter2}}}";
    flocker_base::durable::write_plain(&folder.path().join("p.yaml"), private.as_bytes(), 0o600)
        .expect("writes");
    for format in ["table", "json"] {
        let (code, out, _) = run(&["-f", "p.yaml", "-o", format]).await;
        assert!(code == 0 && !out.contains("hunter2"), "{out}");
        let (_, out, _) = run(&["-f", "p.yaml", "-o", format, "--show-values"]).await;
        assert!(out.contains("hunter2"), "{out}");
    }
    let (code, out, err) = run(&["-f", "compose.yaml", "-f", "bad.yaml"]).await;
    assert_eq!((code, out.as_str(), err.lines().count()), (10, "", 2), "{err}");
    assert!(err.starts_with("error: bad.yaml:3: services.Web_1.cpus"), "{err}");
}
