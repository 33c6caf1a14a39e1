//! Which architectures can run an image, and which nodes keep a copy of it. Pure: every node computes
//! the same answer.

use flocker_base::StoreId;
use flocker_model::{ContainerSpec, NodeMatch};

use crate::eligibility::Host;
use crate::instances::weight;

/// The built-in node label that `node.platform.arch` stands for.
pub const ARCHITECTURE_LABEL: &str = "platform.arch";
/// A majority of the nodes keep each image, within these bounds.
const MIN_COPIES: usize = 3;
const MAX_COPIES: usize = 5;

/// What a node has found out about an image that it wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageState {
    Held,
    Fetching,
    Failed,
    /// It does not exist for the node's architecture.
    Foreign,
}

/// A live node that could keep a service's image.
#[derive(Clone, Copy, Debug)]
pub struct Keeper<'a> {
    pub host: &'a Host,
    pub state: Option<ImageState>,
    /// Whether it meets the service's constraints.
    pub is_allowed: bool,
    /// Whether it has or gets the image anyway.
    pub is_preferred: bool,
}

impl Keeper<'_> {
    pub fn holds(&self) -> bool {
        self.state == Some(ImageState::Held)
    }

    fn has_failed(&self) -> bool {
        matches!(self.state, Some(ImageState::Failed | ImageState::Foreign))
    }
}

/// The nodes that still have to get a copy, among those of one architecture. The copies must outlast the
/// loss of a minority of the cluster, of a region, or of a zone.
pub fn missing_copies(image: &str, nodes: &[Keeper<'_>], cluster_size: usize) -> Vec<StoreId> {
    let wanted = (cluster_size / 2 + 1).clamp(MIN_COPIES, MAX_COPIES);
    let mut key = [0; 16];
    key.copy_from_slice(&blake3::hash(image.as_bytes()).as_bytes()[..16]);
    let (mut chosen, mut others): (Vec<&Keeper<'_>>, Vec<_>) =
        nodes.iter().partition(|node| node.holds());
    let held = chosen.len();
    loop {
        let adds_second_domain = |node: &Keeper<'_>| {
            let Some(first) = chosen.first().map(|first| &first.host.candidate) else {
                return false;
            };
            let places = || chosen.iter().map(|other| &other.host.candidate);
            let own = &node.host.candidate;
            node.is_allowed
                && places().all(|place| place.region == first.region)
                && (own.region != first.region
                    || (own.zone != first.zone && places().all(|place| place.zone == first.zone)))
        };
        let useful = (0..others.len())
            .filter(|index| chosen.len() < wanted || adds_second_domain(others[*index]));
        let best = useful.min_by_key(|index| {
            let node = others[*index];
            let merits = [node.is_preferred, node.is_allowed, adds_second_domain(node)];
            (node.has_failed(), std::cmp::Reverse(merits), weight(&key, node.host.store()))
        });
        let Some(best) = best else { break };
        chosen.push(others.swap_remove(best));
    }
    chosen[held..].iter().map(|node| node.host.store()).collect()
}

/// Whether a node of one architecture runs an image of another without emulation. In doubt, it does.
pub fn runs_on(image: &str, node: &str) -> bool {
    !matches!(
        (image, node),
        ("arm" | "arm64", "amd64")
            | ("386" | "amd64", "arm64")
            | ("ppc64le" | "riscv64" | "s390x", "amd64" | "arm64")
    )
}

/// The constraint that keeps a service off an architecture.
pub fn exclusion(architecture: &str) -> Option<NodeMatch> {
    format!("node.labels.{ARCHITECTURE_LABEL} != {architecture}").parse().ok()
}

/// The constraints for a container that no node has tried yet. Only a registry may have its image for
/// other architectures.
pub fn expected_exclusions(container: &ContainerSpec, hosts: &[Host]) -> Vec<NodeMatch> {
    let is_single = container.options.platform.is_some();
    let Some(pin) = container.pin.as_ref().filter(|pin| is_single || pin.digest.is_none()) else {
        return Vec::new();
    };
    let labels = hosts.iter().flat_map(|host| &host.labels);
    let present = labels
        .filter(|(key, _)| key.as_str() == ARCHITECTURE_LABEL)
        .map(|(_, value)| value.as_str());
    let foreign: std::collections::BTreeSet<_> =
        present.filter(|node| !runs_on(&pin.architecture, node)).collect();
    foreign.into_iter().filter_map(exclusion).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{host, store};

    /// The first `held` of them have the image.
    fn keepers(hosts: &[Host], held: usize) -> Vec<Keeper<'_>> {
        let keeper = |(index, host)| Keeper {
            host,
            state: (index < held).then_some(ImageState::Held),
            is_allowed: true,
            is_preferred: false,
        };
        hosts.iter().enumerate().map(keeper).collect()
    }

    #[test]
    fn a_majority_of_three_to_five_nodes_keeps_an_image() {
        for (size, copies) in [(1, 1), (2, 2), (3, 3), (5, 3), (7, 4), (50, 5)] {
            let hosts: Vec<_> = (0..size).map(|number| host(number, "eu")).collect();
            assert_eq!(missing_copies("app", &keepers(&hosts, 1), hosts.len()).len(), copies - 1);
            assert!(missing_copies("app", &keepers(&hosts, copies), hosts.len()).is_empty());
        }
    }

    #[test]
    fn a_copy_goes_to_an_allowed_node_unless_that_has_failed() {
        let hosts = [0, 1, 2, 3].map(|number| host(number, "eu"));
        let mut nodes = keepers(&hosts, 2);
        nodes[2].is_allowed = false;
        assert_eq!(missing_copies("app", &nodes, 4), [store(3)]);
        nodes[3].state = Some(ImageState::Failed);
        assert_eq!(missing_copies("app", &nodes, 4), [store(2)]);
    }

    #[test]
    fn the_copies_are_not_all_in_one_region_or_zone() {
        let mut in_zone = host(4, "eu");
        in_zone.candidate.zone = "b".parse().ok();
        for last in [host(4, "us"), in_zone] {
            let hosts: Vec<_> = (0..4).map(|number| host(number, "eu")).chain([last]).collect();
            assert_eq!(missing_copies("app", &keepers(&hosts, 3), 5), [store(4)]);
        }
    }

    #[test]
    fn an_image_for_another_processor_does_not_run() {
        assert!(!runs_on("arm64", "amd64") && !runs_on("amd64", "arm64"));
        assert!(runs_on("amd64", "amd64") && runs_on("386", "amd64") && runs_on("arm", "arm64"));
    }
}
