//! Reads this machine's CPU and memory use, and the kernel's pressure stall information.

use flocker_base::BootTime;
use flocker_gossip::model::Resources;

use super::capacity::{memory, read};
use crate::agent::placement::pressure::Sample;

/// Remembers the previous CPU counters.
#[derive(Debug, Default)]
pub(crate) struct UsageReader {
    before: Option<Ticks>,
}

/// CPU time since boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ticks {
    cpus: u64,
    busy: u64,
    total: u64,
}

impl UsageReader {
    /// The use since the previous call. `None` on the first call, and without `/proc`.
    pub(crate) fn sample(&mut self, at: BootTime) -> Option<Sample> {
        let now = ticks(&read("/proc/stat")?)?;
        let before = self.before.replace(now)?;
        let (total, available) = memory(&read("/proc/meminfo")?)?;
        let busy = now.busy.saturating_sub(before.busy).saturating_mul(now.cpus * 1000);
        let cpu_milli = busy.checked_div(now.total.saturating_sub(before.total))?;
        Some(Sample {
            at,
            capacity: Resources { cpu_milli: now.cpus * 1000, memory: total },
            used: Resources { cpu_milli, memory: total.saturating_sub(available) },
            cpu_stall: read("/proc/pressure/cpu").and_then(|it| stall(&it, "some")),
            memory_stall: read("/proc/pressure/memory").and_then(|it| stall(&it, "full")),
            ..Sample::default()
        })
    }
}

fn ticks(stat: &str) -> Option<Ticks> {
    // User, nice, system, idle, iowait, irq, softirq, steal. The guests' time is part of the first two.
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
    let fields: Vec<u64> = fields.map(|it| it.parse().ok()).collect::<Option<_>>()?;
    let (total, idle) = (fields.iter().sum::<u64>(), fields.get(3..5)?.iter().sum::<u64>());
    let cpus = stat.lines().skip(1).filter(|it| it.starts_with("cpu")).count();
    Some(Ticks { cpus: u64::try_from(cpus).ok()?, busy: total - idle, total })
}

/// The average of the last minute, in whole per cent.
fn stall(pressure: &str, kind: &str) -> Option<u64> {
    let line = pressure.lines().find(|it| it.starts_with(kind))?;
    let average = line.split_whitespace().find_map(|it| it.strip_prefix("avg60="))?;
    average.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_and_stalls_are_read() {
        let stat = "cpu  10 1 5 80 4 0 0 2 7 0\ncpu0 1\ncpu1 1\nintr 9\n";
        assert_eq!(ticks(stat), Some(Ticks { cpus: 2, busy: 18, total: 102 }));
        let pressure =
            "some avg10=9.00 avg60=31.70 avg300=1.00 total=5\nfull avg10=0.00 avg60=2.10\n";
        assert_eq!((stall(pressure, "some"), stall(pressure, "full")), (Some(31), Some(2)));
        assert_eq!((ticks("cpu  1 2"), stall("some avg60=x", "some")), (None, None));
    }
}
