//! The arguments of `flocker up`.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use flocker_base::Name;
use flocker_proxy::TrustedNet;
use flocker_replicate::BandwidthLimit;

use super::nodes;
use crate::agent::config::Advertise;
use crate::agent::config::storage::StorageChoice;
use crate::cli::{defaults, options, storage};

#[derive(Debug, Args)]
pub(in crate::cli) struct Up {
    /// A file with these options, one `NAME = VALUE` a line; flags take precedence [default for root
    /// without --state-dir: /etc/flocker/flocker.conf].
    #[arg(long, env = "FLOCKER_CONFIG", hide_env_values = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Join the cluster of this token, as `flocker token create` printed it. Other users of this
    /// machine can see it here; `--join-file` hides it.
    #[arg(
        long,
        env = "FLOCKER_JOIN",
        hide_env_values = true,
        value_name = "TOKEN@HOSTS",
        conflicts_with = "join_file"
    )]
    pub(in crate::cli) join: Option<String>,
    /// Read the same from a file; `-` is the standard input.
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) join_file: Option<PathBuf>,
    /// The token alone; `--join HOSTS` or `--seeds` then says where. Better given as FLOCKER_TOKEN.
    #[arg(
        long,
        env = "FLOCKER_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN",
        conflicts_with = "token_file"
    )]
    pub(in crate::cli) token: Option<String>,
    /// Read the token alone from a file; `-` is the standard input.
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) token_file: Option<PathBuf>,
    /// The node's name [default: the host name].
    #[arg(long, value_name = "NAME")]
    pub(in crate::cli) name: Option<Name>,
    /// The node's region [default: 'default'].
    #[arg(long, value_name = "NAME")]
    pub(in crate::cli) region: Option<Name>,
    /// The node's zone within its region: nodes of one zone may fail together.
    #[arg(long, value_name = "NAME")]
    pub(in crate::cli) zone: Option<Name>,
    /// Only vote: this node lets others fail over and forwards requests, but is given no volume and no
    /// service. A small machine will do. Without the flag at a later start it becomes a full node.
    #[arg(long)]
    pub(in crate::cli) witness: bool,
    /// How long this node's leases are, from `1s` to `10m`. Shorter: its services come back sooner
    /// elsewhere when it dies, and stop sooner when its network stalls.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = nodes::lease)]
    pub(in crate::cli) lease: Duration,
    /// How long a node may be away before copies of the volumes that this one leads are made again
    /// elsewhere, from `10s` to `30d`; a tenth of it before its votes are given to others.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = nodes::replacement)]
    pub(in crate::cli) replace_after: Duration,
    /// The socket of the Docker that containers run on. A node without one takes other services.
    #[arg(long, value_name = "SOCKET", default_value = defaults::DOCKER_SOCKET)]
    pub(in crate::cli) docker: PathBuf,
    /// Where that Docker looks for the volume plugin 'flocker', or 'none'.
    #[arg(long, value_name = "SOCKET|none", default_value = "/run/docker/plugins/flocker.sock")]
    pub(in crate::cli) docker_plugin: PathBuf,
    /// How fast snapshots may leave this node, such as `50MB/s`; `us=20MB/s` is for the nodes of
    /// region `us` together, and `@08:00-18:00` after it limits it to these hours (UTC). May be
    /// repeated; of several that hold the lowest counts.
    #[arg(long, value_name = "LIMIT")]
    pub(in crate::cli) bandwidth: Vec<BandwidthLimit>,
    /// A watchdog device, such as /dev/watchdog, that the guard feeds: if the guard itself hangs, or
    /// can't end a service in time, the machine resets.
    #[arg(long, value_name = "DEVICE")]
    pub(in crate::cli) watchdog: Option<PathBuf>,
    /// How long a node may have been away before what only it still knows is put in quarantine, for
    /// a person to decide: from `1d` to `3650d`.
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = nodes::absence)]
    pub(in crate::cli) quarantine_after: Duration,
    /// Where all state is kept [default: /var/lib/flocker, or ~/.local/state/flocker].
    #[arg(long, env = "FLOCKER_STATE_DIR", hide_env_values = true, value_name = "FOLDER")]
    pub(in crate::cli) state_dir: Option<PathBuf>,
    /// Where volumes are: `dir` (plain folders), `btrfs:FOLDER` (on a btrfs), `btrfs` (one that is made
    /// in a file), `device:PATH` (one that is made on a blank block device), `zfs:POOL/DATASET`, or
    /// `auto`: btrfs for root, else folders. A node keeps what it began with.
    #[arg(
        long,
        env = "FLOCKER_STORAGE",
        hide_env_values = true,
        value_name = "STORAGE",
        default_value = "auto"
    )]
    pub(in crate::cli) storage: StorageChoice,
    /// How large that file may grow, such as `200G`; it can be given again to make it larger
    /// [default: half of what is free].
    #[arg(long, value_name = "SIZE", value_parser = storage::size)]
    pub(in crate::cli) pool_size: Option<u64>,
    /// The address that the control and data ports are bound on.
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    pub(in crate::cli) bind: IpAddr,
    /// The control port, UDP.
    #[arg(long, value_name = "PORT", default_value_t = 4523)]
    pub(in crate::cli) control_port: u16,
    /// The data port, UDP.
    #[arg(long, value_name = "PORT", default_value_t = 4524)]
    pub(in crate::cli) data_port: u16,
    /// Where the proxy takes HTTP, or 'none' [default: [::]:80 for root, else 127.0.0.1:8080].
    #[arg(long, value_name = "IP:PORT|none", value_parser = http)]
    pub(in crate::cli) http: Option<Http>,
    /// The port on which the proxy takes TLS for 'https://' routes, at the address of --http; opened
    /// once there is such a route [default: 443 for root, else 8443].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(in crate::cli) https_port: Option<u16>,
    /// The ports where clients of 'ftp://' routes reach this node for files and lists.
    #[arg(long, value_name = "FIRST-LAST", default_value = "50000-50999", value_parser = options::ports)]
    pub(in crate::cli) ftp_ports: RangeInclusive<u16>,
    /// Where monitoring gets figures of this node, at `/metrics`, as Prometheus reads them. Whoever reaches
    /// it learns the names of services and volumes.
    #[arg(long, value_name = "IP:PORT")]
    pub(in crate::cli) metrics: Option<SocketAddr>,
    /// A network of proxies in front of this node, such as `10.0.0.0/8`, which say for whom they ask by
    /// the PROXY protocol: nothing else is taken from there. May be repeated.
    #[arg(long, value_name = "NETWORK")]
    pub(in crate::cli) proxy_protocol_from: Vec<TrustedNet>,
    /// A network of proxies whose word on their clients is passed on: `X-Forwarded-For` and the like. Those
    /// of others are written anew. May be repeated.
    #[arg(long, value_name = "NETWORK")]
    pub(in crate::cli) forwarded_from: Vec<TrustedNet>,
    /// Most connections that one address may have open to this node's services at once; 0: as many as there may be.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    pub(in crate::cli) client_connections: usize,
    /// Longest body of an HTTP request, such as 100M; a longer one is refused. Without it there is no limit.
    #[arg(long, value_name = "SIZE", value_parser = storage::size)]
    pub(in crate::cli) max_body: Option<u64>,
    /// How long a service may take to begin its answer to an HTTP request, from `1s` to `1d`.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = nodes::response)]
    pub(in crate::cli) response_timeout: Duration,
    /// The address that peers reach this node at, if it is behind address translation; with the
    /// outer ports where they differ from the bound ones.
    #[arg(long, value_name = "IP[:CONTROL[/DATA]]")]
    pub(in crate::cli) advertise: Option<Advertise>,
    /// A second address, at which nodes of other regions reach this one: they try it first, nodes
    /// of its own region after the other. Ports as for `--advertise`.
    #[arg(long, value_name = "IP[:CONTROL[/DATA]]")]
    pub(in crate::cli) public_address: Option<Advertise>,
    /// Addresses of other nodes, separated by commas: tried at each start, and while nodes are
    /// missing. A name may stand for several.
    #[arg(
        long,
        env = "FLOCKER_SEEDS",
        hide_env_values = true,
        value_name = "HOST[:PORT]",
        value_delimiter = ','
    )]
    pub(in crate::cli) seeds: Vec<String>,
    /// A file of addresses of other nodes, one a line; can be given several times.
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) seed_file: Vec<PathBuf>,
    /// The certificate of an authority outside the cluster that all nodes trust, as PEM. Then no
    /// node can issue certificates: see `flocker identity csr`.
    #[arg(long, value_name = "FILE", requires_all = ["cert", "key"])]
    pub(in crate::cli) ca_cert: Option<PathBuf>,
    /// This node's certificate from that authority, then those between the two. The files are read
    /// again when they change.
    #[arg(long, value_name = "FILE", requires_all = ["ca_cert", "key"])]
    pub(in crate::cli) cert: Option<PathBuf>,
    /// This node's private key, as PKCS #8.
    #[arg(long, value_name = "FILE", requires_all = ["ca_cert", "cert"])]
    pub(in crate::cli) key: Option<PathBuf>,
    /// A file with a key for secrets, the same on every node: where the authority is outside, the nodes have
    /// none in common without it.
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    pub(in crate::cli) secrets_key: Option<PathBuf>,
    /// What to log: a level, or a filter such as `info,flocker_gossip=debug`.
    #[arg(
        long,
        env = "FLOCKER_LOG",
        hide_env_values = true,
        value_name = "FILTER",
        default_value = "info"
    )]
    pub(in crate::cli) log: String,
    /// How to log.
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(in crate::cli) log_format: LogFormat,
    /// End when the process that started this one ends.
    #[arg(long, hide = true)]
    pub(in crate::cli) exit_with_parent: bool,
}

/// Where HTTP is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Http {
    Nowhere,
    At(SocketAddr),
}

fn http(text: &str) -> Result<Http, String> {
    if text == "none" {
        return Ok(Http::Nowhere);
    }
    text.parse().map(Http::At).map_err(|_unparsed| {
        "give an IP address with its port, such as 127.0.0.1:8080 or [::]:80, or 'none'".to_owned()
    })
}

/// How the agent logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(in crate::cli) enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// A JSON object a line.
    Json,
}
