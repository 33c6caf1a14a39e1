//! The transport alone: one stream between two endpoints with the settings of the data port, beside
//! TLS 1.3 over TCP with the same cipher, ssh and iperf3. Memory to memory, on loopback.

use std::future::poll_fn;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use flocker_base::{BootTime, Clock as _, SystemClock};
use flocker_quic::{Accepted, Connection, Endpoint, EndpointConfig, Identity};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::task::JoinSet;

use super::compared::Compared;
use super::grounds::{Grounds, SSH};
use super::nodes::identities;
use super::shell::Shell;
use crate::measure::costs::{TICKS, count, count_u64};

/// What is sent for one sample.
const BYTES: usize = 512 << 20;
/// What is sent before the first, so that both ends know the path.
const WARM: usize = 64 << 20;
/// Content that is given to a stream at a time: what replication gives it.
const PIECE: usize = 128 << 10;
/// Datagrams of the usual Ethernet, and the largest ones that are used.
const ETHERNET: u16 = 1472;
const JUMBO: u16 = 6500;
const CONNECT: Duration = Duration::from_secs(5);

/// One way's samples.
#[derive(Debug, Default)]
struct Rates {
    mib_per_s: Vec<f64>,
    cpu_s_per_gib: Vec<f64>,
}

pub(super) async fn measure(_grounds: &Grounds, rounds: usize) -> Result<Vec<Compared>> {
    let identities = identities()?;
    let ethernet = Quic::connect(&identities, ETHERNET).await?;
    let jumbo = Quic::connect(&identities, JUMBO).await?;
    let tls = Arc::new(Tls::new(&identities)?);
    let mut shell = Shell::start().await?;
    shell.run("iperf3 --server --daemon").await?;
    let [mut q1, mut q2, mut over_tcp, mut ssh, mut iperf] = <[Rates; 5]>::default();
    for _ in 0..rounds {
        let meter = Meter::start()?;
        ethernet.carry(BYTES).await?;
        q1.learn(&meter)?;
        let (meter, tls) = (Meter::start()?, Arc::clone(&tls));
        tokio::task::spawn_blocking(move || tls.carry(BYTES)).await.context("a thread died")??;
        over_tcp.learn(&meter)?;
        let meter = Meter::start()?;
        jumbo.carry(BYTES).await?;
        q2.learn(&meter)?;
        let meter = Meter::start()?;
        let copy = format!("head -c {BYTES} /dev/zero | ssh -F {SSH} kept 'cat >/dev/null'");
        shell.run(&copy).await?;
        ssh.learn(&meter)?;
        iperf.mib_per_s.push(iperf3().await?);
    }
    let row = |of: &str, ours: &Rates, peer: &str, theirs: &Rates| {
        let (figure, what) = (format!("stream_{of}"), format!("a stream, {of}, MiB/s"));
        Compared::alone(&figure, &what, &ours.mib_per_s).beside(peer, &theirs.mib_per_s)
    };
    let cpu = |of: &str, ours: &Rates| {
        let (figure, what) = (format!("stream_{of}_cpu"), format!("a stream, {of}, CPU-s/GiB"));
        Compared::alone(&figure, &what, &ours.cpu_s_per_gib).beside("ssh", &ssh.cpu_s_per_gib)
    };
    // Where others keep the machine busy, this says more than a rate does.
    let beside_tls = |of: &str, ours: &Rates| {
        let (figure, what) = (format!("stream_{of}_cpu"), format!("a stream, {of}, CPU-s/GiB"));
        let alone = Compared::alone(&figure, &what, &ours.cpu_s_per_gib);
        alone.beside("TLS over TCP", &over_tcp.cpu_s_per_gib)
    };
    let (small, large) = ("1472-byte datagrams", "6500-byte datagrams");
    Ok(vec![
        row(small, &q1, "TLS over TCP", &over_tcp).at_least("Q1", 0.65),
        row(small, &q1, "ssh", &ssh).at_least("Q1", 2.0),
        row(small, &q1, "iperf3", &iperf),
        cpu(small, &q1).at_most("Q1", 0.75),
        beside_tls(small, &q1),
        row(large, &q2, "TLS over TCP", &over_tcp).at_least("Q2", 1.3),
        row(large, &q2, "ssh", &ssh),
        row(large, &q2, "iperf3", &iperf),
        cpu(large, &q2).at_most("Q2", 0.4),
        beside_tls(large, &q2),
    ])
}

/// The time and the processor time since a moment.
struct Meter {
    at: BootTime,
    ticks: u64,
}

impl Meter {
    fn start() -> Result<Self> {
        Ok(Self { ticks: ticks_of_all()?, at: SystemClock.boot() })
    }
}

impl Rates {
    fn learn(&mut self, since: &Meter) -> Result<()> {
        let seconds = (SystemClock.boot() - since.at).as_secs_f64();
        let mib = count(BYTES >> 20);
        self.mib_per_s.push(mib / seconds);
        let ticks = ticks_of_all()?.saturating_sub(since.ticks);
        self.cpu_s_per_gib.push(count_u64(ticks) / TICKS * 1024.0 / mib);
        Ok(())
    }
}

