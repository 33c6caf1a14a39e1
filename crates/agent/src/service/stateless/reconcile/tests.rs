//! Nodes that each decide for themselves, with the others' word of a moment ago: a service is never served by fewer
//! instances than were there.

use proptest::prelude::*;

use super::*;

const fn store(number: u8) -> StoreId {
    StoreId::from_bytes([number; 16])
}

#[derive(Clone, Copy, Debug)]
struct Instance {
    id: ServiceId,
    definition: u8,
    ready: bool,
}

/// What runs on each node, and the wish.
#[derive(Clone, Debug, Default)]
struct Mesh {
    nodes: BTreeMap<StoreId, Vec<Instance>>,
    target: BTreeMap<StoreId, u16>,
    definition: u8,
    started: u8,
    most: usize,
}

fn number(count: usize) -> u16 {
    u16::try_from(count).expect("few")
}

impl Mesh {
    fn runs(&self, store: StoreId) -> Runs {
        let all = self.nodes.get(&store).map_or(&[][..], Vec::as_slice);
        let count = |of: &dyn Fn(&Instance) -> bool| number(all.iter().filter(|i| of(i)).count());
        Runs {
            all: count(&|_| true),
            ready: count(&|i| i.ready),
            current: count(&|i| i.ready && i.definition == self.definition),
            old: count(&|i| i.definition != self.definition),
        }
    }

    fn ready(&self) -> u16 {
        self.nodes.keys().map(|store| self.runs(*store).ready).sum()
    }

    /// Each node does one thing; what was started answers in the next round.
    fn round(&mut self) -> bool {
        let before = self.clone();
        let mut at_rest = before.nodes.values().flatten().all(|i| i.ready);
        for (me, instances) in &mut self.nodes {
            instances.iter_mut().for_each(|i| i.ready = true);
            let own: Vec<Own> = instances
                .iter()
                .map(|i| Own {
                    id: i.id,
                    current: i.definition == before.definition,
                    ready: i.ready,
                    hopeless: false,
                })
                .collect();
            match next(*me, &before.target, |other| before.runs(other), &own) {
                None => continue,
                Some(Act::Stop(id)) => instances.retain(|i| i.id != id),
                Some(Act::Start) => {
                    self.started = self.started.wrapping_add(1);
                    let id = ServiceId::from_bytes([self.started; 16]);
                    instances.push(Instance { id, definition: before.definition, ready: false });
                }
            }
            at_rest = false;
        }
        self.most = self.most.max(self.nodes.values().map(Vec::len).sum());
        at_rest
    }

    /// Until all is as wanted; the fewest that answered meanwhile.
    fn settle(&mut self) -> u16 {
        let mut fewest = u16::MAX;
        for _ in 0..200 {
            let at_rest = self.round();
            fewest = fewest.min(self.ready());
            if at_rest {
                for store in self.nodes.keys() {
                    let (runs, wanted) = (self.runs(*store), self.target.get(store).copied());
                    assert_eq!((runs.current, runs.old), (wanted.unwrap_or(0), 0), "{self:?}");
                }
                return fewest;
            }
        }
        panic!("it goes on for ever: {self:?}");
    }
}

fn target(counts: &[u16]) -> BTreeMap<StoreId, u16> {
    let all = (1..).zip(counts).filter(|(_, count)| **count > 0);
    all.map(|(number, count)| (store(number), *count)).collect()
}

#[test]
fn a_changed_definition_replaces_one_after_the_other() {
    let nodes = [1, 2, 3].map(|n| (store(n), Vec::new())).into();
    let mut mesh = Mesh { nodes, target: target(&[2, 1, 1]), ..Mesh::default() };
    mesh.settle();
    (mesh.definition, mesh.most) = (1, 0);
    assert!(mesh.settle() >= 4);
    assert_eq!(mesh.most, 5, "one more than there are to be");
}

