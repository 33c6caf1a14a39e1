//! The options of a user's key in `authorized_keys` hold through a route.

use std::net::SocketAddr;
use std::process::Output;

use super::{ANNA, PASSWORD, Sshd, make_key, output, read, shown, two_nodes, write};

const FORCED: &str = "restrict,command=\"echo forced\"";

fn public(sshd: &Sshd, key: &str) -> String {
    read(sshd.folder.path().join(key).with_extension("pub"))
}

/// Replaces `authorized_keys` with these options and keys.
fn authorize(sshd: &Sshd, lines: &[(&str, &str)]) {
    let lines = Vec::from_iter(lines.iter().map(|(options, key)| [*options, *key].join(" ")));
    write(&sshd.folder.path().join("authorized_keys"), &(lines.join("\n") + "\n"));
}

async fn log_in(sshd: &Sshd, at: SocketAddr, key: &str) -> Output {
    output(sshd.client("ssh", at, Some(key), &[ANNA, "echo free"])).await
}

/// Asserts that a login was refused, and returns the derived key that the refusal names.
fn derived_key(refused: &Output) -> String {
    let all = shown(refused);
    assert!(refused.stdout.is_empty() && refused.status.code() == Some(255), "{all}");
    let (_, rest) = all.split_once("same options as yours: ").expect(&all);
    rest.lines().next().expect("a key").trim().to_owned()
}

#[tokio::test]
async fn a_restricted_key_gets_no_session_of_the_clusters_key() {
    let sshd = Sshd::start("").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    let [anna, cluster] = ["anna", "mesh"].map(|key| public(&sshd, key));
    for (own, of_cluster) in [
        (FORCED, ""),
        ("restrict", ""),
        ("no-pty", ""),
        ("no-port-forwarding", "no-pty"),
        ("permitopen=\"127.0.0.1:1\"", ""),
        (FORCED, "restrict,command=\"echo another\""),
    ] {
        authorize(&sshd, &[(own, &anna), (of_cluster, &cluster)]);
        derived_key(&log_in(&sshd, addresses[1], "anna").await);
    }
    for own in ["from=\"192.0.2.1\"", "expiry-time=\"20000101\""] {
        authorize(&sshd, &[(own, &anna), ("", &cluster)]);
        let refused = shown(&log_in(&sshd, addresses[1], "anna").await);
        assert!(refused.contains("Permission denied"), "{own}: {refused}");
    }
    authorize(&sshd, &[("no-pty", &anna), (FORCED, &cluster)]);
    assert_eq!(log_in(&sshd, addresses[1], "anna").await.stdout, b"forced\n");
}

#[tokio::test]
async fn each_key_runs_its_own_command_through_its_derived_key() {
    let sshd = Sshd::start("").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    make_key(&sshd.folder.path().join("ben"), &["-t", "ecdsa"]).await;
    let [anna, ben, cluster] = ["anna", "ben", "mesh"].map(|key| public(&sshd, key));
    let other = "restrict,command=\"echo other\"";
    authorize(&sshd, &[(FORCED, &anna), (other, &ben)]);
    let for_anna = derived_key(&log_in(&sshd, addresses[0], "anna").await);
    let for_ben = derived_key(&log_in(&sshd, addresses[1], "ben").await);
    authorize(
        &sshd,
        &[("", &cluster), (FORCED, &anna), (FORCED, &for_anna), (other, &ben), (other, &for_ben)],
    );
    for address in addresses {
        assert_eq!(log_in(&sshd, address, "anna").await.stdout, b"forced\n");
        assert_eq!(log_in(&sshd, address, "ben").await.stdout, b"other\n");
    }
    // Anna's derived key lacks her command, and Ben's own key is revoked.
    authorize(&sshd, &[(FORCED, &anna), ("restrict", &for_anna), (other, &for_ben)]);
    assert_eq!(derived_key(&log_in(&sshd, addresses[0], "anna").await), for_anna);
    let refused = shown(&log_in(&sshd, addresses[0], "ben").await);
    assert!(refused.contains("Permission denied"), "{refused}");
}

#[tokio::test]
async fn a_password_after_a_key_does_not_lift_its_restrictions() {
    let sshd = Sshd::start("AuthenticationMethods publickey,password").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    let [anna, cluster] = ["anna", "mesh"].map(|key| public(&sshd, key));
    let ask = sshd.folder.path().join("ask");
    let script = format!("#!/bin/sh\necho '{PASSWORD}'\n");
    flocker_base::durable::write_plain(&ask, script.as_bytes(), 0o700).expect("write");
    let with_both = || {
        let mut client = tokio::process::Command::new("ssh");
        client.current_dir(sshd.folder.path()).stdin(std::process::Stdio::null());
        client.env("SSH_ASKPASS", &ask).env("SSH_ASKPASS_REQUIRE", "force").kill_on_drop(true);
        client.args(["-F", "none", "-o", "UserKnownHostsFile=known", "-i", "anna"]);
        client.args(["-o", "StrictHostKeyChecking=accept-new", "-o", "IdentitiesOnly=yes"]);
        client.args(["-p", &addresses[0].port().to_string(), ANNA, "echo free"]);
        output(client)
    };
    assert_eq!(with_both().await.stdout, b"free\n");
    authorize(&sshd, &[(FORCED, &anna), ("", &cluster)]);
    derived_key(&with_both().await);
}
