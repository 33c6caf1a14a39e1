//! What goes wrong in the simulated world, and its end.

use rand::RngExt;
use rand::seq::SliceRandom;

use super::mutants::Mutant;
use super::network::Network;
use super::node::GOOD_DISK;
use super::world::{Item, Micros, SECOND, World};

/// What goes wrong in a large mesh for a while, while other things do elsewhere.
#[derive(Clone, Debug)]
pub(super) enum Trouble {
    /// These links carry nothing, each in one direction.
    Cut(Vec<(usize, usize)>),
    /// All that this node sends and hears is slow, and some of it is lost.
    BadLinks(usize),
    SlowDisk(usize),
}

impl World {
    /// Lets something go wrong, and plans the next.
    pub(super) fn fault(&mut self) -> Result<(), String> {
        if self.is_healing() {
            return Ok(());
        }
        self.maybe_stall();
        if self.scale.is_large() {
            return self.trouble();
        }
        let longest = if self.is_hasty() { SECOND } else { 4 * SECOND };
        let pause = self.random.random_range(SECOND / 5..longest);
        self.put(pause, Item::Fault);
        let count = self.nodes.len();
        let node = self.random.random_range(0..count);
        let other = (node + self.random.random_range(1..count)) % count;
        let kind = self.random.random_range(0..15);
        let kind = match self.mutant {
            // It shows only while old answers come late and new questions do not arrive.
            Some(Mutant::ReceiptTime) => [3, 3, 7, 14][kind % 4],
            // It shows only where a node that restarted is heard and hears nothing.
            Some(Mutant::EarlyReturn) => [0, 0, 9, 14][kind % 4],
            _ => kind,
        };
        match kind {
            0..=2 => {
                let longest = if self.is_hasty() { SECOND / 2 } else { 8 * SECOND };
                return self.crash(node, longest);
            }
            3 => {
                self.network.cut.insert((node, other));
                self.note("one-way cut");
            }
            4 => {
                self.network.cut.extend(self.links(node, true, true));
                self.note("node cut off");
            }
            5 => self.network.loss = self.random.random_range(1..300),
            6 => self.network.doubling = self.random.random_range(1..300),
            7 => {
                let longest = if self.mutant == Some(Mutant::ReceiptTime) { 5 } else { 2 };
                self.network.delay = (200, self.random.random_range(SECOND / 20..longest * SECOND));
                self.note("slow network");
            }
            8 => {
                let slowest = self.random.random_range(SECOND / 20..SECOND);
                self.nodes.iter_mut().for_each(|node| node.disk_delay = (300, slowest));
                self.note("slow disk");
            }
            9 => {
                self.network.cut.extend(self.links(node, false, true));
                self.note("deaf node");
            }
            10 => {
                self.network.cut.extend(self.links(node, true, false));
                self.note("mute node");
            }
            11 => self.pause(node),
            _ => self.mend(),
        }
        Ok(())
    }

    /// The links from a node and to it.
    fn links(&self, node: usize, from: bool, to: bool) -> Vec<(usize, usize)> {
        let peers = (0..self.nodes.len()).filter(|peer| *peer != node);
        let both = peers.flat_map(|peer| [(from, (node, peer)), (to, (peer, node))]);
        both.filter_map(|(wanted, link)| wanted.then_some(link)).collect()
    }

    /// An agent stands still and goes on later, while its guard does its work.
    fn pause(&mut self, node: usize) {
        let span = self.random.random_range(SECOND / 2..10 * SECOND);
        self.nodes[node].busy_until = self.now + span;
        self.note("agent paused");
    }

    /// Lets something go wrong somewhere in a large mesh, for its own time.
    fn trouble(&mut self) -> Result<(), String> {
        let pause = self.random.random_range(SECOND / 10..4 * SECOND);
        self.put(pause, Item::Fault);
        let count = self.nodes.len();
        let node = self.random.random_range(0..count);
        let other = (node + self.random.random_range(1..count)) % count;
        if self.kinds.is_empty() {
            self.kinds.extend(0..12);
            self.kinds.shuffle(&mut self.random);
        }
        let (what, trouble) = match self.kinds.pop().unwrap_or_default() {
            0..=2 => return self.crash(node, 60 * SECOND),
            3 => {
                self.pause(node);
                return Ok(());
            }
            4 => ("one-way cut", Trouble::Cut(vec![(node, other)])),
            5 => ("node cut off", Trouble::Cut(self.links(node, true, true))),
            6 => ("deaf node", Trouble::Cut(self.links(node, false, true))),
            7 => ("mute node", Trouble::Cut(self.links(node, true, false))),
            8 => ("partition", Trouble::Cut(self.partition())),
            9 => ("slow disk", Trouble::SlowDisk(node)),
            _ => ("slow network", Trouble::BadLinks(node)),
        };
        self.note(what);
        match &trouble {
            Trouble::Cut(links) => self.network.cut.extend(links),
            Trouble::BadLinks(node) => self.network.bad.extend([*node]),
            Trouble::SlowDisk(node) => self.nodes[*node].disk_delay = (300, SECOND),
        }
        let span: Micros = self.random.random_range(SECOND..30 * SECOND);
        self.put(span, Item::Heal(trouble));
        Ok(())
    }

    /// A part of the mesh does not hear the rest, and at times is not heard by it either.
    fn partition(&mut self) -> Vec<(usize, usize)> {
        let mut nodes: Vec<usize> = (0..self.nodes.len()).collect();
        nodes.shuffle(&mut self.random);
        let size = self.random.random_range(1..=nodes.len() / 2);
        let one_way = self.random.random_range(0..2) == 0;
        let (part, rest) = nodes.split_at(size);
        let links = part.iter().flat_map(|one| rest.iter().map(move |other| (*other, *one)));
        links.flat_map(|(a, b)| [Some((a, b)), (!one_way).then_some((b, a))]).flatten().collect()
    }

    pub(super) fn heal(&mut self, trouble: &Trouble) {
        match trouble {
            Trouble::Cut(links) => self.network.cut.retain(|link| !links.contains(link)),
            Trouble::BadLinks(node) => self.network.bad.retain(|bad| bad != node),
            Trouble::SlowDisk(node) => self.nodes[*node].disk_delay = GOOD_DISK,
        }
    }

    /// Network and disks work well again.
    fn mend(&mut self) {
        self.network = Network::good();
        self.nodes.iter_mut().for_each(|node| node.disk_delay = GOOD_DISK);
    }

    /// Ends all faults.
    pub(super) fn repair(&mut self) -> Result<(), String> {
        self.mend();
        (0..self.nodes.len()).try_for_each(|node| self.boot(node))
    }

    /// Mutants that show only at a quick restart get many.
    const fn is_hasty(&self) -> bool {
        matches!(
            self.mutant,
            Some(Mutant::NoStartWait | Mutant::EarlyAnnouncement | Mutant::EarlyReturn)
        )
    }
}
