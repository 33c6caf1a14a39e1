//! Splices real connections in a [`Lab`], and compares what each end has sent, what the other has received, and what
//! the proxy has learnt.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use nix::libc;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpSocket};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::lab::Lab;
use super::*;
use crate::router::forwarding_namespace;

const PATIENCE: Duration = Duration::from_secs(60);
const PORT: u16 = 5432;

/// A connection through a proxy that relays by hand.
struct Session {
    client: TcpStream,
    server: TcpStream,
    proxy: [TcpStream; 2],
}

/// xorshift.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// Bytes in which a gap or a repetition shows.
fn noise(seed: u64, length: u64) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(length).unwrap()];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

fn bytes_of(forwarded: Vec<(End, Vec<u8>)>) -> Vec<u8> {
    forwarded.into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>().concat()
}

async fn in_lab(test: impl AsyncFnOnce(&Lab)) {
    let lab = Lab::new().await.unwrap();
    tokio::select! {
        result = lab.serve() => panic!("{result:?}"),
        result = timeout(PATIENCE, Box::pin(test(&lab))) => result.expect("nothing hangs"),
    }
}

async fn run_in(namespace: &Namespace, script: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")]);
    assert!(namespace.enter(|| command.spawn()).unwrap().wait().await.unwrap().success());
}

impl Session {
    async fn open(lab: &Lab) -> Self {
        let address = SocketAddr::from((Lab::ADDRESSES[1], 0));
        let listener = lab.namespaces[1].enter(|| std::net::TcpListener::bind(address)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        // Neither the addresses nor the ports of the two connections agree.
        let alias = SocketAddr::from(([172, 24, 0, 99], PORT));
        let client = lab.namespaces[0].connect(alias).await.unwrap();
        let (near, _) = lab.router.listener.accept().await.unwrap();
        let (far, _) =
            lab.router.socket(&lab.interfaces[1], Some(Lab::ADDRESSES[0]), true).unwrap();
        let far = TcpSocket::from_std_stream(far.into());
        let far = far.connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        for socket in [&client, &near, &far, &server] {
            socket.set_nodelay(true).unwrap();
        }
        Self { client, server, proxy: [near, far] }
    }

    async fn spliced(lab: &Lab) -> (Self, Splice) {
        let mut session = Self::open(lab).await;
        let splice = session.splice(lab).await;
        (session, splice)
    }

    /// Relays requests until one begins a splice.
    async fn splice(&mut self, lab: &Lab) -> Splice {
        let mut diversion = divert(lab, &self.proxy).await.unwrap();
        loop {
            let [near, far] = &mut self.proxy;
            pass(&mut self.client, near, b"?").await;
            match diversion.splice([near, far], b"?").unwrap() {
                Ok(splice) => {
                    assert_eq!(self.server.read_u8().await.unwrap(), b'?');
                    pass(&mut self.server, &mut self.client, b"!").await;
                    let first = [(End::Client, b"?".to_vec()), (End::Server, b"!".to_vec())];
                    assert_eq!(splice.read(), first);
                    return splice;
                }
                Err(same) => diversion = same,
            }
            pass(far, &mut self.server, b"?").await;
            pass(&mut self.server, far, b"!").await;
            pass(near, &mut self.client, b"!").await;
        }
    }
}

fn divert(
    lab: &Lab,
    proxy: &[TcpStream; 2],
) -> impl Future<Output = io::Result<Diversion>> + use<> {
    lab.splicer.divert(proxy.each_ref(), lab.interfaces.each_ref())
}

/// Checks that these bytes, and no others, come next.
async fn pass(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    tokio::try_join!(from.write_all(bytes), to.read_exact(&mut received)).unwrap();
    assert!(received == bytes);
}

/// A proxy that splices whenever it can, and takes the connection back at random. Returns all that it has learnt of
/// both streams, and how many splices there were.
async fn relay(lab: &Lab, mut sockets: [TcpStream; 2], mut random: Random) -> ([Vec<u8>; 2], u32) {
    let mut seen = [Vec::new(), Vec::new()];
    let mut written = [0; 2];
    let mut is_open = [true; 2];
    let mut splices = 0;
    let mut diverting = Some(Box::pin(divert(lab, &sockets)));
    // On a busy machine the whole conversation could be over before the first diversion is ready.
    let mut diversion = Some(diverting.take().unwrap().await.unwrap());
    let mut buffer = vec![0; 1 << 16];
    while is_open != [false; 2] {
        let ready = async |end: usize| match written[end] < seen[end].len() {
            true => sockets[1 - end].writable().await.unwrap(),
            false => sockets[end].readable().await.unwrap(),
        };
        let end = tokio::select! {
            () = ready(0), if is_open[0] => 0,
            () = ready(1), if is_open[1] => 1,
            diverted = async { diverting.as_mut().unwrap().await }, if diverting.is_some() => {
                diverting = None;
                diversion = diverted.ok();
                continue;
            }
        };
        if written[end] < seen[end].len() {
            written[end] += sockets[1 - end].try_write(&seen[end][written[end]..]).unwrap_or(0);
            continue;
        }
        let bytes = match sockets[end].try_read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            read => &buffer[..read.unwrap()],
        };
        if bytes.is_empty() {
            is_open[end] = false;
            sockets[1 - end].shutdown().await.unwrap();
        } else if let Some(ready) = diversion.take_if(|_| end == 0 && written[1] == seen[1].len()) {
            match ready.splice(sockets.each_mut(), bytes).unwrap() {
                Err(same) => diversion = Some(same),
                Ok(splice) => {
                    let lifetime = Duration::from_millis(random.below(20));
                    timeout(lifetime, splice.interrupted()).await.ok();
                    let early = splice.read();
                    let late = splice.take_back(sockets.each_mut()).unwrap();
                    for (end, bytes) in early.into_iter().chain(late) {
                        seen[end as usize].extend(bytes);
                    }
                    written = seen.each_ref().map(Vec::len);
                    splices += 1;
                    diverting = Some(Box::pin(divert(lab, &sockets)));
                    continue;
                }
            }
        }
        seen[end].extend(bytes);
    }
    (seen, splices)
}

