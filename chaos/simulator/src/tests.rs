//! The simulator's promises, on small programs.

use std::cell::Cell;
use std::collections::HashSet;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex};
use std::thread::{park_timeout, scope, spawn};

use super::*;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

const HOUR: Duration = Duration::from_secs(3600);

fn simulate<T: Send + 'static>(seed: u64, program: fn() -> T) -> T {
    let run = move || {
        enter_at_fixed_time(seed);
        program()
    };
    spawn(run).join().unwrap()
}

#[test]
fn the_seed_decides_the_order_of_threads_and_of_hash_sets() {
    let program = || {
        let order = &Mutex::new(Vec::new());
        scope(|scope| {
            for number in 0..16 {
                scope.spawn(move || order.lock().unwrap().push(number));
            }
        });
        [order.lock().unwrap().clone(), (0..16).collect::<HashSet<_>>().into_iter().collect()]
    };
    let [first, again, other] = [1, 1, 2].map(|seed| simulate(seed, program));
    assert_eq!(first, again);
    assert!(first[0] != other[0] && first[1] != other[1]);
}

#[test]
fn threads_take_the_same_turns_on_one_kernel_thread_as_on_their_own() {
    thread_local!(static NUMBER: Cell<u32> = const { Cell::new(0) });
    let run = |enter: fn(u64)| {
        enter(1);
        let count = |number| {
            NUMBER.set(number);
            park_timeout(HOUR);
            NUMBER.get()
        };
        let threads = Vec::from_iter((0..16).map(|number| spawn(move || count(number))));
        assert!(threads.into_iter().map(|thread| thread.join().unwrap()).eq(0..16));
        trace()
    };
    let [own, shared] =
        [enter, enter_at_fixed_time].map(|enter| spawn(move || run(enter)).join().unwrap());
    assert_eq!(own, shared);
}

#[test]
fn a_runtime_runs_the_same_way_however_long_it_has_existed() {
    let run = |delay: Duration| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let order = Vec::from_iter((0..16).collect::<HashSet<_>>());
        park_timeout(delay);
        runtime.block_on(async {
            enter_in_runtime(1);
            for millis in [1, 70, 5000] {
                tokio::time::sleep(Duration::from_millis(millis)).await;
            }
        });
        (order, now(), trace())
    };
    let delays = [Duration::ZERO, Duration::from_micros(70_300)];
    let [new, old] = delays.map(|delay| spawn(move || run(delay)).join().unwrap());
    assert_eq!(new, old);
}

#[test]
fn a_process_runs_neither_while_paused_nor_after_a_kill() {
    simulate(1, || {
        let hours = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&hours);
        let process = Host::new(Ipv4Addr::LOCALHOST, PathBuf::new()).spawn("counter", move || {
            loop {
                park_timeout(HOUR);
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        let count_later = || {
            park_timeout(HOUR * 5 / 2);
            hours.load(Ordering::Relaxed)
        };
        assert_eq!(count_later(), 2);
        process.set_paused(true);
        assert_eq!(count_later(), 2);
        process.set_paused(false);
        assert_eq!(count_later(), 5);
        process.kill();
        assert_eq!(count_later(), 5);
        assert_eq!(now().as_secs(), 10 * 3600);
    });
}

#[test]
fn a_block_keeps_its_contents_as_it_grows_and_leaves_the_simulation() {
    let mut numbers = simulate(1, || {
        let mut numbers = Vec::new();
        for number in 0..5000_u32 {
            numbers.reserve_exact(1);
            numbers.push(number);
            assert!(vec![0_u32; numbers.len()].iter().all(|zero| *zero == 0));
        }
        numbers.truncate(100);
        numbers.shrink_to_fit();
        numbers
    });
    numbers.extend(100..200);
    assert!(numbers.into_iter().eq(0..200));
}

#[test]
fn no_real_port_is_opened() {
    let real = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    enter(1);
    let simulated = std::net::UdpSocket::bind(real.local_addr().unwrap()).unwrap();
    assert!(std::net::UdpSocket::bind(simulated.local_addr().unwrap()).is_err());
    assert!(std::net::TcpListener::bind("127.0.0.1:0").is_err());
}

#[test]
fn a_host_hides_the_real_system_directories() {
    simulate(1, || {
        assert!(std::fs::read("/proc/loadavg").is_ok());
        Host::new(Ipv4Addr::LOCALHOST, "/nonexistent".into()).enter();
        assert!(std::fs::read("/proc/loadavg").is_err());
    });
}
