//! Encrypted datasets: replicas hold what the master's disk holds, and read it with the same key.

use std::fs;

use flocker_replicate::Keep;

use super::*;

fn keep(number: u8) -> Keep {
    let now = WallTime::from_millis(1);
    Keep { name: "tail".into(), epoch: Epoch::new(0, 1), now, guid: [number; 16] }
}

#[test]
#[ignore = "run by scripts/openzfs: it needs OpenZFS"]
fn on_openzfs_encrypted_volumes_travel_as_they_are_and_open_with_the_same_key() {
    assert!(is_modern(), "zfs-fuse cannot run this test");
    // Of a passphrase each node makes a key of its own.
    to_and_fro("keyformat=raw", &noise(1, 32));
    to_and_fro("keyformat=passphrase", b"correct horse battery staple");
}

fn to_and_fro(format: &str, secret: &[u8]) {
    let pool = Pool::new(512);
    let key = pool.folder.path().join("key");
    fs::write(&key, secret).expect("key");
    let place = format!("keylocation=file://{}", key.display());
    for side in ["a", "b"] {
        let own = ["-o", "encryption=on", "-o", format, "-o", &place];
        let around = ["-o", "canmount=off", "-o", "mountpoint=none"];
        let dataset = format!("{}/{side}", pool.name);
        run("zfs", &[&["create"], &own[..], &around, &[&dataset]].concat());
    }
    let ((first, live), second) = (Node::master(&pool, "a"), Node::new(&pool, "b"));
    fs::write(live.join("a"), "the plain text ".repeat(1000)).expect("write");
    first.take(1).expect("snapshot");
    let (_, bytes) = first.stream(None);
    assert!(!bytes.windows(14).any(|seen| seen == b"the plain text"), "it travels encrypted");
    first.send_to(&second);
    assert!(first.take(9).is_none(), "nothing changed, and that is seen");
    let copy = |number: u8| second.snapshot(number).split_once('@').expect("a name").0.to_owned();
    let status = run("zfs", &["get", "-H", "-o", "value", "keystatus", &copy(1)]);
    assert_eq!(status.trim(), "unavailable", "a replica needs no key");
    let out = pool.folder.path().join("out");
    second.backend.export(V, [1; 16], &out).expect("it is looked into with this node's key");
    assert!(fs::read_to_string(out.join("a")).expect("read").starts_with("the plain text"));
    // The volume goes to and fro, and the machines restart meanwhile.
    let (mut master, mut replica) = (first, second);
    for number in 2..=5 {
        assert_eq!(master.backend.demote(V, &keep(100 + number)).expect("demote"), None);
        (master, replica) = (replica, master);
        for node in [&master, &replica] {
            let dataset = format!("{}/{}", pool.name, node.name);
            run("zfs", &["unload-key", "-r", &dataset]);
        }
        let live = master.backend.promote(V).expect("promote");
        let before = fs::read_to_string(live.join("a")).expect("read");
        assert!(number == 2 || before == (number - 1).to_string(), "{before}");
        fs::write(live.join("a"), number.to_string()).expect("write");
        master.take(number).expect("snapshot");
        let sent = master.send_to(&replica);
        assert!(sent < 200_000, "no full copy: {sent} bytes");
    }
}
