//! Random trees: a snapshot that is sent, received and promoted equals the original.

use proptest::prelude::*;

use super::*;
use crate::dir::tests::trees::{perform, rounds};

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn a_promoted_replica_equals_the_original(
        rounds in rounds(),
        settle in prop::collection::vec(any::<bool>(), 5),
        restart in any::<bool>(),
    ) {
        let disk = Disk::new(256);
        let (master, live) = Node::master(&disk, "master");
        let mut replica = Node::new(&disk, "replica");
        for (round, steps) in rounds.iter().enumerate() {
            for step in steps {
                perform(&live, step);
            }
            let number = u8::try_from(round).expect("few") + 1;
            if master.take(number).is_none() {
                continue;
            }
            let (header, bytes) = master.stream(replica.newest());
            replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
            if settle[round] {
                replica.backend.settle(V).expect("settle");
            }
            if restart {
                replica = replica.reopen();
            }
        }
        let newest = master.newest().expect("the first is always taken");
        assert_same(&live, &snapshot(&master, newest[0]));
        let lines = [&master, &replica].map(|node| node.backend.list(V).expect("list"));
        prop_assert_eq!(&lines[0], &lines[1]);
        let copy = replica.backend.promote(V).expect("promote");
        assert_same(&live, &copy);
        prop_assert!(replica.take(77).is_none(), "and it has nothing new to say");
        // Rolled back to the first, it equals the first again.
        let first = lines[0][0].guid;
        master.backend.rollback(V, first, [200; 16], &keep(201)).expect("roll back");
        assert_same(&snapshot(&master, first[0]), &live);
    }
}