/// The processor time of everything in this namespace, of what has ended as well.
fn ticks_of_all() -> Result<u64> {
    let mut sum = 0;
    for entry in std::fs::read_dir("/proc").context("cannot read /proc")?.flatten() {
        // `self` and `thread-self` are there by their numbers too.
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        let Ok(text) = std::fs::read_to_string(entry.path().join("stat")) else { continue };
        let Some((_, rest)) = text.rsplit_once(')') else { continue };
        // Its own in user space and in the kernel, and the same of its children that have ended.
        let times = rest.split_ascii_whitespace().skip(11).take(4);
        sum += times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>();
    }
    Ok(sum)
}

/// Two endpoints with a connection.
struct Quic {
    _ends: [Endpoint; 2],
    from: Connection,
    to: Connection,
}

impl Quic {
    async fn connect(identities: &[Identity; 2], max_mtu: u16) -> Result<Self> {
        let config =
            EndpointConfig { max_mtu, ..EndpointConfig::data((Ipv4Addr::LOCALHOST, 0).into()) };
        let [near, far] = identities;
        let ends = [Endpoint::bind(&config, near)?, Endpoint::bind(&config, far)?];
        let dialling = ends[0].connect(far.store, ends[1].local_addr(), CONNECT);
        let (from, accepted) = tokio::join!(dialling, ends[1].accept());
        let Some(Accepted::Peer(to)) = accepted else { bail!("the other end accepts nobody") };
        let connected = Self { from: from?, to, _ends: ends };
        connected.carry(WARM).await?;
        Ok(connected)
    }

    /// Sends so many bytes and waits until the other end has read them all.
    async fn carry(&self, bytes: usize) -> Result<()> {
        let (from, to) = (self.from.clone(), self.to.clone());
        let mut tasks: JoinSet<Result<()>> = JoinSet::new();
        tasks.spawn(async move {
            let (mut send, mut recv) = from.open_bi().await?;
            // As replication gives its content: whole pieces, which are not copied.
            from.expect_bulk();
            let piece = Bytes::from(vec![7; PIECE]);
            for _ in 0..bytes / PIECE {
                let mut left = piece.clone();
                while !left.is_empty() {
                    poll_fn(|cx| send.poll_write_bytes(cx, &mut left)).await?;
                }
            }
            send.finish();
            recv.read_u8().await?;
            Ok(())
        });
        tasks.spawn(async move {
            let (mut send, mut recv) = to.accept_bi().await?;
            let (mut buffer, mut came) = (vec![0; PIECE], 0);
            loop {
                match recv.read(&mut buffer).await? {
                    0 => break,
                    read => came += read,
                }
            }
            ensure!(came == bytes, "{came} of {bytes} bytes came");
            send.write_u8(1).await?;
            send.finish();
            Ok(())
        });
        while let Some(ended) = tasks.join_next().await {
            ended.context("a stream's task died")??;
        }
        Ok(())
    }
}

/// TLS 1.3 over TCP, a thread at either end.
struct Tls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: ServerName<'static>,
}

impl Tls {
    fn new(identities: &[Identity; 2]) -> Result<Self> {
        let provider = Arc::new(CryptoProvider {
            cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
            ..flocker_base::tls::provider()
        });
        let [_, far] = identities;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(far.ca_der.clone()))?;
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let key = PrivatePkcs8KeyDer::from(far.key_der.to_vec());
        let server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![CertificateDer::from(far.cert_der.clone())], key.into())?;
        let name = ServerName::try_from(flocker_quic::server_name(far.store))?;
        Ok(Self { client: Arc::new(client), server: Arc::new(server), name })
    }

    fn carry(&self, bytes: usize) -> Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let at = listener.local_addr()?;
        std::thread::scope(|scope| {
            let taking = scope.spawn(move || -> Result<()> {
                let (tcp, _from) = listener.accept()?;
                let mut tls =
                    StreamOwned::new(ServerConnection::new(Arc::clone(&self.server))?, tcp);
                let (mut buffer, mut left) = (vec![0; PIECE], bytes);
                while left > 0 {
                    match tls.read(&mut buffer)? {
                        0 => bail!("{left} of {bytes} bytes did not come"),
                        read => left = left.saturating_sub(read),
                    }
                }
                tls.write_all(&[1])?;
                Ok(tls.flush()?)
            });
            let tcp = TcpStream::connect(at)?;
            let connection = ClientConnection::new(Arc::clone(&self.client), self.name.clone())?;
            let mut tls = StreamOwned::new(connection, tcp);
            let piece = vec![7; PIECE];
            for _ in 0..bytes / PIECE {
                tls.write_all(&piece)?;
            }
            tls.flush()?;
            tls.read_exact(&mut [0])?;
            taking.join().map_err(|_died| anyhow!("a thread died"))?
        })
    }
}

/// The rate of plain TCP, in MiB a second.
async fn iperf3() -> Result<f64> {
    let bytes = BYTES.to_string();
    let mut command = Command::new("iperf3");
    command.args(["--client", "127.0.0.1", "--json", "--bytes", &bytes]);
    let said = command.output().await.context("cannot run `iperf3`")?.stdout;
    let said: serde_json::Value = serde_json::from_slice(&said).context("iperf3 says no JSON")?;
    let rate = said.pointer("/end/sum_received/bits_per_second").and_then(|rate| rate.as_f64());
    Ok(rate.context("iperf3 names no rate")? / 8.0 / 1_048_576.0)
}
