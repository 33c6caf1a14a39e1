//! All machines, and the command line on each.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_simulator::{Process, now};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::checks::{kept_history, pair};
use crate::machine::Machine;
use crate::machine::containers::Container;

pub(crate) const TICK: Duration = Duration::from_millis(50);
const TICKS_PER_REPLICATION: u64 = 6;
const TICKS_PER_CENSUS: u64 = 40;

static MACHINES: Mutex<Vec<&'static Machine>> = Mutex::new(Vec::new());

pub(crate) fn machines() -> Vec<&'static Machine> {
    locked(&MACHINES).clone()
}

/// The node that is never removed. Only its operator declares others gone, as two sides that remove each other
/// stay two clusters.
pub(crate) fn first() -> &'static Machine {
    locked(&MACHINES)[0]
}

pub(crate) fn add(join: Option<String>) -> &'static Machine {
    let machine = Machine::create(machines().len().try_into().expect("there are few"), join);
    locked(&MACHINES).push(machine);
    machine
}

/// Drives the machines.
pub(crate) async fn run() {
    for tick in 0..u64::MAX {
        machines().into_iter().for_each(Machine::tick);
        crate::checks::dns::tick();
        if tick.is_multiple_of(TICKS_PER_REPLICATION) {
            pair::replicate();
        }
        if tick.is_multiple_of(TICKS_PER_CENSUS) {
            kept_history::take_census();
        }
        sleep(TICK).await;
    }
}

/// What really runs.
pub(crate) fn containers() -> Vec<Container> {
    let of = |machine: &Machine| machine.containers().running.values().cloned().collect::<Vec<_>>();
    machines().into_iter().flat_map(of).filter(|container| !container.is_docker_stopped).collect()
}

/// Repeats `probe` at growing intervals until it succeeds, or returns its last error.
pub(crate) async fn within<T>(
    limit: Duration,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let began = now();
    loop {
        match probe().await {
            Err(_) if now() < began + limit => sleep((now() - began) / 4 + TICK * 5).await,
            outcome => return outcome,
        }
    }
}

/// A run of `flocker`. Dropping it kills the process.
pub(crate) struct Client {
    process: Process,
    exit: oneshot::Receiver<ExitCode>,
}

pub(crate) struct Finished {
    pub(crate) code: u8,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Client {
    pub(crate) fn start(machine: &'static Machine, line: &str) -> Self {
        let mut arguments: Vec<OsString> =
            vec!["flocker".into(), "--socket".into(), machine.socket().into()];
        arguments.extend(line.split_whitespace().map(OsString::from));
        let (sender, exit) = oneshot::channel();
        let process = machine.host.spawn("client", || {
            sender.send(flocker::cli::main_with(arguments)).ok();
        });
        Self { process, exit }
    }

    pub(crate) async fn finish(mut self) -> Finished {
        let exit = (&mut self.exit).await.expect("it does not panic");
        let [stdout, stderr] = self.process.output();
        let code = (0..=u8::MAX).find(|code| ExitCode::from(*code) == exit).expect("it is a byte");
        Finished { code, stdout, stderr }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.process.kill();
    }
}

/// The JSON of a command that only reads; null if it fails.
pub(crate) async fn query(machine: &'static Machine, line: &str) -> Value {
    let finished = Client::start(machine, &format!("--json {line}")).finish().await;
    serde_json::from_str(&finished.stdout).unwrap_or_default()
}
