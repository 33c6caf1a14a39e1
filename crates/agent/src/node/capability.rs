//! What an agent can do beyond release 0.1. It announces a bit for each capability as the build metadata of
//! its version (`0.3.0+c3f`), the one fact that agents of every release pass on between regions. Pure.

const MARK: &str = "+c";

/// A feature that older agents lack or would get wrong. The numbers are sent, and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// The records, requests and snapshots that release 0.2 added.
    Format2 = 0,
    /// Older agents thin out the snapshots that users have named.
    NamedSnapshots = 1,
    /// They cannot read a service that has lost its volume, or roll back to another volume.
    VolumeChanges = 2,
    /// They roll an update back without its secrets.
    SecretRollback = 3,
    /// They cannot roll back or remove one member of a group.
    MemberChanges = 4,
    /// They lack the stream for imports and exports.
    Transfers = 5,
    /// They back no volume up, and start services on one that is not restored yet.
    Backups = 6,
    /// They have no router, and cannot read a client's address at the start of a UDP flow.
    Network = 7,
    /// They keep every volume in their pool.
    Storage = 8,
    /// They lack the stream for sessions, and would start a scheduled job at once.
    Sessions = 9,
    /// They send no notifications.
    Notifications = 10,
    /// They never run a job whose schedule has a time zone.
    TimeZones = 11,
    /// They know no architectures, keep no spare images, and cannot pin one that is named by digest.
    Images = 12,
    /// They replace a volume's data whatever its jobs and the other members do.
    Gate = 13,
    /// They hash a service with its current policy, and not with its baseline.
    Policies = 14,
    /// They report their problems only as sentences.
    Findings = 15,
    /// They know neither releases nor the records of operations.
    Operations = 16,
    /// They cannot pause their writers for a restore point.
    RestorePoints = 17,
    /// They would run an isolated copy's schedules, and let it reach the outside.
    Isolation = 18,
    /// They would start the readers of a volume with a `writer` without its files.
    Mirrors = 19,
    /// They cannot keep or copy a read replica's data, and hash the label of a fixed primary.
    Pairs = 20,
    /// They leave a volume's `log-directory` in the pool, and do not report that.
    LogDirectory = 21,
    /// They place a project's instances independently, and order equal failover candidates by id.
    Colocation = 22,
    /// They cannot mount a share, and would start a service without its shared path.
    SharedStorage = 23,
    /// They count forwarded UDP flows among the streams for requests.
    UdpFlows = 24,
    /// They serve no route that has a path, a wildcard or a rule.
    RouteRules = 25,
    /// They update no DNS records, and order every certificate with an HTTP challenge.
    Dns = 26,
    /// They neither hold a floating address nor report on it.
    FloatingAddresses = 27,
    /// They leave the volumes in the trash on a node that is drained for removal.
    TrashMoves = 28,
    /// They cannot tell what a host path has, and promote a volume without looking.
    HostPaths = 29,
    /// They hold no connections to a port that a new instance opens late.
    HeldPorts = 30,
    /// They know neither `forward-auth` and maintenance pages, nor restrictions that are inherited or outlive a route.
    StoredRouteRules = 31,
    /// They send all packets through the tunnel, whatever range is trusted.
    Vxlan = 32,
    /// They open no listener for `flocker api enable`, refuse limited tokens, and keep no audit log.
    Access = 33,
    /// They copy no earlier snapshots, save no server's memory, and leave a container's own files behind.
    Keeping = 34,
}

impl Capability {
    const LAST: Self = Self::Keeping;

    /// What needs it, after "cannot".
    pub(crate) const fn purpose(self) -> &'static str {
        match self {
            Self::Format2 => "use container settings",
            Self::NamedSnapshots => "keep a named snapshot",
            Self::VolumeChanges => "give a service another volume",
            Self::SecretRollback => "roll a secret back",
            Self::MemberChanges => "change one volume of a group",
            Self::Images => "place services by architecture",
            Self::Gate => "check whether data may be replaced",
            Self::Policies => "change a policy without a restart",
            Self::Transfers => "transfer files",
            Self::Findings => "report typed problems",
            Self::Operations => "record an operation",
            Self::RestorePoints => "take a restore point",
            Self::Isolation => "isolate a copy of a project",
            Self::Mirrors => "copy a volume to its readers",
            Self::Pairs => "recover a primary from its replica",
            Self::LogDirectory => "use 'log-directory'",
            Self::Colocation => "keep a project together",
            Self::SharedStorage => "use shared storage",
            Self::UdpFlows => "forward thousands of UDP flows",
            Self::RouteRules => "use a route with a path, a wildcard or a rule",
            Self::Dns => "use a DNS challenge",
            Self::FloatingAddresses => "add a floating address",
            Self::TrashMoves => "move a volume that is in the trash",
            Self::HostPaths => "inspect a host path",
            Self::HeldPorts => "wait for each port of a service",
            Self::StoredRouteRules => {
                "use 'forward-auth', maintenance, or an added route to a restricted service"
            }
            Self::Vxlan => "use VXLAN",
            Self::Access => "use limited tokens",
            Self::Keeping => "keep a volume's history and a container's own files",
            Self::Backups => "use backups",
            Self::Network => "change the containers' network",
            Self::Storage => "choose a volume's storage",
            Self::Notifications => "send notifications",
            Self::TimeZones => "use a time zone in a schedule",
            Self::Sessions => "run one-off or scheduled containers",
        }
    }

    /// Whether a node that announces this version has it.
    pub fn is_in(self, announced: &str) -> bool {
        match announced.split_once(MARK) {
            Some((_, bits)) => {
                u128::from_str_radix(bits, 16).is_ok_and(|bits| bits & (1 << self as u8) != 0)
            }
            // The two releases that announce nothing.
            None => self == Self::Format2 && announced != "0.1.0",
        }
    }
}

/// This agent's version with its capabilities.
pub fn announcement() -> String {
    format!("{}{MARK}{:x}", env!("CARGO_PKG_VERSION"), (2_u128 << Capability::LAST as u8) - 1)
}

/// An announced version as it is shown.
pub fn release(announced: &str) -> &str {
    announced.split_once(MARK).map_or(announced, |(release, _)| release)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_announced_bits_count_and_not_the_release() {
        for (announced, expected) in [
            ("0.1.0", [false, false]),
            ("0.2.0", [true, false]),
            ("9.0.0+c1f", [true, false]),
            ("9.0.0+cfff", [true, true]),
            (&announcement(), [true, true]),
        ] {
            assert_eq!(
                [Capability::Format2, Capability::Transfers].map(|one| one.is_in(announced)),
                expected,
                "{announced}"
            );
        }
        assert_eq!(release(&announcement()), env!("CARGO_PKG_VERSION"));
    }
}
