//! Shares a lost node's volumes among the survivors. Pure, so nodes with the same map agree without a message.
//!
//! A successor only campaigns first. The voters still choose the master, and insist on the newest data.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flocker_base::{Name, StoreId, VolumeId};

use crate::colocation::{Colocation, count};

/// How far a node is from a volume's last master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// In the same zone.
    Zone,
    /// In the same region.
    Region,
    /// Further.
    Far,
}

/// A volume of the lost node.
#[derive(Clone, Debug)]
pub struct Orphan<'a> {
    pub volume: VolumeId,
    /// The live replicas that its rules and their distance rank first.
    pub candidates: Vec<StoreId>,
    pub project: Option<&'a Colocation>,
}

/// Each volume's successor: beside the rest of its project, or else where most of the project can follow, and
/// then on the node with the fewest volumes. `loads` counts those.
pub fn plan(
    orphans: &[Orphan<'_>],
    mut loads: BTreeMap<StoreId, usize>,
) -> BTreeMap<VolumeId, Option<StoreId>> {
    // For each project, the masters of its volumes and the candidates of its orphans.
    let mut projects: BTreeMap<&Name, (Vec<StoreId>, Vec<StoreId>)> = BTreeMap::new();
    for orphan in orphans {
        if let Some(project) = orphan.project {
            let (_, candidates) = projects
                .entry(&project.name)
                .or_insert_with(|| (project.masters.clone(), Vec::new()));
            candidates.extend(&orphan.candidates);
        }
    }
    let mut successors = BTreeMap::new();
    for orphan in orphans {
        let project = orphan.project.and_then(|project| projects.get_mut(&project.name));
        let successor = orphan.candidates.iter().copied().min_by_key(|node| {
            let company = project
                .as_deref()
                .map(|(masters, candidates)| (count(masters, *node), count(candidates, *node)));
            (Reverse(company), loads.get(node).copied().unwrap_or(0), *node)
        });
        if let Some((masters, _)) = project {
            masters.extend(successor);
        }
        if let Some(node) = successor {
            *loads.entry(node).or_default() += 1;
        }
        successors.insert(orphan.volume, successor);
    }
    successors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::store;

    /// The successors' numbers, or 0, while node 2 is master of `load` volumes.
    fn successors(candidates: &[&[u8]], project: Option<&Colocation>, load: usize) -> Vec<u8> {
        let orphans = (0..).zip(candidates).map(|(number, nodes)| Orphan {
            volume: VolumeId::from_bytes([number; 16]),
            candidates: nodes.iter().copied().map(store).collect(),
            project,
        });
        let chosen = plan(&orphans.collect::<Vec<_>>(), [(store(2), load)].into());
        chosen.values().map(|node| node.map_or(0, |node| node.as_bytes()[0])).collect()
    }

    #[test]
    fn survivors_share_by_their_load() {
        let both: &[u8] = &[2, 3];
        assert_eq!(successors(&[both; 4], None, 0), [2, 3, 2, 3]);
        assert_eq!(successors(&[both; 4], None, 3), [3, 3, 3, 2]);
        assert_eq!(successors(&[&[2], &[]], None, 3), [2, 0]);
    }

    #[test]
    fn a_project_goes_to_one_node_as_far_as_its_replicas_allow() {
        let mut project = Colocation::new(Name::new("shop").expect("a name"));
        assert_eq!(successors(&[&[2, 3], &[2, 3]], Some(&project), 0), [2, 2]);
        assert_eq!(successors(&[&[2, 3], &[2, 4], &[5]], Some(&project), 9), [2, 2, 5]);
        project.masters.push(store(2));
        assert_eq!(successors(&[&[2, 3]], Some(&project), 9), [2], "the rest is already there");
    }
}