/// Sends requests and replies of all sizes, some at once and some to a slow reader. Returns what was sent.
async fn converse(client: &mut TcpStream, server: &mut TcpStream, seed: u64) -> [Vec<u8>; 2] {
    let mut random = Random(seed);
    let mut sent = [Vec::new(), Vec::new()];
    for _ in 0..1500 {
        let messages = [(); 2].map(|()| {
            let limit = match random.below(200) {
                0 => 1 << 20,
                1 | 2 => 100_000,
                3 => 5000,
                _ => 200,
            };
            noise(random.0, 1 + random.below(limit))
        });
        let [request, reply] = &messages;
        if random.below(20) == 0 {
            let mut received = messages.each_ref().map(|it| vec![0; it.len()]);
            let [at_server, at_client] = &mut received;
            let (mut from_server, mut to_server) = client.split();
            let (mut from_client, mut to_client) = server.split();
            let slowly = async {
                sleep(Duration::from_millis(random.below(10))).await;
                tokio::try_join!(
                    from_client.read_exact(at_server),
                    from_server.read_exact(at_client)
                )
            };
            tokio::try_join!(to_server.write_all(request), to_client.write_all(reply), slowly)
                .unwrap();
            assert!(received == messages, "seed {seed}");
        } else {
            pass(client, server, request).await;
            pass(server, client, reply).await;
        }
        sent.iter_mut().zip(messages).for_each(|(all, message)| all.extend(message));
    }
    client.shutdown().await.unwrap();
    assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
    pass(server, client, b"after the half-close").await;
    sent[1].extend(b"after the half-close");
    server.shutdown().await.unwrap();
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    sent
}

