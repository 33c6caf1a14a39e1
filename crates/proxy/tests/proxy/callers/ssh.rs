//! SSH with OpenSSH on both sides: a server with accounts of its own, and clients that reach it through the node
//! that hosts it and through one that does not. Needs root, openssh-server and openssh-client.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;

use data_encoding::BASE64;
use flocker_base::Protocol;
use flocker_proxy::{Place, ProxyConfig, SshKey};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::called;
use crate::harness::{Mesh, Node, SERVICE, Stopwatch, config, epoch, eventually, raw, raw_backend};

mod device;
mod restrictions;

const PATIENCE: Duration = Duration::from_secs(60);
const PASSWORD: &str = "open sesame";
/// [`PASSWORD`] as servers keep it.
const KEPT: &str = "$6$rounds=1000$flocker$UA7I0nX.4nZV2x7/1YjVvaZSPmU8UZL15qyVhfncoDFT1ndztltmRAmLtL3Y/DD0r0PB7hhYQI5z2es8rljES0";
/// Nothing of the machine's own accounts is seen or changed.
const START: &str = "set -e
mount --bind passwd /etc/passwd
mount --bind shadow /etc/shadow
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/log
mkdir /run/sshd
sshd=$(PATH=$PATH:/usr/sbin command -v sshd)
set -- -f \"$PWD/sshd_config\"
# Newer ones shut out an address after some failures. Here it is everybody's.
if $sshd -t \"$@\" -o PerSourcePenalties=no 2>/dev/null; then set -- \"$@\" -o PerSourcePenalties=no; fi
exec $sshd -D -e \"$@\"";

/// OpenSSH's server, and what its clients need. Anna may log in.
struct Sshd {
    folder: TempDir,
    address: SocketAddr,
    _child: Child,
}

fn write(path: &Path, text: &str) {
    flocker_base::durable::write_plain(path, text.as_bytes(), 0o600).expect("write");
}

async fn make_key(path: &Path, kind: &[&str]) {
    let mut make = Command::new("ssh-keygen");
    make.args(["-q", "-N", "", "-f"]).arg(path).args(kind);
    assert!(make.status().await.expect("openssh-client is needed").success());
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).expect("read")
}

/// Where nobody listens yet.
fn free(host: Ipv4Addr) -> SocketAddr {
    let free = std::net::TcpListener::bind((host, 0)).expect("bind");
    free.local_addr().expect("address")
}

