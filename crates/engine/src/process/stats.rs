//! What a service takes of its machine: the kernel says it of each process, Docker of a container.

use std::fs;
use std::io::{self, Read as _};
use std::time::Duration;

use super::Inner;
use crate::exec::Process;
use crate::group::Stat;
use crate::watch::Running;
use crate::{Stats, docker};

/// The most that is shown of a command line.
const MAX_COMMAND_BYTES: u64 = 500;

pub(super) async fn of(inner: &Inner, running: &Running) -> io::Result<Stats> {
    let mut network = None;
    if let (Some(_), Some(docker)) = (&running.record.launch.container, &inner.config.docker) {
        let place = inner.container_place(running);
        match docker::stats::of(&docker.socket, &place).await {
            // It looks for the container where it has put it, and not all control groups are there.
            Ok(said) if said.memory == 0 => network = said.network,
            Ok(said) => return Ok(said),
            Err(why) => {
                let service = &running.record.launch.name;
                tracing::debug!(%service, "cannot get statistics from Docker: {why}");
            }
        }
    }
    let all = each_process(inner, running, of_process).await?.into_iter();
    let (cpu, memory) = all.fold((Duration::ZERO, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    Ok(Stats { cpu, memory, network })
}

/// A process's count includes the children that it has waited for.
pub(super) async fn disk_bytes(inner: &Inner, running: &Running) -> io::Result<u64> {
    let read = |pid| Some(transferred(&read_io(pid)?));
    Ok(each_process(inner, running, read).await?.into_iter().fold(0, u64::saturating_add))
}

pub(super) async fn processes(inner: &Inner, running: &Running) -> io::Result<Vec<Process>> {
    each_process(inner, running, describe).await
}

fn describe(pid: u32) -> Option<Process> {
    let (stat, mut process, mut line) = (Stat::read(pid)?, Process::default(), Vec::new());
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    process.uid = status.split_once("\nUid:")?.1.split_whitespace().nth(1)?.parse().ok()?;
    let command = fs::File::open(format!("/proc/{pid}/cmdline")).ok()?;
    command.take(MAX_COMMAND_BYTES).read_to_end(&mut line).ok()?;
    process.command = String::from_utf8_lossy(&line).trim_end_matches('\0').replace('\0', " ");
    process.cpu_ms = stat.cpu_ticks * 1000 / rustix::param::clock_ticks_per_second().max(1);
    (process.pid, process.parent) = (pid, stat.parent);
    Some(process)
}

/// Reads each process of the service: of a container, those inside it.
pub(super) async fn each_process<T: Send + 'static>(
    inner: &Inner,
    running: &Running,
    read: fn(u32) -> Option<T>,
) -> io::Result<Vec<T>> {
    let enclosed = inner.container_box(&running.record).or_else(|| inner.cgroup(running));
    let group = running.record.group();
    // The kernel goes through all of a process's memory.
    let looked = tokio::task::spawn_blocking(move || {
        let pids = match enclosed {
            Some(cgroup) => cgroup.pids()?,
            None => group.members()?.iter().map(|member| member.pid).collect(),
        };
        Ok(pids.into_iter().filter_map(read).collect())
    });
    looked.await.map_err(io::Error::other).flatten()
}

pub(super) fn read_io(pid: u32) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/io")).ok()
}

fn transferred(io: &str) -> u64 {
    counter(io, "read_bytes").saturating_add(counter(io, "write_bytes"))
}

/// One line's value in the text of `/proc/PID/io`.
pub(super) fn counter(io: &str, name: &str) -> u64 {
    io.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok())
        .unwrap_or(0)
}

/// Its processor time and its memory; `None` if it has ended.
fn of_process(pid: u32) -> Option<(Duration, u64)> {
    let ticks = Stat::read(pid)?.cpu_ticks;
    let nanos =
        ticks.saturating_mul(1_000_000_000) / rustix::param::clock_ticks_per_second().max(1);
    let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    Some((Duration::from_nanos(nanos), proportional(&rollup).unwrap_or_default()))
}

/// The proportional set size, in bytes: pages that several processes have count once in all.
fn proportional(rollup: &str) -> Option<u64> {
    let line = rollup.lines().find_map(|line| line.strip_prefix("Pss:"))?;
    line.split_ascii_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_one_that_is_gone_has_nothing() {
        let (_cpu, memory) = of_process(std::process::id()).expect("it runs");
        assert!(memory > 100_000, "{memory}");
        assert_eq!(of_process(0), None);
        let rollup = "0-1 ---p 0 00:00 0 [rollup]\nRss:  9 kB\nPss:  4 kB\n";
        assert_eq!(proportional(rollup), Some(4096));
        assert_eq!(proportional("Pss: 99999999999999999999 kB"), None);
    }

    #[test]
    fn only_bytes_that_reach_a_disk_count() {
        let io = "rchar: 9\nread_bytes: 10\nwrite_bytes: 20\ncancelled_write_bytes: 5\n";
        assert_eq!(transferred(io), 30);
    }
}
