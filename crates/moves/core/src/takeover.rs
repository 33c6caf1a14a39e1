//! Whether a node can take a volume over now. Pure.
//!
//! Status, planned moves, elections, repair and shutdown all ask [`can_take_over`], each with the
//! facts that it has, so they cannot disagree about the rules. The voters still grant the lease.

use std::collections::BTreeSet;

use flocker_base::StoreId;
use flocker_model::{Failover, VoterConfig};
use serde::{Deserialize, Serialize};

/// What a node knows about itself that matters for every volume. The default is a healthy node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCondition {
    /// Its state directory was restored or copied, so it neither votes nor becomes master.
    pub restored: bool,
    /// Its agent is shutting down.
    pub stopping: bool,
    /// Its disk is full.
    pub disk_full: bool,
    /// Why it must not be a master: its disk rejects writes, or its clock drifts.
    pub fault: Option<String>,
    /// It has no Docker that responds.
    pub docker_down: bool,
}

impl NodeCondition {
    /// Whether an election can count on this node's vote.
    #[must_use]
    pub const fn votes(&self) -> bool {
        !self.restored && !self.stopping
    }
}

/// What a node knows about itself that matters for one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeCondition {
    /// It stepped down as the volume's master, and abstains for this many more seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abstains_for: Option<u64>,
    /// A service of the volume is a container.
    pub needs_docker: bool,
    /// An image that such a service needs and the node lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_image: Option<MissingImage>,
}

/// An image that a node lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingImage {
    /// Its name.
    pub name: String,
    /// Whether the last attempt to fetch it failed. If not, it is on its way.
    pub fetch_failed: bool,
}

/// How fresh a node's replica is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// It has no complete snapshot.
    Empty,
    /// It is beyond the lag limit.
    Lagging,
    /// It is within the lag limit.
    Fresh,
}

/// Everything that decides whether one node can take one volume over.
#[derive(Clone, Debug)]
pub struct Contender<'a> {
    /// The node's condition; `None` if it does not respond.
    pub node: Option<&'a NodeCondition>,
    /// Its condition for this volume.
    pub volume: &'a VolumeCondition,
    /// Its replica.
    pub freshness: Freshness,
    /// Whether it is in the region of the volume's master.
    pub in_masters_region: bool,
    /// The voters, and those that would vote for it. `None` leaves the count to the election.
    pub votes: Option<(&'a VoterConfig, &'a BTreeSet<StoreId>)>,
}

impl<'a> Contender<'a> {
    /// A contender of which only the conditions are known. The rest is assumed to be in order.
    #[must_use]
    pub const fn new(node: Option<&'a NodeCondition>, volume: &'a VolumeCondition) -> Self {
        Self { node, volume, freshness: Freshness::Fresh, in_masters_region: true, votes: None }
    }
}

/// How the volume would change hands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The master is lost, and the volume has this policy.
    Failover(Failover),
    /// The master hands it over, and first sends the data and the image.
    Handover,
}

/// Why a node cannot take a volume over. The text follows the node's name in a sentence.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// It does not respond.
    #[error("does not respond")]
    Unresponsive,
    /// See [`NodeCondition::restored`].
    #[error("was restored from a backup and must join again as a new node")]
    Restored,
    /// See [`NodeCondition::disk_full`].
    #[error("has a full disk")]
    DiskFull,
    /// See [`NodeCondition::fault`].
    #[error("is unhealthy ({0})")]
    Fault(String),
    /// See [`VolumeCondition::abstains_for`].
    #[error("stepped down as master and abstains for another {0} s")]
    Abstaining(u64),
    /// See [`NodeCondition::stopping`].
    #[error("is stopping")]
    Stopping,
    /// The volume's policy does not let it.
    #[error("is excluded by the volume's failover policy")]
    Policy,
    /// See [`Freshness::Empty`].
    #[error("has not received its first snapshot yet")]
    NoSnapshot,
    /// See [`Freshness::Lagging`].
    #[error("is further behind than the lag limit")]
    Lagging,
    /// Too few voters would vote for it.
    #[error("cannot get the votes of a majority of the voters")]
    NoQuorum,
    /// See [`NodeCondition::docker_down`].
    #[error("has no responding Docker daemon")]
    NoDocker,
    /// See [`VolumeCondition::missing_image`].
    #[error("{} image '{}'", if .0.fetch_failed { "cannot get" } else { "is still fetching" }, .0.name)]
    NoImage(MissingImage),
}

