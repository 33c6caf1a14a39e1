//! Two ends that exchange heartbeats over a network with faults.

use super::*;

const MTU: usize = 1450;

#[derive(Default)]
struct Pair {
    ends: [Liveness; 2],
    now: BootTime,
}

impl Pair {
    /// Runs for so many intervals, and returns whether each end is up. `passes` gets a heartbeat's sender and size.
    fn run(&mut self, intervals: u32, passes: impl Fn(usize, usize) -> bool) -> [bool; 2] {
        let mut states = [false; 2];
        for _ in 0..intervals {
            self.now = self.now + HEARTBEAT_INTERVAL;
            for (from, to) in [(0, 1), (1, 0)] {
                let mac = Mac::new([u8::from(to == 1); 6]);
                let bytes = self.ends[from].heartbeat(self.now, mac, MTU);
                if passes(from, bytes.len()) {
                    self.ends[to].receive(self.now, mac, &bytes);
                }
            }
            states = self.ends.each_mut().map(|end| end.update(self.now));
        }
        states
    }
}

#[test]
fn both_ends_give_a_path_up_when_either_direction_is_blocked() {
    for blocked in [0, 1] {
        let mut pair = Pair::default();
        assert_eq!(pair.run(2, |_, _| true), [true; 2]);
        assert_eq!(pair.run(3, |from, _| from != blocked), [true; 2]);
        assert_eq!(pair.run(1, |from, _| from != blocked), [false; 2]);
        assert_eq!(pair.run(8, |_, _| true), [false; 2], "it is held down");
        assert_eq!(pair.run(8, |_, _| true), [true; 2]);
    }
}

#[test]
fn a_path_that_drops_full_size_packets_is_not_used() {
    let mut pair = Pair::default();
    assert_eq!(pair.run(40, |from, size| from == 0 || size < MTU), [false; 2]);
    assert_eq!(pair.run(6, |_, _| true), [true; 2]);
    assert_eq!(pair.run(15, |_, size| size < MTU), [false; 2]);
}

#[test]
fn a_heartbeat_for_another_address_or_a_short_one_is_ignored() {
    let mut end = Liveness::default();
    let now = BootTime::default();
    let own = Mac::new([1; 6]);
    end.receive(now, own, &[&Mac::new([2; 6]).0[..], &[1, 1]].concat());
    end.receive(now, own, &[&own.0[..], &[1]].concat());
    assert!(!end.update(now));
    end.receive(now, own, &[&own.0[..], &[1, 1]].concat());
    assert!(end.update(now));
}

#[test]
fn both_ends_derive_one_network_id() {
    let end = |n| End::new(StoreId::from_bytes([n; 16]), [10, 0, 0, n].into(), Mac::new([n; 6]));
    assert_eq!(end(1).network_id(end(2)), end(2).network_id(end(1)));
    assert_ne!(end(1).network_id(end(2)), end(1).network_id(end(3)));
    assert!(device_name(end(1).node).len() < 16);
}
