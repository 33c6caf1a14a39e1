//! Reads this machine's CPU, memory and disk use, and the kernel's pressure stall information.

use std::collections::BTreeMap;

use flocker_base::BootTime;
use flocker_base::clock::millis;
use flocker_placement::pressure::{Sample, Utilization};
use rustix::thread::{CpuSet, sched_getaffinity};

use super::capacity::{read, read_memory};

/// Remembers the previous counters.
#[derive(Debug, Default)]
pub struct UsageReader {
    before: Option<(BootTime, Ticks, Disks)>,
    /// The bytes that the busiest disk read and wrote between the last two samples.
    pub disk_bytes: u64,
}

/// For each disk, the milliseconds for which it was busy since boot, and the bytes that it read and wrote.
type Disks = BTreeMap<String, (u64, u64)>;

/// CPU time since boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ticks {
    cpus: u64,
    busy: u64,
    total: u64,
}

impl UsageReader {
    /// The use since the previous call. `None` on the first call, and without `/proc`.
    pub fn sample(&mut self, at: BootTime) -> Option<Sample> {
        let allowed = sched_getaffinity(None).ok();
        let is_allowed = |cpu| allowed.is_none_or(|it| cpu < CpuSet::MAX_CPU && it.is_set(cpu));
        let now = ticks(&read("/proc/stat")?, is_allowed)?;
        let disks = disks(&read("/proc/diskstats").unwrap_or_default());
        let (then, before, disks_before) = self.before.replace((at, now, disks.clone()))?;
        let changes = disks.iter().filter_map(|(name, now)| {
            let before = disks_before.get(name)?;
            Some((now.0.saturating_sub(before.0), now.1.saturating_sub(before.1)))
        });
        let (busy_ms, bytes) = changes.max().unwrap_or_default();
        let io_milli =
            busy_ms.saturating_mul(1000).checked_div(millis(at.saturating_since(then)))?;
        self.disk_bytes = bytes;
        let (total, available) = read_memory()?;
        let busy = now.busy.saturating_sub(before.busy).saturating_mul(now.cpus * 1000);
        let cpu_milli = busy.checked_div(now.total.saturating_sub(before.total))?;
        Some(Sample {
            at,
            capacity: Utilization { cpu_milli: now.cpus * 1000, memory: total, io_milli: 1000 },
            used: Utilization {
                cpu_milli,
                memory: total.saturating_sub(available),
                io_milli: io_milli.min(1000),
            },
            cpu_stall: read("/proc/pressure/cpu").and_then(|it| stall(&it, "some")),
            memory_stall: read("/proc/pressure/memory").and_then(|it| stall(&it, "full")),
            io_stall: read("/proc/pressure/io").and_then(|it| stall(&it, "full")),
            ..Sample::default()
        })
    }
}

/// Counts only the CPUs that this process may run on.
fn ticks(stat: &str, is_allowed: impl Fn(usize) -> bool) -> Option<Ticks> {
    let mut sum = Ticks { cpus: 0, busy: 0, total: 0 };
    for (cpu, fields) in stat.lines().filter_map(|it| it.strip_prefix("cpu")?.split_once(' ')) {
        if cpu.parse().is_ok_and(&is_allowed) {
            // User, nice, system, idle, iowait, irq, softirq, steal. The guests' time is part of the first two.
            let fields = fields.split_whitespace().take(8).map(|it| it.parse().ok());
            let fields: Vec<u64> = fields.collect::<Option<_>>()?;
            let (total, idle) = (fields.iter().sum::<u64>(), fields.get(3..5)?.iter().sum::<u64>());
            sum = Ticks {
                cpus: sum.cpus + 1,
                busy: sum.busy + total - idle,
                total: sum.total + total,
            };
        }
    }
    Some(sum)
}

/// Leaves out the devices that are backed by a file or by memory.
fn disks(stats: &str) -> Disks {
    let disk = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (name, number) = (*fields.get(2)?, |at: usize| fields.get(at)?.parse::<u64>().ok());
        let is_virtual = ["loop", "ram", "zram"].iter().any(|it| name.starts_with(it));
        let bytes = number(5)?.saturating_add(number(9)?).saturating_mul(512);
        (!is_virtual).then_some((name.to_owned(), (number(12)?, bytes)))
    };
    stats.lines().filter_map(disk).collect()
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
        let stat =
            "cpu  11 1 5 89 4 0 0 2 7 0\ncpu0 10 1 5 80 4 0 0 2 7 0\ncpu1 1 0 0 9 0\nintr 9\n";
        assert_eq!(ticks(stat, |_| true), Some(Ticks { cpus: 2, busy: 19, total: 112 }));
        assert_eq!(ticks(stat, |cpu| cpu == 1), Some(Ticks { cpus: 1, busy: 1, total: 10 }));
        let pressure =
            "some avg10=9.00 avg60=31.70 avg300=1.00 total=5\nfull avg10=0.00 avg60=2.10\n";
        assert_eq!((stall(pressure, "some"), stall(pressure, "full")), (Some(31), Some(2)));
        assert_eq!((ticks("cpu0 1 2", |_| true), stall("some avg60=x", "some")), (None, None));
    }

    #[test]
    fn real_disks_are_read() {
        let stats =
            "7 0 loop0 1 0 8 1 1 0 8 1 0 9 9\n254 0 vda 1 0 2 1 1 0 6 1 0 70 9 0 0\n8 0 sda 1\n";
        assert_eq!(disks(stats), [("vda".to_owned(), (70, 4096))].into());
    }
}