/// The ends run on other threads than the proxy, so that packets race with its steps.
async fn check_conversation(lab: &Lab, seed: u64) {
    let Session { mut client, mut server, proxy } = Session::open(lab).await;
    let mut ends = tokio::task::JoinSet::new();
    ends.spawn(async move { converse(&mut client, &mut server, seed).await });
    let (seen, splices) = relay(lab, proxy, Random(seed)).await;
    assert!(ends.join_all().await == [seen], "seed {seed}");
    assert!(splices > 0, "seed {seed}");
    println!("seed {seed}: {splices} splices");
}

fn seeds() -> std::ops::RangeInclusive<u64> {
    1..=std::env::var("FLOCKER_SPLICE_SEEDS").map_or(2, |count| count.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_stay_exact_through_random_splices_as_root() {
    for seed in seeds() {
        in_lab(async |lab| check_conversation(lab, seed).await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_stay_exact_with_loss_and_unequal_windows_as_root() {
    for seed in seeds() {
        in_lab(async |lab| {
            lab.namespaces[0].sysctl("ipv4/tcp_rmem", "4096 32768 262144").unwrap();
            for namespace in &lab.namespaces {
                let lose =
                    "iptables -A INPUT -m statistic --mode nth --every 997 --packet 9 -j DROP";
                run_in(namespace, lose).await;
            }
            check_conversation(lab, seed).await;
        })
        .await;
    }
}

#[tokio::test]
async fn checksums_are_right_for_an_end_that_computes_them_itself_as_root() {
    in_lab(async |lab| {
        for namespace in &lab.namespaces {
            run_in(namespace, "iptables -t mangle -A POSTROUTING -j CHECKSUM --checksum-fill")
                .await;
        }
        let (mut session, splice) = Session::spliced(lab).await;
        pass(&mut session.client, &mut session.server, &noise(1, 999)).await;
        assert_eq!(splice.read(), [(End::Client, noise(1, 999))]);
    })
    .await;
}

#[tokio::test]
async fn a_forwarded_segment_that_was_lost_is_sent_again_as_root() {
    in_lab(async |lab| {
        let (mut session, splice) = Session::spliced(lab).await;
        run_in(&lab.namespaces[1], "iptables -A INPUT -j DROP").await;
        session.client.write_all(b"commit").await.unwrap();
        // The client's own repetition is held.
        splice.interrupted().await;
        let forwarded = splice.take_back(session.proxy.each_mut()).unwrap();
        assert_eq!(forwarded, [(End::Client, b"commit".to_vec())]);
        run_in(&lab.namespaces[1], "iptables -F INPUT").await;
        session.client.shutdown().await.unwrap();
        let [near, far] = &mut session.proxy;
        assert_eq!(tokio::io::copy(near, far).await.unwrap(), 0);
        far.shutdown().await.unwrap();
        let mut received = Vec::new();
        session.server.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"commit");
    })
    .await;
}

#[tokio::test]
async fn a_full_ring_gives_the_connection_back_as_root() {
    in_lab(async |lab| {
        // A segment that the server repeats because this machine has stalled would be held too.
        lab.namespaces[1].sysctl("ipv4/tcp_early_retrans", "0").unwrap();
        run_in(&lab.namespaces[1], "ip route replace default dev eth0 rto_min 60s").await;
        let (Session { mut client, mut server, mut proxy }, splice) = Session::spliced(lab).await;
        let mut sent = Vec::new();
        // Each piece is one segment, and is received before the next is sent, so only the ring can stop one.
        let held = loop {
            let piece = noise(sent.len() as u64, 1440);
            server.write_all(&piece).await.unwrap();
            let mut received = [0; 1440];
            tokio::select! {
                biased;
                () = splice.interrupted() => break piece,
                read = client.read_exact(&mut received) => read.unwrap(),
            };
            sent.extend(received);
        };
        // The rest of the ring has headers, padding and acknowledgements.
        assert!((RING_BYTES * 8 / 10..RING_BYTES).contains(&sent.len()), "{}", sent.len());
        let forwarded = bytes_of(splice.take_back(proxy.each_mut()).unwrap());
        drop(server);
        let [near, far] = &mut proxy;
        let relayed = usize::try_from(tokio::io::copy(far, near).await.unwrap()).unwrap();
        sent.extend(held);
        assert!(forwarded == sent[..sent.len() - relayed]);
    })
    .await;
}

#[tokio::test]
async fn a_client_that_does_not_read_stops_its_server_and_loses_nothing_as_root() {
    in_lab(async |lab| {
        let (Session { mut client, mut server, mut proxy }, splice) = Session::spliced(lab).await;
        let reply = noise(7, 2 * RING_BYTES as u64);
        let sending = async {
            server.write_all(&reply).await.unwrap();
            server.shutdown().await.unwrap();
        };
        let receiving = async {
            // The server's probe of the closed window is held.
            splice.interrupted().await;
            let forwarded = bytes_of(splice.take_back(proxy.each_mut()).unwrap());
            let [near, far] = &mut proxy;
            let mut received = vec![0; reply.len()];
            let copied =
                tokio::try_join!(tokio::io::copy(far, near), client.read_exact(&mut received));
            let relayed = usize::try_from(copied.unwrap().0).unwrap();
            assert!(received == reply && forwarded == reply[..reply.len() - relayed]);
        };
        tokio::join!(sending, receiving);
    })
    .await;
}

#[tokio::test]
async fn a_reset_reaches_the_proxy_as_root() {
    in_lab(async |lab| {
        let (Session { server, mut proxy, .. }, splice) = Session::spliced(lab).await;
        server.set_zero_linger().unwrap();
        drop(server);
        splice.interrupted().await;
        splice.take_back(proxy.each_mut()).unwrap();
        assert_eq!(proxy[1].read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    })
    .await;
}

#[tokio::test]
async fn a_container_that_vanishes_ends_the_connection_as_root() {
    in_lab(async |lab| {
        let (Session { mut client, server, mut proxy }, splice) = Session::spliced(lab).await;
        drop(server);
        splice.interrupted().await;
        run_in(&lab.namespaces[1], "ip link delete eth0").await;
        splice.take_back(proxy.each_mut()).unwrap_err();
        drop(proxy);
        client.read_u8().await.unwrap_err();
    })
    .await;
}

/// As after a lost lease: the server's interface stays, but its FIN never arrives.
#[tokio::test]
async fn the_connections_of_a_container_that_was_cut_off_are_aborted_as_root() {
    in_lab(async |lab| {
        let (Session { mut client, server: _server, mut proxy }, splice) =
            Session::spliced(lab).await;
        let mut proxied = Session::open(lab).await;
        let [near, far] = &mut proxied.proxy;
        proxied.server.write_all(b"!").await.unwrap();
        far.peek(&mut [0]).await.unwrap();
        run_in(&lab.namespaces[1], "ip link set eth0 down").await;
        sockets::abort_bound_to(&lab.router.namespace, lab.interfaces[1].index).unwrap();

        assert_eq!(far.read_u8().await.unwrap(), b'!');
        assert_eq!(far.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        pass(near, &mut proxied.client, b"other containers are not concerned").await;
        splice.take_back(proxy.each_mut()).unwrap_err();
        drop(proxy);
        client.read_u8().await.unwrap_err();
    })
    .await;
}

#[tokio::test]
async fn no_splice_begins_after_a_stall_as_root() {
    in_lab(async |lab| {
        let session = Session::open(lab).await;
        let diversion = divert(lab, &session.proxy).await.unwrap();
        let proxy = session.proxy.each_ref();
        let mut ends = diversion.snapshots(proxy, b"").unwrap().unwrap();
        ends[1].timestamp = ends[1].timestamp.wrapping_sub(CLOCK_MARGIN_MILLIS);
        let refusal = diversion.prepare(&ends, proxy, &Streams::default()).unwrap_err();
        assert_eq!(refusal.kind(), io::ErrorKind::TimedOut);
    })
    .await;
}

/// From now on `BPF_LINK_CREATE` fails on this thread, as it does for tcx before Linux 6.6.
#[expect(unsafe_code, reason = "no dependency installs a seccomp filter")]
fn refuse_links() {
    let load = 0x20;
    let skip_unless = 0x15;
    let finish = 0x06;
    let mut filter = [
        // The number of the system call, and then its first argument.
        (load, 0, 0),
        (skip_unless, u32::try_from(libc::SYS_bpf).unwrap(), 3),
        (load, 16, 0),
        (skip_unless, 28, 1),
        (finish, libc::SECCOMP_RET_ERRNO | libc::EINVAL.cast_unsigned(), 0),
        (finish, libc::SECCOMP_RET_ALLOW, 0),
    ]
    .map(|(code, k, jf)| libc::sock_filter { code, jt: 0, jf, k });
    let len = filter.len().try_into().unwrap();
    let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel copies the program, which outlives the call.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
}

#[tokio::test]
async fn a_kernel_without_tcx_fails_the_probe_as_root() {
    let router = forwarding_namespace().unwrap();
    let same = router.try_clone().unwrap();
    let probe = tokio::task::spawn_blocking(move || {
        refuse_links();
        Splicer::open(&same)
    });
    assert_eq!(probe.await.unwrap().unwrap_err().kind(), io::ErrorKind::InvalidInput);
    // It has left nothing behind.
    Splicer::open(&router).unwrap();
}

#[tokio::test]
async fn a_connection_without_timestamps_stays_in_the_proxy_as_root() {
    in_lab(async |lab| {
        lab.namespaces[0].sysctl("ipv4/tcp_timestamps", "0").unwrap();
        let Session { mut client, mut server, mut proxy } = Session::open(lab).await;
        let mut diversion = divert(lab, &proxy).await.unwrap();
        for _ in 0..3 {
            let [near, far] = &mut proxy;
            pass(&mut client, near, b"?").await;
            diversion = diversion.splice([near, far], b"?").unwrap().unwrap_err();
            pass(far, &mut server, b"?").await;
            pass(&mut server, far, b"!").await;
            pass(near, &mut client, b"!").await;
        }
    })
    .await;
}

/// Both ends wait, with all their bytes acknowledged, so neither would send anything by itself.
async fn check_reset(mut client: TcpStream, mut server: TcpStream, end_proxy: impl AsyncFnOnce()) {
    pass(&mut client, &mut server, b"select pg_sleep(1000)").await;
    pass(&mut server, &mut client, b"notice").await;
    socket2::SockRef::from(&client).set_tcp_quickack(true).unwrap();
    end_proxy().await;
    for socket in [&mut client, &mut server] {
        assert_eq!(socket.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn a_cut_resets_both_ends_as_root() {
    in_lab(async |lab| {
        let (Session { client, server, proxy }, splice) = Session::spliced(lab).await;
        check_reset(client, server, async || drop((splice, proxy))).await;
    })
    .await;
}

/// Another process becomes the only owner of the proxy's sockets and of the filter's links, and is killed.
#[tokio::test]
async fn a_killed_agent_resets_both_ends_as_root() {
    in_lab(async |lab| {
        let (Session { client, server, proxy }, splice) = Session::spliced(lab).await;
        let links = std::mem::take(&mut *locked(&splice.diversion.filter.links));
        let sockets = proxy.map(|socket| OwnedFd::from(socket.into_std().unwrap()));
        let mut owners = Vec::new();
        for owned in sockets.into_iter().chain(links.into_values()) {
            let mut owner = Command::new("sh");
            owner.args(["-c", "echo; exec sleep 600"]).stdin(owned).stdout(Stdio::piped());
            let mut owner = owner.kill_on_drop(true).spawn().unwrap();
            BufReader::new(owner.stdout.take().unwrap()).lines().next_line().await.unwrap();
            owners.push(owner);
        }
        // The sockets close first, so that the filter still forwards the answers to their first FIN.
        let kill = async || {
            for mut owner in owners {
                owner.kill().await.unwrap();
            }
        };
        check_reset(client, server, kill).await;
        drop(splice);
    })
    .await;
}
