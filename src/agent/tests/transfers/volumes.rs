//! Imports and exports through a node that is not the volume's master.

use std::io::{Read as _, Seek as _, Write as _};

use flocker_protocol::messages::{Location, Transferred};
use flocker_releases::rollout;
use flocker_replicate::backend::memory::Operation;
use tokio::time::{Instant, sleep};

use super::*;
use crate::api::{Destination, MoveRequest, VolumeRequest};

/// Two nodes. The second is the master of the volume `data`, which has the file `old` and no service.
async fn cluster(policy: &str) -> (TestCluster, VolumeId) {
    let cluster = TestCluster::with_containers(2).await;
    let placement = "deploy: {placement: {constraints: [node.hostname == node-2]}}";
    let service = format!("db: {{image: db, volumes: ['data:/data'], {placement}}}");
    cluster.up(&format!("services: {{{service}}}\nvolumes: {{data: {policy}}}")).await;
    let (node, _) = cluster.running("db").await;
    let id = node.volume("data").id;
    node.write(id, "old", "previous");
    (cluster, id)
}

async fn import(
    cluster: &TestCluster,
    grant: Grant,
    member: Option<&str>,
    restart: bool,
) -> Seen<Transferred> {
    let from = Location { place: grant.readable[0].clone(), node: None };
    let volume = name(if member.is_some() { "db-volumes" } else { "data" });
    request(
        cluster,
        |reply| Request::Import { volume, member: member.map(name), from, restart, reply },
        grant,
        "",
    )
    .await
}

fn directory(path: &Path) -> Grant {
    Grant { readable: vec![Place::Path(path.to_owned())], ..Grant::default() }
}

fn archive(bytes: &[u8]) -> Grant {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).and_then(|()| file.rewind()).unwrap();
    Grant { readable: vec![Place::Archive], archive: Some(file), ..Grant::default() }
}

async fn export(
    cluster: &TestCluster,
    volume: &str,
    member: Option<&str>,
    snapshot: Option<String>,
) -> Vec<u8> {
    let mut file = tempfile::tempfile().unwrap();
    let grant = Grant {
        writable: Some(Place::Archive),
        archive: file.try_clone().ok(),
        ..Grant::default()
    };
    let to = Location { place: Place::Archive, node: None };
    let export = |reply| Request::Export {
        volume: name(volume),
        member: member.map(name),
        snapshot,
        to,
        reply,
    };
    request(cluster, export, grant, "").await.outcome.unwrap();
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
    bytes
}

fn names(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
    names.map(|name| name.into_string().unwrap()).collect::<BTreeSet<_>>().into_iter().collect()
}

#[tokio::test]
async fn an_import_replaces_the_files_and_keeps_the_previous_ones_as_a_branch() {
    let ((cluster, id), source) = (cluster("").await, tempfile::tempdir().unwrap());
    write(&source.path().join("new/file"), "imported");
    let refused =
        import(&cluster, directory(source.path()), None, false).await.outcome.unwrap_err();
    assert!(refused.code == ErrorCode::Busy && refused.hint.contains("--restart"), "{refused:?}");

    let done = import(&cluster, directory(source.path()), None, true).await.outcome.unwrap();
    assert_eq!((done.files, done.bytes), (1, 8));
    assert_eq!(read(&cluster, "data", "new/file").await.as_deref(), Some("imported"));
    assert_eq!(names(&cluster.nodes[1].live(id).unwrap()), ["new"]);

    let previous = export(&cluster, "data", None, Some(done.kept.expect("a branch"))).await;
    import(&cluster, archive(&previous), None, true).await.outcome.unwrap();
    assert_eq!(read(&cluster, "data", "old").await.as_deref(), Some("previous"));
}

#[tokio::test]
async fn an_import_whose_master_is_lost_can_be_repeated_when_it_ends() {
    let cluster = TestCluster::with_containers(3).await;
    let service = "db: {image: db, volumes: ['data:/data']}";
    let volume = "data: {x-flocker: {replicas: 2}}";
    cluster.up(&format!("services: {{{service}}}\nvolumes: {{{volume}}}")).await;
    cluster.settle().await;
    let master = &cluster.nodes[2];
    if cluster.running("db").await.0.cx.me != master.cx.me {
        let to = Destination::Node(master.cx.name.clone());
        let request = MoveRequest { service: name("db"), to };
        master.api.move_service(request, mpsc::channel(64).0).await.unwrap();
    }
    cluster.settle().await;
    cluster.touch("db", "/data", "old");
    sleep(Duration::from_secs(10)).await;
    let source = tempfile::tempdir().unwrap();
    write(&source.path().join("new"), "imported");
    let cut = async {
        let _held = master.hold_at(Operation::Rollback, || true).await;
        cluster.cut_off(2);
        Instant::now()
    };
    let import_files = || Box::pin(import(&cluster, directory(source.path()), None, true));
    let (seen, lost) = tokio::join!(import_files(), cut);
    // The lease of a test cluster, and the failover.
    assert!(lost.elapsed() < Duration::from_secs(60), "{:?}", lost.elapsed());
    let error = seen.outcome.unwrap_err();
    assert!(error.hint.starts_with("repeat the command"), "{error:?}");
    import_files().await.outcome.unwrap();
    assert_eq!(read(&cluster, "data", "new").await.as_deref(), Some("imported"));
}

