//! Puts floating addresses on this machine's interfaces, each through a guard process of its own.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use flocker_base::BootTime;
use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_network::floating::{self, Presence, connections, guard};
use flocker_tasks::spawn_blocking;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

const GUARD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long open connections may take to finish. Clients repeat a SYN after 1 s, and by 3 s again.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_millis(2500);
const DRAIN_POLL: Duration = Duration::from_millis(100);

/// A machine's network interfaces, as floating addresses use them.
#[async_trait]
pub trait Interfaces: Send + Sync {
    /// The interface on which the address would work: the named one, or that of its subnet. An address that
    /// is routed to the machine needs neither. It may block.
    ///
    /// # Errors
    /// Why there is none. The kind is `AddrInUse` if the machine has the address as its own.
    fn choose(&self, address: IpAddr, name: Option<&str>, is_routed: bool) -> io::Result<String>;

    /// Has the address until the deadline at the latest, whatever becomes of the agent.
    ///
    /// # Errors
    /// If it cannot be added.
    async fn hold(&self, address: IpAddr, interface: &str, deadline: BootTime) -> io::Result<()>;

    /// Defers new connections until [`Self::remove`], and waits briefly for the open ones.
    async fn drain(&self, _address: IpAddr) {}

    /// Does the same only if no connection is left after `patience`, and returns whether that is so.
    async fn drain_without_loss(&self, _address: IpAddr, _patience: Duration) -> bool {
        true
    }

    /// Removes the address now.
    ///
    /// # Errors
    /// If it may still be there.
    async fn remove(&self, address: IpAddr) -> io::Result<()>;
}

/// The real interfaces.
pub struct Kernel {
    http: Option<SocketAddr>,
    guards: Mutex<BTreeMap<IpAddr, Arc<tokio::sync::Mutex<Option<Child>>>>>,
    draining: Arc<Mutex<Vec<IpAddr>>>,
    /// Held while the listeners' filters are brought in line with `draining`.
    filtering: Arc<Mutex<()>>,
}

impl Kernel {
    pub fn new(http: Option<SocketAddr>) -> Self {
        Self { http, guards: Mutex::default(), draining: Arc::default(), filtering: Arc::default() }
    }

    fn guard(&self, address: IpAddr) -> Arc<tokio::sync::Mutex<Option<Child>>> {
        Arc::clone(locked(&self.guards).entry(address).or_default())
    }

    /// Defers new connections, and returns whether the open ones have ended in time.
    async fn defer_and_wait(&self, address: IpAddr, limit: Duration) -> bool {
        locked(&self.draining).push(address);
        self.update_filters().await;
        let closed = async {
            sleep(DRAIN_POLL).await;
            while is_in_use(address).await {
                sleep(DRAIN_POLL).await;
            }
        };
        timeout(limit, closed).await.is_ok()
    }

    async fn update_filters(&self) {
        let (draining, filtering) = (Arc::clone(&self.draining), Arc::clone(&self.filtering));
        let update = spawn_blocking(move || {
            let _alone = locked(&filtering);
            let addresses = locked(&draining).clone();
            connections::defer_new(&addresses)
        });
        if let Ok(Err(error)) = update.await {
            tracing::warn!(%error, "cannot filter new connections to a floating address");
        }
    }
}

#[async_trait]
impl Interfaces for Kernel {
    fn choose(&self, address: IpAddr, name: Option<&str>, is_routed: bool) -> io::Result<String> {
        if floating::presence(address)? == Presence::Configured {
            let why = "it has this address in its own network configuration";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, why));
        }
        let covers = |ip: IpAddr| ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4());
        if !self.http.is_some_and(|http| covers(http.ip())) {
            return Err(io::Error::other("its --http does not listen on all addresses"));
        }
        match (floating::interface_for(address, name)?, name) {
            (Some(found), _) => Ok(found),
            (None, Some(name)) => Err(io::Error::other(format!("{name} is missing or down"))),
            (None, None) if is_routed => Ok("lo".to_owned()),
            (None, None) => Err(io::Error::other("it has no working interface in that subnet")),
        }
    }

    async fn hold(&self, address: IpAddr, interface: &str, deadline: BootTime) -> io::Result<()> {
        let mut slot = self.guard(address).lock_owned().await;
        if let Some(child) = &mut *slot {
            if extend(child, deadline).await.is_ok() {
                return Ok(());
            }
            child.kill().await?;
        }
        // This is the running binary even after an upgrade has replaced the file.
        let mut command = std::process::Command::new("/proc/self/exe");
        command.arg0("flocker").args([guard::SUBCOMMAND, &address.to_string(), interface]);
        command.env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        extend(slot.insert(Command::from(command).spawn()?), deadline).await
    }

    async fn drain(&self, address: IpAddr) {
        let _in_time = self.defer_and_wait(address, DRAIN_TIMEOUT).await;
    }

    async fn drain_without_loss(&self, address: IpAddr, patience: Duration) -> bool {
        // New connections are delayed only if there is a chance.
        if patience.is_zero() && is_in_use(address).await {
            return false;
        }
        let is_drained = self.defer_and_wait(address, patience.max(DRAIN_POLL * 3)).await;
        if !is_drained {
            // A drain may have begun meanwhile, and keeps its own entry.
            locked(&self.draining).extract_if(.., |other| *other == address).next();
            self.update_filters().await;
        }
        is_drained
    }

    async fn remove(&self, address: IpAddr) -> io::Result<()> {
        let child = self.guard(address).lock_owned().await.take();
        if let Some(mut child) = child {
            child.kill().await?;
        }
        spawn_blocking(move || floating::remove(address)).await??;
        if locked(&self.draining).extract_if(.., |other| *other == address).count() > 0 {
            self.update_filters().await;
        }
        Ok(())
    }
}

async fn is_in_use(address: IpAddr) -> bool {
    spawn_blocking(move || connections::any_open(address)).await.unwrap_or(true)
}

/// Gives a guard its next deadline. The error is what the guard has said before it ended.
async fn extend(child: &mut Child, deadline: BootTime) -> io::Result<()> {
    let Child { stdin: Some(input), stdout: Some(output), stderr: Some(errors), .. } = child else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };
    let exchange = async {
        let sent = input.write_u64(millis(deadline.since_boot())).await;
        if sent.is_ok() && output.read_u8().await.is_ok() {
            return Ok(());
        }
        let mut text = String::new();
        errors.read_to_string(&mut text).await?;
        let line = text.lines().next().unwrap_or("its guard has ended");
        Err(io::Error::other(line.trim_start_matches("error: ")))
    };
    timeout(GUARD_TIMEOUT, exchange).await?
}
