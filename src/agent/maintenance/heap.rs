//! Returns freed memory to the system. By default, each of glibc's arenas keeps most of its peak size, so an agent
//! would grow whenever another thread does the work of a backup or a large transfer.
#![expect(unsafe_code, reason = "std has no interface to the allocator's settings")]

use std::time::Duration;

use anyhow::Result;
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

const TRIM_INTERVAL: Duration = Duration::from_secs(30);
/// Larger blocks are unmapped when they are freed. The buffers of streams are smaller, and are reused.
const MMAP_THRESHOLD: i32 = (4 << 20) + 4096;

pub(crate) async fn run(stop: CancellationToken) -> Result<()> {
    while stop.run_until_cancelled(tokio::time::sleep(TRIM_INTERVAL)).await.is_some() {
        spawn_blocking(trim).await?;
    }
    Ok(())
}

/// Call this before the runtime starts its threads.
pub(crate) fn configure() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    for (option, value) in [
        // Otherwise glibc raises both with the largest block that was ever freed.
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD),
        (libc::M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD),
        // A trim leaves up to that threshold at the top of each arena but the first, and the
        // default is eight arenas for each core.
        (libc::M_ARENA_MAX, i32::try_from(cores).unwrap_or(i32::MAX)),
    ] {
        // SAFETY: it takes no pointer, and each limit may change at any time.
        unsafe { libc::mallopt(option, value) };
    }
}

/// Releases the free pages between blocks that are in use.
fn trim() {
    // SAFETY: it locks each arena, and touches only free memory.
    unsafe { libc::malloc_trim(0) };
}

#[cfg(test)]
mod tests;