#[tokio::test]
async fn a_failed_import_changes_nothing() {
    let (cluster, id) = cluster("{x-flocker: {size: 16MiB}}").await;
    let (whole, source) =
        (export(&cluster, "data", None, None).await, tempfile::tempdir().unwrap());
    write(&source.path().join("large"), &"x".repeat(17 << 20));
    let mut oversized = Vec::new();
    let mut scanner = flocker_replicate::transfer::Scanner::new(source.path().into());
    let mut stream = Vec::new();
    scanner.send(&mut stream, flocker_base::WallTime::default(), true).unwrap();
    flocker_replicate::transfer::write_tar(&mut stream.as_slice(), "", &mut oversized).unwrap();
    let mut damaged = whole.clone();
    damaged[whole.len() - 1] = 1;
    for (grant, why) in [
        (archive(&whole[..whole.len() - 1024]), "truncated"),
        (archive(&damaged), "damaged"),
        (directory(source.path()), "size limit"),
        (archive(&oversized), "size limit"),
        (directory(&source.path().join("missing")), "cannot read"),
    ] {
        let error = import(&cluster, grant, None, true).await.outcome.unwrap_err();
        assert!(error.message.contains(why), "{error:?}");
        assert_eq!(read(&cluster, "data", "old").await.as_deref(), Some("previous"));
        assert_eq!(names(&cluster.nodes[1].live(id).unwrap()), ["old"]);
        assert_eq!(cluster.nodes[1].cx.backend.branches(id).unwrap(), []);
    }
}

#[tokio::test]
async fn a_member_of_a_group_is_imported_and_exported_alone() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {db: {image: db, volumes: ['a:/a', 'b:/b']}}\nvolumes: {a: , b: }").await;
    let (node, _) = cluster.running("db").await;
    let live = node.live(node.volume("db-volumes").id).unwrap();
    write(&live.join("a/one"), "1");
    write(&live.join("b/two"), "2");
    let first = export(&cluster, "db-volumes", Some("a"), None).await;
    import(&cluster, archive(&first), Some("b"), true).await.outcome.unwrap();
    assert_eq!([names(&live.join("a")), names(&live.join("b"))], [["one"], ["one"]]);

    let from = Location { place: Place::Archive, node: None };
    let whole = |reply| Request::Import {
        volume: name("db-volumes"),
        member: None,
        from,
        restart: true,
        reply,
    };
    let error = request(&cluster, whole, archive(&first), "").await.outcome.unwrap_err();
    assert!(error.message.contains("it is a group of volumes"), "{error:?}");
}

#[tokio::test]
async fn the_client_reads_nothing_that_the_user_did_not_name() {
    let ((cluster, _), source) = (cluster("").await, tempfile::tempdir().unwrap());
    let from = Location { place: Place::Path(source.path().into()), node: None };
    let import =
        |reply| Request::Import { volume: name("data"), member: None, from, restart: true, reply };
    let error = request(&cluster, import, Grant::default(), "").await.outcome.unwrap_err();
    assert_eq!(error.code, ErrorCode::NotPermitted);
}

#[tokio::test]
async fn no_service_starts_on_an_unfinished_import() {
    let cluster = TestCluster::with_containers(1).await;
    let (node, volume) = (&cluster.nodes[0], name("data"));
    let create = VolumeRequest::Create { volume, policy: crate::manifest::PolicyDraft::default() };
    node.api.volume(create, mpsc::channel(1).0).await.unwrap();
    let spec = node.volume("data");
    let live = cluster.master_of(spec.id).await.live(spec.id).unwrap();
    flocker_agent::volume::staging::begin_fill(&live, false, None).unwrap();
    cluster.up("services: {db: {image: db, volumes: ['data:/data']}}\nvolumes: {data: }").await;
    let failure = async || rollout::last_failure(&node.cx, node.service("db").id).await;
    let (_, failure) = eventually("the start fails", failure).await;
    assert!(failure.text.contains("unfinished import"), "{failure:?}");
}

#[tokio::test]
async fn a_member_that_is_a_single_file_stays_one() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {db: {image: db, volumes: ['a:/a', 'b:/b']}}\nvolumes: {a: , b: }").await;
    let (node, _) = cluster.running("db").await;
    let live = node.live(node.volume("db-volumes").id).unwrap();
    write(&live.join("file"), "saved");
    let saved = export(&cluster, "db-volumes", Some("file"), None).await;
    write(&live.join("file"), "damaged");
    import(&cluster, archive(&saved), Some("file"), true).await.outcome.unwrap();

    let several = export(&cluster, "db-volumes", None, None).await;
    let error = import(&cluster, archive(&several), Some("file"), true).await.outcome.unwrap_err();
    assert!(error.message.contains("is a single file"), "{error:?}");
    assert_eq!(read(&cluster, "db-volumes", "file").await.as_deref(), Some("saved"));
}
