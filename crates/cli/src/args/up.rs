//! The arguments of `flocker up`.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use flocker_base::Name;
use flocker_protocol::config::Advertise;
use flocker_protocol::config::storage::StorageChoice;
use flocker_proxy::TrustedNet;
use flocker_replicate::BandwidthLimit;

use super::nodes;
use crate::{defaults, options, storage};

#[derive(Debug, Args)]
pub(crate) struct Up {
    /// A file with these options, one `NAME = VALUE` per line; flags take precedence [default for
    /// root without --state-dir: /etc/flocker/flocker.conf].
    #[arg(long, env = "FLOCKER_CONFIG", hide_env_values = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Join a cluster with the string printed by `flocker token create`. Other users of this
    /// machine can see it; use `--join-file` to hide it.
    #[arg(
        long,
        env = "FLOCKER_JOIN",
        hide_env_values = true,
        value_name = "TOKEN@HOSTS",
        conflicts_with = "join_file"
    )]
    pub(crate) join: Option<String>,
    /// Read the join string from a file; `-` is standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) join_file: Option<PathBuf>,
    /// The join token without hosts; specify those with `--join HOSTS` or `--seeds`. Prefer setting
    /// FLOCKER_TOKEN.
    #[arg(
        long,
        env = "FLOCKER_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN",
        conflicts_with = "token_file"
    )]
    pub(crate) token: Option<String>,
    /// Read the token from a file; `-` is standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The node's name [default: the host name].
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<Name>,
    /// The node's region [default: 'default'].
    #[arg(long, value_name = "NAME")]
    pub(crate) region: Option<Name>,
    /// The node's zone within its region. Nodes in the same zone may fail together.
    #[arg(long, value_name = "NAME")]
    pub(crate) zone: Option<Name>,
    /// Run as a witness, which votes in failovers and forwards requests but gets no volumes or
    /// services. It has the cluster's keys and secrets. A small machine is enough. Restart without this flag to become a full node.
    #[arg(long)]
    pub(crate) witness: bool,
    /// This node's lease duration, from `1s` to `10m`. With a shorter lease, its services fail over
    /// sooner when it dies, but also stop sooner when its network stalls.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = nodes::lease)]
    pub(crate) lease: Duration,
    /// How long a node may be offline before its replicas of this master's volumes are recreated
    /// elsewhere, from `10s` to `30d`. Its votes are reassigned after a tenth of this time.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = nodes::replacement)]
    pub(crate) replace_after: Duration,
    /// The Docker daemon's socket. A node without Docker runs only non-container services.
    #[arg(long, value_name = "SOCKET", default_value = defaults::DOCKER_SOCKET)]
    pub(crate) docker: PathBuf,
    /// The socket of the 'flocker' Docker volume plugin, or 'none'.
    #[arg(long, value_name = "SOCKET|none", default_value = "/run/docker/plugins/flocker.sock")]
    pub(crate) docker_plugin: PathBuf,
    /// Limit outgoing replication bandwidth, such as `50MB/s`. `us=20MB/s` limits the total to
    /// region `us`, and the suffix `@08:00-18:00` applies a limit only in those hours (UTC). May be
    /// repeated; the lowest applicable limit is used.
    #[arg(long, value_name = "LIMIT")]
    pub(crate) bandwidth: Vec<BandwidthLimit>,
    /// A watchdog device for the guard, such as /dev/watchdog. The machine resets if the guard
    /// hangs or cannot stop a service in time.
    #[arg(long, value_name = "DEVICE")]
    pub(crate) watchdog: Option<PathBuf>,
    /// How long a node may be offline before records that only it has are quarantined for review,
    /// from `1d` to `3650d`.
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = nodes::absence)]
    pub(crate) quarantine_after: Duration,
    /// The state directory [default: /var/lib/flocker, or ~/.local/state/flocker].
    #[arg(long, env = "FLOCKER_STATE_DIR", hide_env_values = true, value_name = "DIR")]
    pub(crate) state_dir: Option<PathBuf>,
    /// The storage backend: `dir` (plain directories), `btrfs:DIR` (an existing btrfs), `btrfs`
    /// (created in a pool file), `device:PATH` (btrfs created on a blank block device),
    /// `zfs:POOL/DATASET`, or `auto` (btrfs for root, otherwise directories). A node keeps its
    /// initial backend.
    #[arg(
        long,
        env = "FLOCKER_STORAGE",
        hide_env_values = true,
        value_name = "STORAGE",
        default_value = "auto"
    )]
    pub(crate) storage: StorageChoice,
    /// Maximum size of the btrfs pool file, such as `200G`; can be increased later [default: half
    /// of the free space].
    #[arg(long, value_name = "SIZE", value_parser = storage::size)]
    pub(crate) pool_size: Option<u64>,
    /// The bind address of the control and data ports.
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    pub(crate) bind: IpAddr,
    /// The control port, UDP.
    #[arg(long, value_name = "PORT", default_value_t = 4523)]
    pub(crate) control_port: u16,
    /// The data port, UDP.
    #[arg(long, value_name = "PORT", default_value_t = 4524)]
    pub(crate) data_port: u16,
    /// The proxy's HTTP listen address, or 'none' [default: [::]:80 for root, else 127.0.0.1:8080].
    #[arg(long, value_name = "IP:PORT|none", value_parser = http)]
    pub(crate) http: Option<Http>,
    /// The proxy's TLS port for 'https://' routes, on the address of --http; opened once such a
    /// route exists [default: 443 for root, else 8443].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) https_port: Option<u16>,
    /// The port range for data connections of 'ftp://' routes.
    #[arg(long, value_name = "FIRST-LAST", default_value = "50000-50999", value_parser = options::ports)]
    pub(crate) ftp_ports: RangeInclusive<u16>,
    /// Serve Prometheus metrics on this address, at `/metrics`. Anyone who can connect sees the
    /// names of services and volumes.
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics: Option<SocketAddr>,
    /// Also serve the API over TLS at this address, to holders of a token from `flocker api-token`.
    #[arg(long, value_name = "IP:PORT", requires = "api_cert")]
    pub(crate) api_listen: Option<SocketAddr>,
    /// A PEM file with that listener's certificate, chain and key. It is read again when it changes.
    #[arg(long, value_name = "FILE", requires = "api_listen")]
    pub(crate) api_cert: Option<PathBuf>,
    /// A network of upstream proxies that use the PROXY protocol, such as `10.0.0.0/8`. Connections
    /// from it must send the header. May be repeated.
    #[arg(long, value_name = "NETWORK")]
    pub(crate) proxy_protocol_from: Vec<TrustedNet>,
    /// A network of proxies whose `X-Forwarded-For` and related headers are trusted. These headers
    /// are overwritten for other clients. May be repeated.
    #[arg(long, value_name = "NETWORK")]
    pub(crate) forwarded_from: Vec<TrustedNet>,
    /// Maximum concurrent connections from one address to this node's services; 0 means no
    /// per-address limit.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    pub(crate) client_connections: usize,
    /// Maximum size of an HTTP request body, such as 100M; larger requests are refused. Unlimited
    /// by default.
    #[arg(long, value_name = "SIZE", value_parser = storage::size)]
    pub(crate) max_body: Option<u64>,
    /// How long a service may take to start responding to an HTTP request, from `1s` to `1d`.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = nodes::response)]
    pub(crate) response_timeout: Duration,
    /// The address that peers use to reach this node behind NAT. Include the external ports if they
    /// differ from the bound ports.
    #[arg(long, value_name = "IP[:CONTROL[/DATA]]")]
    pub(crate) advertise: Option<Advertise>,
    /// A second address, for nodes in other regions. They try it first; nodes in the same region
    /// try it second. Ports are as for `--advertise`.
    #[arg(long, value_name = "IP[:CONTROL[/DATA]]")]
    pub(crate) public_address: Option<Advertise>,
    /// Comma-separated addresses of other nodes, tried at each start and while nodes are missing. A
    /// name may resolve to several addresses.
    #[arg(
        long,
        env = "FLOCKER_SEEDS",
        hide_env_values = true,
        value_name = "HOST[:PORT]",
        value_delimiter = ','
    )]
    pub(crate) seeds: Vec<String>,
    /// A file with addresses of other nodes, one per line. May be repeated.
    #[arg(long, value_name = "FILE")]
    pub(crate) seed_file: Vec<PathBuf>,
    /// The PEM certificate of an external certificate authority that all nodes trust. Nodes then
    /// cannot issue certificates: see `flocker identity csr`.
    #[arg(long, value_name = "FILE", requires_all = ["cert", "key"])]
    pub(crate) ca_cert: Option<PathBuf>,
    /// This node's certificate from that authority, followed by any intermediates. The files are
    /// reloaded when they change.
    #[arg(long, value_name = "FILE", requires_all = ["ca_cert", "key"])]
    pub(crate) cert: Option<PathBuf>,
    /// This node's private key, as PKCS #8.
    #[arg(long, value_name = "FILE", requires_all = ["ca_cert", "cert"])]
    pub(crate) key: Option<PathBuf>,
    /// A file with the encryption key for secrets, identical on every node. With an external
    /// certificate authority, nodes have no shared key without it.
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    pub(crate) secrets_key: Option<PathBuf>,
    /// The log level, or a filter such as `info,flocker_gossip=debug`.
    #[arg(
        long,
        env = "FLOCKER_LOG",
        hide_env_values = true,
        value_name = "FILTER",
        default_value = "info"
    )]
    pub(crate) log: String,
    /// The log format.
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) log_format: LogFormat,
    /// Exit when the parent process exits.
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
}

/// Where HTTP is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Http {
    Nowhere,
    At(SocketAddr),
}

fn http(text: &str) -> Result<Http, String> {
    if text == "none" {
        return Ok(Http::Nowhere);
    }
    text.parse().map(Http::At).map_err(|_unparsed| {
        "expected an IP address and port, such as 127.0.0.1:8080 or [::]:80, or 'none'".to_owned()
    })
}

/// How the agent logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}
