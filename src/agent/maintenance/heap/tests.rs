//! Each test needs a process of its own, as under nextest: another thread could reuse the pages.

use std::hint::black_box;
use std::os::unix::fs::FileExt as _;

use super::*;

fn is_resident(address: usize) -> bool {
    let offset = u64::try_from(address / rustix::param::page_size() * 8).unwrap();
    let mut entry = [0; 8];
    std::fs::File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entry, offset).unwrap();
    u64::from_ne_bytes(entry) >> 63 == 1
}

fn middle(block: &[u8]) -> usize {
    block.as_ptr().addr() + block.len() / 2
}

#[test]
fn a_large_buffer_is_returned_each_time_it_is_freed() {
    configure();
    for _ in 0..3 {
        let buffer = black_box(vec![1; 16 << 20]);
        let address = middle(&buffer);
        assert!(is_resident(address));
        drop(buffer);
        assert!(!is_resident(address));
    }
}

#[test]
fn a_trim_returns_the_gaps_between_blocks() {
    let mut blocks = black_box(vec![vec![1; 64 << 10]; 64]);
    let address = middle(&blocks[32]);
    blocks.drain(16..48);
    assert!(is_resident(address));
    trim();
    assert!(!is_resident(address));
}

/// glibc aligns each arena but the first to 64 MiB.
#[test]
fn many_threads_share_as_many_arenas_as_there_are_cores() {
    configure();
    let cores = std::thread::available_parallelism().unwrap().get();
    let all_running = std::sync::Barrier::new(8 * cores);
    let allocate = || {
        let block = black_box(vec![1; 4096]);
        all_running.wait();
        middle(&block) >> 26
    };
    let regions: std::collections::BTreeSet<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8 * cores).map(|_| scope.spawn(allocate)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    // The first arena may span two regions, and the test's own thread has one already.
    assert!(regions.len() <= cores + 2, "{regions:x?}");
}
