//! The simulation that a test cluster runs in.

use std::net::Ipv4Addr;

use flocker_base::durable;
use flocker_simulator::Host;
use tempfile::TempDir;

const SEED_VARIABLE: &str = "FLOCKER_TEST_SEED";
const BOOT_ID: &[u8] = b"00000001-0000-4000-8000-000000000000\n";

/// Prints its seed and its trace when it is dropped. Two runs with the same trace had the same order of events.
pub(super) struct Run {
    seed: u64,
    _host_root: TempDir,
}

impl Run {
    pub(super) fn enter() -> Self {
        let seed = std::env::var(SEED_VARIABLE).map_or(1, |text| text.parse().expect("a number"));
        flocker_simulator::enter_in_runtime(seed);
        // This `/proc` has only a boot id, so the agents know nothing of the real machine's load.
        let root = tempfile::tempdir().expect("a directory");
        let random = root.path().join("proc/sys/kernel/random");
        std::fs::create_dir_all(&random).expect("creates");
        durable::write_plain(&random.join("boot_id"), BOOT_ID, 0o600).expect("writes");
        Host::new(Ipv4Addr::LOCALHOST, root.path().to_owned()).enter();
        Self { seed, _host_root: root }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        println!("{SEED_VARIABLE}={}: trace {:016x}", self.seed, flocker_simulator::trace());
    }
}