#[test]
fn what_never_answers_replaces_nothing_and_is_given_up() {
    let me = store(1);
    let own = |n: u8, current, ready, hopeless| {
        let id = ServiceId::from_bytes([n; 16]);
        Own { id, current, ready, hopeless }
    };
    let none = |_| Runs::default();
    let decide = |own: &[Own]| next(me, &target(&[1]), none, own);
    assert_eq!(decide(&[own(1, false, true, false), own(2, true, false, false)]), None);
    let given_up = decide(&[own(1, false, true, false), own(2, true, false, true)]);
    assert_eq!(given_up, Some(Act::Stop(ServiceId::from_bytes([2; 16]))));
}

#[test]
fn what_no_node_can_run_any_more_is_not_stopped() {
    let id = ServiceId::from_bytes([1; 16]);
    let own = [Own { id, current: false, ready: true, hopeless: false }];
    assert_eq!(next(store(1), &BTreeMap::new(), |_| Runs::default(), &own), None);
}

#[test]
fn an_instance_that_never_became_healthy_leaves_only_when_its_successor_runs() {
    let id = ServiceId::from_bytes([1; 16]);
    let own = [Own { id, current: true, ready: false, hopeless: false }];
    let decide = |all| next(store(2), &target(&[1]), |_| Runs { all, ..Runs::default() }, &own);
    assert_eq!([0, 1].map(decide), [None, Some(Act::Stop(id))]);
}

#[test]
fn a_node_waits_for_those_before_it() {
    let own =
        [Own { id: ServiceId::from_bytes([1; 16]), current: false, ready: true, hopeless: false }];
    let decide = |current, old| {
        next(store(2), &target(&[1, 1]), |_| Runs { all: 1, ready: 1, current, old }, &own)
    };
    assert_eq!((decide(0, 1), decide(1, 1), decide(1, 0)), (None, None, Some(Act::Start)));
}

#[test]
fn old_instances_stay_while_an_update_is_on_trial() {
    let id = |n: u8| ServiceId::from_bytes([n; 16]);
    let ready = |n, current| Own { id: id(n), current, ready: true, hopeless: false };
    let decide = |pace, me, own: &[Own]| {
        let (me, target) = (store(me), target(&[1, 1]));
        let act = next(me, &target, |_| Runs { all: 1, ready: 1, current: 1, old: 0 }, own)?;
        paced(act, pace, (me, &target), own)
    };
    let (trial, both) =
        (Pace { on_trial: true, ..Pace::default() }, [ready(1, false), ready(2, true)]);
    assert_eq!(decide(trial, 1, &both), None);
    assert_eq!(decide(Pace::default(), 1, &both), Some(Act::Stop(id(1))));
    assert_eq!(decide(trial, 3, &both[..1]), None, "it is wanted elsewhere");
    assert_eq!(decide(trial, 1, &[ready(1, false), ready(2, false)]), Some(Act::Stop(id(1))));

    let stop_first = Pace { stop_first: true, ..trial };
    assert_eq!(decide(stop_first, 1, &both[..1]), Some(Act::Stop(id(1))));
    assert_eq!(decide(stop_first, 2, &both[..1]), None, "one instance is tried");
    assert_eq!(decide(Pace { is_ending: true, ..stop_first }, 1, &[]), None);
    assert_eq!(decide(stop_first, 1, &[]), Some(Act::Start));
}

proptest! {
    #[test]
    fn no_change_leaves_fewer_than_there_were_or_are_to_be(
        changes in prop::collection::vec((prop::array::uniform4(0u16..3), any::<bool>()), 1..6),
    ) {
        let nodes = [1, 2, 3, 4].map(|n| (store(n), Vec::new())).into();
        let mut mesh = Mesh { nodes, ..Mesh::default() };
        for (mut counts, replaced) in changes {
            counts[0] = counts[0].max(1);
            let before = mesh.ready();
            mesh.target = target(&counts);
            mesh.definition += u8::from(replaced);
            let fewest = mesh.settle();
            prop_assert!(fewest >= before.min(counts.iter().sum()), "{fewest} of {before}: {counts:?}");
        }
    }
}
