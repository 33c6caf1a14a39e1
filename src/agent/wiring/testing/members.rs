//! Partitions, and member views that no partition can produce.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use flocker_base::StoreId;
use flocker_base::sync::locked;
use flocker_gossip::membership::{Liveness, Member, View};
use tokio::sync::watch;

use super::{TestCluster, TestNode, eventually};

/// What a node's tasks see: its real membership, but for the members that a test has overridden.
#[derive(Clone, Default)]
pub(super) struct MemberView {
    pub(super) shown: watch::Sender<Arc<View>>,
    overrides: Arc<Mutex<BTreeMap<StoreId, Arc<Member>>>>,
}

impl MemberView {
    fn show(&self, mut view: View) {
        view.nodes.extend(locked(&self.overrides).clone());
        self.shown.send_replace(Arc::new(view));
    }

    pub(super) async fn follow(self, mut real: watch::Receiver<Arc<View>>) {
        real.mark_changed();
        while real.changed().await.is_ok() {
            self.show(View::clone(&real.borrow_and_update()));
        }
    }
}

impl TestCluster {
    /// Drops all traffic between a node and the others. It keeps running.
    pub(crate) fn cut_off(&self, node: usize) {
        let alone = &self.nodes[node];
        locked(&self.isolated).insert(alone.cx.me);
        let others = self.nodes.iter().filter(|other| other.cx.me != alone.cx.me);
        others.for_each(|other| set_loss(alone, other, 1.0));
    }

    /// Cuts a node off, and waits until both sides have noticed.
    pub(crate) async fn isolate(&self, node: usize) {
        self.cut_off(node);
        let alone = &self.nodes[node];
        let others = || self.nodes.iter().filter(|other| other.cx.me != alone.cx.me);
        let is_apart = |other: &TestNode| {
            other.cx.is_suspected(alone.cx.me) && alone.cx.is_suspected(other.cx.me)
        };
        eventually("the partition is noticed", async || others().all(is_apart).then_some(())).await;
    }

    /// Ends all partitions, and waits until the nodes have noticed.
    pub(crate) async fn heal(&self) {
        locked(&self.isolated).clear();
        for node in &self.nodes {
            self.nodes.iter().for_each(|other| set_loss(node, other, 0.0));
        }
        self.until_connected().await;
    }

    pub(super) async fn until_connected(&self) {
        let sees_all = |node: &TestNode| {
            let view = node.cx.members.borrow();
            let live = view.nodes.values().filter(|member| member.liveness == Liveness::Live);
            live.count() == self.nodes.len()
        };
        eventually("all nodes are live", async || self.nodes.iter().all(sees_all).then_some(()))
            .await;
        self.converge().await;
    }

    /// Makes all nodes believe this of one, which stays reachable.
    pub(crate) fn set_liveness(&self, node: usize, liveness: Liveness) {
        self.change_member(node, |member| member.liveness = liveness);
    }

    /// Changes what all nodes know of one. Gossip no longer updates it.
    pub(crate) fn change_member(&self, node: usize, change: impl FnOnce(&mut Member)) {
        let cx = &self.nodes[node].cx;
        let mut member = Arc::clone(&cx.members.borrow().nodes[&cx.me]);
        change(Arc::make_mut(&mut member));
        for TestNode { members, .. } in &self.nodes {
            locked(&members.overrides).insert(cx.me, Arc::clone(&member));
            let view = View::clone(&members.shown.borrow());
            members.show(view);
        }
    }
}

fn set_loss(one: &TestNode, other: &TestNode, loss: f64) {
    flocker_simulator::set_loss(one.ip, other.ip, loss);
    flocker_simulator::set_loss(other.ip, one.ip, loss);
}