/// Waits until somebody listens.
async fn connect(address: SocketAddr) -> TcpStream {
    let connected = async {
        loop {
            match TcpStream::connect(address).await {
                Ok(stream) => return stream,
                Err(_not_yet) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    tokio::time::timeout(PATIENCE, connected).await.expect("it listens in time")
}

impl Sshd {
    async fn start(settings: &str) -> Self {
        let folder = TempDir::new().expect("a folder");
        let within = folder.path();
        for key in ["host", "mesh", "anna"] {
            make_key(&within.join(key), &["-t", "ed25519"]).await;
        }
        // Of its own, lest another test take the port before it listens.
        static HOSTS: AtomicU16 = AtomicU16::new(1);
        let [high, low] = HOSTS.fetch_add(1, Relaxed).to_be_bytes();
        let address = free(Ipv4Addr::new(127, 11, high, low));
        let home = within.display();
        write(
            &within.join("passwd"),
            &format!("{}anna:x:0:0::{home}:/bin/sh\n", read("/etc/passwd")),
        );
        write(&within.join("shadow"), &format!("anna:{KEPT}:19000:0:99999:7:::\n"));
        let keys = ["mesh", "anna"].map(|key| read(within.join(key).with_extension("pub")));
        write(&within.join("authorized_keys"), &keys.concat());
        let settings = format!(
            "ListenAddress {address}\nHostKey {home}/host\nAuthorizedKeysFile {home}/authorized_keys\n\
             StrictModes no\nPidFile none\nPermitRootLogin yes\nSubsystem sftp internal-sftp\n{settings}\n"
        );
        write(&within.join("sshd_config"), &settings);
        let mut child = Command::new("unshare");
        child.args(["--mount", "sh", "-c", START]).current_dir(within).kill_on_drop(true);
        let child = child.spawn().expect("util-linux is needed");
        // Needs openssh-server, and root.
        drop(connect(address).await);
        Self { folder, address, _child: child }
    }

    /// The nodes' key.
    fn key(&self) -> SshKey {
        SshKey::from_openssh(read(self.folder.path().join("mesh")).as_bytes()).expect("a key")
    }

    /// Has these nodes show the key, and know where Anna's service is: with the first.
    async fn host(&self, mesh: &Mesh, nodes: &[Node]) -> Vec<SocketAddr> {
        let key = self.key();
        let mut addresses = Vec::new();
        for (at, node) in nodes.iter().enumerate() {
            let place = match at {
                0 => Place::Local { address: self.address, epoch: epoch(1) },
                _ => Place::Remote { node: nodes[0].id },
            };
            let mut table = called(Protocol::Ssh, &["anna@"], place, &[]);
            table.callers.values_mut().for_each(|callers| callers.ssh_key = Some(key.clone()));
            node.proxy.set_routes(&table);
            addresses.push(node.open_port(mesh).await);
        }
        addresses
    }

    /// A client, which proves itself by this key or, without one, by the password.
    fn client(&self, program: &str, at: SocketAddr, key: Option<&str>, more: &[&str]) -> Command {
        let within = self.folder.path();
        let mut client = Command::new(program);
        client.current_dir(within).args(["-F", "none", "-o", "UserKnownHostsFile=known"]);
        client.args(["-o", "StrictHostKeyChecking=accept-new", "-o", "HostKeyAlias=mesh"]);
        client.args(["-o", "IdentitiesOnly=yes", "-o", &format!("Port={}", at.port())]);
        match key {
            Some(key) => client.args(["-o", "PasswordAuthentication=no", "-i", key]),
            None => {
                let ask = within.join("ask");
                if !ask.exists() {
                    let text = format!("#!/bin/sh\necho '{PASSWORD}'\n");
                    flocker_base::durable::write_plain(&ask, text.as_bytes(), 0o700)
                        .expect("write");
                }
                client.env("SSH_ASKPASS", ask).env("SSH_ASKPASS_REQUIRE", "force");
                client.args(["-o", "PubkeyAuthentication=no", "-o", "NumberOfPasswordPrompts=1"])
            }
        };
        client.args(more).stdin(Stdio::null()).kill_on_drop(true);
        client
    }
}

async fn output(mut command: Command) -> Output {
    let output = tokio::time::timeout(PATIENCE, command.output()).await;
    output.expect("in time").expect("openssh-client is needed")
}

fn shown(output: &Output) -> String {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    format!("{:?} {} {}", output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// Two nodes, and where Anna reaches her service through each.
async fn two_nodes(sshd: &Sshd) -> (Mesh, [Node; 2], [SocketAddr; 2]) {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let addresses = sshd.host(&mesh, &nodes).await;
    (mesh, nodes, addresses.try_into().expect("two"))
}

const ANNA: &str = "anna@127.0.0.1";

#[tokio::test]
async fn a_user_is_let_in_by_the_services_own_server() {
    let sshd = Sshd::start("").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    for address in addresses {
        for key in [Some("anna"), None] {
            let run = [ANNA, "echo in; echo out >&2; exit 7"];
            let output = output(sshd.client("ssh", address, key, &run)).await;
            let all = shown(&output);
            assert_eq!(output.status.code(), Some(7), "{all}");
            assert_eq!(output.stdout, b"in\n", "{all}");
            assert!(all.contains("out"), "{all}");
        }
    }
    // A terminal, and a signal that ends what runs there.
    let run = ["-tt", ANNA, "stty cols 77; stty size; tty; kill -KILL $$"];
    let output = output(sshd.client("ssh", addresses[1], Some("anna"), &run)).await;
    let all = shown(&output);
    assert!(all.contains("0 77\r\n/dev/pts/") && output.status.code() == Some(255), "{all}");
}

#[tokio::test]
async fn all_that_clients_offer_leads_to_the_same() {
    let sshd = Sshd::start("").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    let within = sshd.folder.path();
    let mut allowed = read(within.join("authorized_keys"));
    let kinds = [["rsa", "3072"], ["ecdsa", "256"], ["ecdsa", "384"], ["ecdsa", "521"]];
    for [kind, bits] in kinds {
        let name = format!("{kind}{bits}");
        make_key(&within.join(&name), &["-t", kind, "-b", bits]).await;
        allowed += &read(within.join(name + ".pub"));
    }
    write(&within.join("authorized_keys"), &allowed);
    let ways = [
        ("anna", "Ciphers=aes128-gcm@openssh.com"),
        ("anna", "Ciphers=aes256-gcm@openssh.com"),
        ("anna", "Ciphers=chacha20-poly1305@openssh.com"),
        ("anna", "KexAlgorithms=curve25519-sha256"),
        ("anna", "KexAlgorithms=ecdh-sha2-nistp256"),
        ("rsa3072", "PubkeyAcceptedAlgorithms=rsa-sha2-256"),
        ("rsa3072", "PubkeyAcceptedAlgorithms=rsa-sha2-512"),
        ("ecdsa256", "Compression=yes"),
        ("ecdsa384", "Compression=yes"),
    ];
    // Not every client knows the newest.
    let mut known = Command::new("ssh");
    known.args(["-Q", "kex"]);
    let newest = "KexAlgorithms=mlkem768x25519-sha256";
    let knows = shown(&output(known).await).contains(&newest[14..]);
    for (key, way) in ways.into_iter().chain(knows.then_some(("anna", newest))) {
        let run = ["-o", way, ANNA, "echo in"];
        let output = output(sshd.client("ssh", addresses[0], Some(key), &run)).await;
        assert_eq!(output.stdout, b"in\n", "{key} {way}: {}", shown(&output));
    }
    // No signature on that curve can be checked here.
    let output = output(sshd.client("ssh", addresses[0], Some("ecdsa521"), &[ANNA, "true"])).await;
    assert!(shown(&output).contains("Permission denied (publickey"), "{}", shown(&output));
}

#[tokio::test]
async fn peers_without_an_aead_cipher_use_aes_ctr() {
    let sshd = Sshd::start("Ciphers aes256-ctr\nMACs hmac-sha2-256").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    for (cipher, mac) in [
        ("aes128-ctr", "hmac-sha2-256-etm@openssh.com"),
        ("aes128-ctr", "hmac-sha2-512"),
        ("aes256-ctr", "hmac-sha2-512-etm@openssh.com"),
        ("aes256-ctr", "hmac-sha2-256"),
        // An AEAD cipher needs no MAC in common.
        ("aes128-gcm@openssh.com", "hmac-sha1"),
    ] {
        let run =
            ["-c", cipher, "-m", mac, "-o", "RekeyLimit=64K", ANNA, "head -c 200000 /dev/zero"];
        let output = output(sshd.client("ssh", addresses[0], Some("anna"), &run)).await;
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.stdout == vec![0; 200_000], "{cipher} {mac}: {errors}");
    }
}

#[tokio::test]
async fn a_command_ends_when_its_output_is_closed() {
    let sshd = Sshd::start("").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    let mut client = sshd.client("ssh", addresses[1], Some("anna"), &[ANNA, "yes"]);
    let mut client = client.stdout(Stdio::piped()).spawn().expect("starts");
    let mut line = [0; 2];
    client.stdout.take().expect("piped").read_exact(&mut line).await.expect("a line");
    assert_eq!(&line, b"y\n");
    tokio::time::timeout(PATIENCE, client.wait()).await.expect("it ends").expect("a status");
}

#[tokio::test]
async fn files_arrive_whole_while_keys_are_renewed() {
    let sshd = Sshd::start("RekeyLimit 3M").await;
    let (_mesh, _nodes, addresses) = two_nodes(&sshd).await;
    let within = sshd.folder.path();
    let data: Vec<u8> = (0..2_500_000_u32).flat_map(u32::to_le_bytes).collect();
    flocker_base::durable::write_plain(&within.join("data"), &data, 0o600).expect("write");
    let home = within.display();
    for address in addresses {
        let renew = ["-o", "RekeyLimit=1M"];
        let there = format!("{ANNA}:{home}/there");
        for copy in [["data", &there], [&there, "back"]] {
            let copy = [&renew[..], &copy].concat();
            let output = output(sshd.client("scp", address, Some("anna"), &copy)).await;
            assert!(output.status.success(), "{}", shown(&output));
        }
        let came = std::fs::read(within.join("back")).expect("it came back");
        assert!(came == data, "it is another after {} bytes", came.len());
        std::fs::remove_file(within.join("back")).expect("remove");
        std::fs::remove_file(within.join("there")).expect("remove");
    }
    write(&within.join("batch"), &format!("put data {home}/again\nls -l {home}/again\n"));
    let output =
        output(sshd.client("sftp", addresses[1], Some("anna"), &["-b", "batch", ANNA])).await;
    assert!(shown(&output).contains(&data.len().to_string()), "{}", shown(&output));
}

#[tokio::test]
async fn ports_are_forwarded_and_one_that_stands_still_stops_no_other() {
    let sshd = Sshd::start("").await;
    let (mesh, _nodes, addresses) = two_nodes(&sshd).await;
    let flood = raw_backend(&mesh, |_, mut stream| async move {
        while stream.write_all(&[1; 64 * 1024]).await.is_ok() {}
    });
    let echo = raw_backend(&mesh, |_, mut stream| async move {
        let (mut read, mut write) = stream.split();
        drop(tokio::io::copy(&mut read, &mut write).await);
    });
    let (flood, echo) = (flood.await, echo.await);
    for address in addresses {
        let [to_flood, to_echo, back] = [Ipv4Addr::LOCALHOST; 3].map(free);
        let forwards =
            [format!("{to_flood}:{flood}"), format!("{to_echo}:{echo}"), format!("{back}:{echo}")];
        let [one, two, three] = &forwards;
        let forward = ["-N", "-L", one, "-L", two, "-R", three, ANNA];
        let _client = sshd.client("ssh", address, Some("anna"), &forward).spawn().expect("starts");
        let mut still = connect(to_flood).await;
        still.read_exact(&mut [0; 100]).await.expect("it floods");
        // By now it fills every window on the way.
        tokio::time::sleep(Duration::from_millis(500)).await;
        for way in [to_echo, back] {
            let (mut read, mut write) = connect(way).await.into_split();
            let said = vec![7; 6_000_000];
            let expected = said.clone();
            mesh.spawn(async move { write.write_all(&said).await.expect("write") });
            let mut heard = vec![0; expected.len()];
            let all = tokio::time::timeout(PATIENCE, read.read_exact(&mut heard)).await;
            all.expect("in time").expect("an answer");
            assert!(heard == expected, "all of it");
        }
    }
    // The client's own input and output as a connection: the greeting of the server itself.
    let there = ["-W", &sshd.address.to_string(), ANNA];
    let mut client = sshd.client("ssh", addresses[1], Some("anna"), &there);
    let mut client = client.stdout(Stdio::piped()).spawn().expect("starts");
    let mut greeting = [0; 8];
    client.stdout.take().expect("piped").read_exact(&mut greeting).await.expect("it greets");
    assert_eq!(&greeting, b"SSH-2.0-");
}

#[tokio::test]
async fn who_may_not_get_in_hears_what_openssh_says() {
    let sshd = Sshd::start("MaxAuthTries 3").await;
    let (_mesh, nodes, addresses) = two_nodes(&sshd).await;
    let within = sshd.folder.path();
    make_key(&within.join("other"), &["-t", "ed25519"]).await;
    let denied = "Permission denied (publickey,password";
    for address in addresses {
        // A wrong key, and a user that no route knows with a right one.
        for (key, user) in [("other", ANNA), ("anna", "carl@127.0.0.1")] {
            let output = output(sshd.client("ssh", address, Some(key), &[user, "true"])).await;
            assert!(shown(&output).contains(denied), "{user}: {}", shown(&output));
        }
    }
    // The service takes Anna's key. It has to take the nodes' too.
    write(&within.join("authorized_keys"), &read(within.join("anna.pub")));
    // The derived key and the nodes' key use two of the three tries.
    let keys_only = ["-o", "PreferredAuthentications=publickey", ANNA, "true"];
    let refused = output(sshd.client("ssh", addresses[0], Some("anna"), &keys_only)).await;
    assert!(shown(&refused).contains(denied), "{}", shown(&refused));
    assert!(shown(&refused).contains("must also list this key"), "{}", shown(&refused));
    // The nodes' key alone lets nobody in.
    write(&within.join("authorized_keys"), &read(within.join("mesh.pub")));
    let refused = output(sshd.client("ssh", addresses[0], Some("anna"), &[ANNA, "true"])).await;
    assert!(shown(&refused).contains(denied), "{}", shown(&refused));
    // Wrong passwords, of somebody who is known and of somebody who is not, take as long.
    write(&within.join("ask"), "");
    flocker_base::durable::write_plain(&within.join("ask"), b"#!/bin/sh\necho no\n", 0o700)
        .expect("write");
    // The quickest of three: a busy machine holds up any of them.
    let mut took = [Duration::MAX; 2];
    for _ in 0..3 {
        for (user, took) in [ANNA, "carl@127.0.0.1"].iter().zip(&mut took) {
            let watch = Stopwatch::start();
            let output = output(sshd.client("ssh", addresses[0], None, &[user, "true"])).await;
            assert!(shown(&output).contains("Permission denied"), "{user}: {}", shown(&output));
            *took = watch.read().min(*took);
        }
    }
    assert!(took[0].abs_diff(took[1]) < Duration::from_secs(1), "{took:?}");
    // One that is stopped says so.
    let mut table = called(Protocol::Ssh, &["anna@"], Place::Stopped, &[]);
    table.callers.values_mut().for_each(|callers| callers.ssh_key = Some(sshd.key()));
    nodes[0].proxy.set_routes(&table);
    let output = output(sshd.client("ssh", addresses[0], Some("anna"), &[ANNA, "true"])).await;
    assert!(shown(&output).contains("flocker: "), "{}", shown(&output));
}

#[tokio::test]
async fn a_client_hears_why_it_is_cut() {
    let sshd = Sshd::start("").await;
    let (_mesh, nodes, addresses) = two_nodes(&sshd).await;
    let run = [ANNA, "echo in; exec sleep 1000"];
    let mut clients = Vec::new();
    for address in addresses {
        let mut client = sshd.client("ssh", address, Some("anna"), &run);
        let mut client =
            client.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
        let mut said = [0; 3];
        client.stdout.as_mut().expect("piped").read_exact(&mut said).await.expect("it is in");
        clients.push(client);
    }
    let drained = nodes[0].proxy.drain(SERVICE, Duration::from_secs(5)).await;
    assert_eq!(drained.tunnels_ended, 2);
    for client in clients {
        let output = tokio::time::timeout(PATIENCE, client.wait_with_output()).await;
        let output = output.expect("in time").expect("it ended");
        assert!(shown(&output).contains("connect again"), "{}", shown(&output));
    }
}

#[tokio::test]
async fn a_transfer_is_cut_only_by_a_drain_that_may_cut() {
    let sshd = Sshd::start("").await;
    let (_mesh, nodes, addresses) = two_nodes(&sshd).await;
    let _clients = addresses.map(|address| {
        let mut client = sshd.client("ssh", address, Some("anna"), &[ANNA, "exec cat /dev/zero"]);
        client.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("starts")
    });
    let proxy = &nodes[0].proxy;
    eventually("both transfer", || proxy.work(SERVICE).len() == 2).await;
    let left = proxy.try_drain(SERVICE, Duration::from_millis(100)).await.expect_err("busy");
    assert_eq!(left.connections, 2);
    assert_eq!(proxy.drain(SERVICE, Duration::ZERO).await.tunnels_cut, 2);
    eventually("both are cut", || proxy.stats(SERVICE).tunnels == 0).await;
}

#[tokio::test]
async fn hostile_peers_are_left() {
    let mesh = Mesh::new();
    let short = Duration::from_millis(300);
    let limits = ProxyConfig {
        login_timeout: Duration::from_secs(2),
        max_hold: short,
        connect_timeout: short,
        dial_timeout: short,
        ..config()
    };
    let node = mesh.node(1, limits).await;
    let sshd = Sshd::start("").await;
    // Services that never end their greeting, that speak otherwise, that say nothing.
    let endless = raw_backend(&mesh, |_, mut stream| async move {
        while stream.write_all(b"welcome\r\n").await.is_ok() {}
    });
    let other = raw_backend(&mesh, |_, mut stream| async move {
        drop(stream.write_all(b"SSH-2.0-x\r\n\x7f\xff\xff\xff").await);
        drop(stream.read_to_end(&mut Vec::new()).await);
    });
    let silent = raw_backend(&mesh, |_, mut stream| async move {
        drop(stream.read_to_end(&mut Vec::new()).await);
    });
    for backend in [endless.await, other.await, silent.await] {
        let hostile = Sshd { address: backend, ..Sshd::start("").await };
        let address = hostile.host(&mesh, std::slice::from_ref(&node)).await[0];
        let output = output(hostile.client("ssh", address, Some("anna"), &[ANNA, "true"])).await;
        assert_eq!(output.status.code(), Some(255), "{}", shown(&output));
        assert!(shown(&output).contains("flocker: "), "{}", shown(&output));
    }
    let address = sshd.host(&mesh, std::slice::from_ref(&node)).await[0];
    for said in
        [&b"GET / HTTP/1.1\r\n\r\n"[..], b"SSH-2.0-x\r\n", b"SSH-2.0-x\r\n\xff\xff\xff\xff", b""]
    {
        let answer = raw(address, said, PATIENCE).await;
        assert!(answer.starts_with("SSH-2.0-OpenSSH_compatible Flocker\r\n"), "{answer}");
    }
    eventually("nothing is left of them", || node.proxy.stats(SERVICE).tunnels == 0).await;
}

#[tokio::test]
async fn a_key_in_a_device_counts_if_somebody_touched_it() {
    let sshd = Sshd::start("").await;
    let (mesh, _nodes, addresses) = two_nodes(&sshd).await;
    let within = sshd.folder.path();
    for (agent, is_touched) in [("touched", true), ("untouched", false)] {
        let public = device::plug_in(&mesh, &within.join(agent), is_touched);
        let line = format!("sk-ssh-ed25519@openssh.com {}\n", BASE64.encode(&public));
        write(&within.join("device.pub"), &line);
        write(&within.join("authorized_keys"), &(line + &read(within.join("mesh.pub"))));
        // The server itself has the same opinion.
        for (at, alias) in
            [(sshd.address, "HostKeyAlias=itself"), (addresses[0], "HostKeyAlias=mesh")]
        {
            let mut client = Command::new("ssh");
            client.current_dir(within).args(["-F", "none", "-o", "UserKnownHostsFile=known"]);
            client.args(["-o", "StrictHostKeyChecking=accept-new", "-o", alias, "-i", "device"]);
            client.args([
                "-o",
                "PasswordAuthentication=no",
                "-o",
                &format!("IdentityAgent={agent}"),
            ]);
            let anna = format!("anna@{}", at.ip());
            client.args(["-p", &at.port().to_string(), &anna, "echo in"]).stdin(Stdio::null());
            let output = output(client).await;
            assert_eq!(output.stdout == b"in\n", is_touched, "{alias}: {}", shown(&output));
        }
    }
}