impl Obstacle {
    /// Whether the node may still campaign as a last resort, after all others. It then holds the
    /// volume until it can start the service, or until another node can.
    #[must_use]
    pub const fn only_delays_campaign(&self) -> bool {
        matches!(self, Self::NoDocker | Self::NoImage(_))
    }
}

/// Whether a policy lets a replica take over without an operator.
#[must_use]
pub const fn policy_allows(policy: Failover, in_masters_region: bool) -> bool {
    match policy {
        Failover::Auto => true,
        Failover::InRegion => in_masters_region,
        Failover::Manual => false,
    }
}

/// Whether the node can become the volume's master now and run its services.
///
/// # Errors
/// The first [`Obstacle`]. Those that only delay a campaign come last.
pub fn can_take_over(contender: &Contender<'_>, occasion: Occasion) -> Result<(), Obstacle> {
    let Contender { node, volume, freshness, in_masters_region, votes } = *contender;
    let node = node.ok_or(Obstacle::Unresponsive)?;
    let (is_failover, is_allowed) = match occasion {
        Occasion::Failover(policy) => (true, policy_allows(policy, in_masters_region)),
        Occasion::Handover => (false, true),
    };
    let obstacles = [
        node.restored.then_some(Obstacle::Restored),
        node.disk_full.then_some(Obstacle::DiskFull),
        node.fault.clone().map(Obstacle::Fault),
        volume.abstains_for.map(Obstacle::Abstaining),
        node.stopping.then_some(Obstacle::Stopping),
        (!is_allowed).then_some(Obstacle::Policy),
        (is_failover && freshness == Freshness::Empty).then_some(Obstacle::NoSnapshot),
        (is_failover && freshness == Freshness::Lagging).then_some(Obstacle::Lagging),
        votes.filter(|(voters, yes)| !voters.is_quorum(yes)).map(|_| Obstacle::NoQuorum),
        (volume.needs_docker && node.docker_down).then_some(Obstacle::NoDocker),
        volume.missing_image.clone().filter(|_| is_failover).map(Obstacle::NoImage),
    ];
    obstacles.into_iter().flatten().next().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTO: Occasion = Occasion::Failover(Failover::Auto);

    #[test]
    fn a_handover_brings_the_data_and_the_image_but_not_docker() {
        let missing = MissingImage { name: "app:1".to_owned(), fetch_failed: true };
        let volume = VolumeCondition {
            needs_docker: true,
            missing_image: Some(missing.clone()),
            abstains_for: None,
        };
        let healthy = NodeCondition::default();
        let empty =
            Contender { freshness: Freshness::Empty, ..Contender::new(Some(&healthy), &volume) };
        assert_eq!(can_take_over(&empty, Occasion::Handover), Ok(()));
        assert_eq!(can_take_over(&empty, AUTO), Err(Obstacle::NoSnapshot));
        let fresh = Contender::new(Some(&healthy), &volume);
        assert_eq!(can_take_over(&fresh, AUTO), Err(Obstacle::NoImage(missing)));
        let down = NodeCondition { docker_down: true, ..NodeCondition::default() };
        let refused = can_take_over(&Contender::new(Some(&down), &volume), Occasion::Handover);
        assert_eq!(refused, Err(Obstacle::NoDocker));
    }

    #[test]
    fn a_missing_docker_never_hides_what_forbids_a_campaign() {
        let volume = VolumeCondition { needs_docker: true, ..VolumeCondition::default() };
        let node = NodeCondition { docker_down: true, disk_full: true, ..NodeCondition::default() };
        let obstacle = can_take_over(&Contender::new(Some(&node), &volume), AUTO);
        assert_eq!(obstacle, Err(Obstacle::DiskFull));
    }
}
