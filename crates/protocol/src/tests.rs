//! The JSON of every request and command, and of typical replies. Releases 0.3 and 0.4 read and write it, so
//! a variant may gain a line here, but the existing lines must still be read.

use std::collections::BTreeSet;

use flocker_base::{Head, Name};
use flocker_replicate::transfer::Totals;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::backup::{BackupCommand, BackupList, BackupRequest};
use crate::control::NodeTask;
use crate::messages::{MachineCommand, Message, Request, Transferred, VolumeCommand, Written};
use crate::reply::Reply;
use crate::session;

/// The long values that several messages share.
const PARTS: [(&str, &str); 12] = [
    (
        "$SPEC",
        r#"{"id":$ID,"name":"web","command":[],"environment":{},"volume":null,"health_path":null,"stop_grace":{"secs":1,"nanos":0},"engine":"process","instances":1,"member":null,"stopped":false,"restarts":0,"secrets":[]}"#,
    ),
    ("$ID", r#""01010101-0101-0101-0101-010101010101""#),
    (
        "$PROJECT",
        r#"{"name":"shop","explicit_name":false,"deployment":{"volumes":[],"services":[],"routes":[]},"storage":{"volumes":{},"local_paths":{},"files":[],"volumes_from":{}},"endpoints":{},"disabled_services":[],"updates":{}}"#,
    ),
    (
        "$OPTIONS",
        r#"{"may_stop":true,"is_declined":false,"from":null,"clone_from":null,"self_named":[]}"#,
    ),
    (
        "$RESTORE",
        r#"{"selection":$SELECTION,"source":$SOURCE,"member":null,"path":null,"rename":null,"is_plan":false,"may_replace":true,"ignores_placement":false,"leaves_stopped":false,"is_drill":false,"isolation":{"network":false,"schedules":false}}"#,
    ),
    ("$SELECTION", r#"{"volume":"data","project":null}"#),
    ("$SOURCE", r#"{"from":null,"at":null}"#),
    ("$POLICY", r#"{"every":null,"keep":null,"off":false}"#),
    ("$ACCESS", r#"{"location":"/backups","key":"key","credentials":{},"upload_limit":null}"#),
    (
        "$BACKUP",
        r#"{"volume":"data","project":null,"repository":"r","id":"1","taken_unix_ms":1,"files":2,"bytes":3,"is_group":false,"members":[],"metadata_digest":"m","content_digest":null,"used_by":"u","is_outside_pool":false,"point":null,"inconsistency":null,"release":null,"services_digest":null,"definitions_unix_ms":null}"#,
    ),
    ("$QUERY", r#"{"tail":5,"since":null,"follow":false}"#),
    ("$EXTRAS", r#"{"docker":false,"exited":true}"#),
];

/// Reads a `T`, and requires that it is written as it was.
fn round_trip<T: Serialize + DeserializeOwned>(text: &str) -> Value {
    let text = PARTS.iter().fold(text.to_owned(), |text, (name, part)| text.replace(name, part));
    let read: T = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
    assert_eq!(serde_json::to_string(&read).unwrap(), text);
    serde_json::from_str(&text).unwrap()
}

/// Each line makes a round trip, and each variant of `T` has a line.
fn assert_variants<T: Serialize + DeserializeOwned>(lines: &str) {
    let variant = |line| match round_trip::<T>(line) {
        Value::Object(fields) => fields.keys().next().unwrap().clone(),
        name => name.as_str().unwrap().to_owned(),
    };
    let covered: BTreeSet<_> = lines.lines().map(str::trim).map(variant).collect();
    // The error quotes the unknown variant, and then all known ones.
    let error = serde_json::from_str::<T>(r#""?""#).err().unwrap().to_string();
    let all: BTreeSet<_> = error.split('`').skip(3).step_by(2).map(str::to_owned).collect();
    assert_eq!(covered, all);
}

/// Passes a reply through its type, and requires that it is sent as it was.
fn assert_reply<T: Serialize + DeserializeOwned>(document: &str) {
    let text = format!(r#"{{"Reply":{{"Ok":{document}}}}}"#);
    let Ok(Message::Reply(outcome)) = serde_json::from_str(&text) else { panic!("{text}") };
    let reply = Reply::<T>::default();
    let outcome = reply.encode(reply.decode(outcome).unwrap());
    assert_eq!(serde_json::to_string(&Message::Reply(outcome)).unwrap(), text);
}

#[test]
fn requests_keep_their_json() {
    assert_variants::<Request>(
        r#"{"Inspect":{"project":$PROJECT,"is_plan":true,"options":$OPTIONS}}
        {"TakeOver":{"request":{"project":$PROJECT,"plan":false,"remove_orphans":false,"adopt":null,"keep_logins":false},"directory":"/srv","options":$OPTIONS,"local":["data"],"ready_within_ms":5}}
        {"Import":{"volume":"data","member":null,"from":{"place":"Archive","node":null},"restart":true}}
        {"Export":{"volume":"data","member":"db","snapshot":null,"to":{"place":{"DockerVolume":"v"},"node":"one"}}}
        {"Backup":"Disable"}
        {"Rollback":{"project":"shop","to":2,"point":null,"data":false,"is_plan":true}}
        {"RestorePoint":{"Create":{"project":"shop","name":null}}}
        {"RestorePoint":{"Remove":{"project":"shop","name":"v1","dry_run":true}}}
        {"Lifecycle":{"project":"shop","verb":"Restart","services":["web"],"timeout_ms":null}}
        {"Restart":{"change":{"project":"shop","verb":"Restart","services":[],"timeout_ms":null},"is_plan":true}}
        {"Copies":{"Service":"db"}}
        {"FromReplica":{"primary":"db","replica":null,"node":null,"dry_run":false}}
        {"PlanServiceRollback":{"service":"db","to":null,"data":true}}"#,
    );
    assert_variants::<BackupRequest>(
        r#"{"Enable":{"location":"/backups","credentials":null,"key":null,"policy":$POLICY,"upload_limit":0}}
        "KeyShown"
        "Disable"
        {"Set":{"volume":"data","policy":$POLICY,"reset":true}}
        {"Create":$SELECTION}
        {"Prune":$SELECTION}
        {"List":[$SELECTION,$SOURCE]}
        {"Verify":[$SELECTION,$SOURCE]}
        {"Remove":{"volume":"data","project":"shop"}}
        {"Restore":$RESTORE}
        {"RestoreStopped":$RESTORE}"#,
    );
}

#[test]
fn commands_keep_their_json() {
    assert_variants::<MachineCommand>(
        r#""Identify"
        {"Survey":{"project":"shop","names":["v"],"services":[],"keys":[]}}
        {"Measure":{"place":{"Path":"/srv"},"is_idle":true}}
        {"Send":{"number":1,"place":"Archive","is_last":false}}
        {"Receive":{"place":"Archive","name":"data"}}
        {"Stop":"shop"}
        "HandOver"
        "Restart"
        {"SetAside":{"place":{"Path":"/srv/shop/data"},"relative":"data"}}
        {"TagImage":{"id":"1","image":"web"}}
        {"SendImage":{"id":"1","image":"web"}}
        "ReceiveImage""#,
    );
    assert_variants::<VolumeCommand>(
        r#"{"HasData":{"volume":$ID,"member":null}}
        {"AwaitStopped":$ID}
        {"Open":{"volume":$ID,"mode":{"Replace":{"member":null,"restart":true}},"bytes":1,"pool_bytes":2,"takes_turn":true}}
        {"Receive":"a/b"}
        {"Replicate":$ID}
        "Commit"
        "Abort"
        {"Export":{"volume":$ID,"member":"db","snapshot":null}}"#,
    );
    assert_variants::<BackupCommand>(
        r#""CheckProgram"
        {"Probe":$ACCESS}
        {"Create":null}
        {"Create":$ID}
        {"Prune":null}
        {"Remove":$ID}
        {"Verify":[$ACCESS,$BACKUP]}
        {"Stage":[$ACCESS,$BACKUP,"db"]}
        {"Path":[$ACCESS,{"backup":$BACKUP,"volume":$ID,"path":"a","is_plan":true}]}
        {"RestorePath":{"access":$ACCESS,"backup":$BACKUP,"volume":$ID,"path":"a"}}
        {"Load":[$ACCESS,{"images":{},"files":"1"}]}
        {"Upload":[$ID,{"since":1,"taken":2,"snapshot":null,"origin":{"point":"v1","inconsistency":null,"release":3,"services_digest":null,"definitions_unix_ms":null}}]}"#,
    );
}

#[test]
fn messages_keep_their_json() {
    assert_variants::<Message>(
        r#"{"Command":{"Machine":"Identify"}}
        {"Command":{"Volume":"Commit"}}
        {"Command":{"Backup":"CheckProgram"}}
        {"Reply":{"Err":{"code":"usage","message":"no","hint":"look"}}}
        "Cancel"
        {"Signal":{"Request":{"Backup":"KeyShown"}}}
        {"Signal":"Interrupt"}
        {"Signal":{"Step":{"step":"copy","text":"a","state":"started","elapsed_ms":1}}}
        {"Signal":{"Bytes":{"text":"a","done":1,"total":0}}}
        {"Signal":{"Note":"a"}}
        {"Signal":{"Warning":"a"}}
        {"Signal":{"Done":{"Ok":null}}}
        {"Signal":{"Done":{"Err":{"code":"usage","message":"no"}}}}"#,
    );
}

/// The keys of a reply are in alphabetical order.
#[test]
fn replies_keep_their_json() {
    assert_reply::<()>("null");
    assert_reply::<bool>("true");
    assert_reply::<Option<String>>("null");
    assert_reply::<Option<String>>(r#""branch""#);
    assert_reply::<Vec<Name>>(r#"["web"]"#);
    assert_reply::<Option<Head>>(r#"{"epoch":{"counter":2,"generation":1},"seq":3}"#);
    assert_reply::<Totals>(r#"{"bytes":2,"files":1,"incomplete":0,"unstable":0}"#);
    assert_reply::<Written>(
        r#"{"kept":null,"totals":{"bytes":2,"files":1,"incomplete":0,"unstable":0}}"#,
    );
    assert_reply::<Transferred>(
        r#"{"bytes":2,"files":1,"head":null,"kept":"old","member":null,"place":"/srv","volume":"data"}"#,
    );
    assert_reply::<BackupList>(r#"{"backups":[]}"#);
}

#[test]
fn sessions_keep_their_json() {
    assert_variants::<session::Request>(
        r#"{"Inspect":{"services":["web"],"processes":true,"extras":$EXTRAS}}
        {"InspectNode":{"services":[],"processes":false,"extras":$EXTRAS}}
        {"Pull":{"image":"web","platform":null,"logins":{}}}
        {"Log":{"service":"web","node":null,"query":$QUERY}}
        {"NodeLog":{"service":$ID,"instance":null,"query":$QUERY}}
        {"Enter":{"service":"web","container":["one",$ID],"action":{"Copy":{"Source":{"path":"/a","follow":false}}},"hops":1}}
        {"Control":{"project":"shop","services":[],"change":"Resume"}}
        {"OnNode":{"node":"one","task":{"AwaitRemoval":"1"}}}
        {"Define":{"project":"shop","service":"web","file":null,"volumes":[]}}
        {"Run":{"spec":$SPEC,"node":"one","process":{"order":{"command":["sh"],"terminal":null},"overrides":{"user":null,"directory":null,"variables":[],"privileged":false,"detach":false},"entrypoint":null,"name":null,"secrets":{}},"temporary":[]}}
        {"Exchange":{"place":{"Member":{"volume":"data","member":"db"}},"is_relayed":false}}
        {"Isolation":{"project":null,"lift":{"network":true,"schedules":false}}}
        {"Image":{"project":"shop","image":"web","task":{"Find":["sha256:1"]}}}
        {"Upgrade":{"node":"one"}}"#,
    );
    assert_variants::<NodeTask>(
        r#"{"Log":[$ID,$QUERY]}
        {"Signal":[$ID,"HUP"]}
        {"AwaitRemoval":"1"}
        {"StopTimeout":[["web"],5]}"#,
    );
}
