//! What every node must be able to do before a feature is used in a cluster that is being upgraded.

use super::Context;
use crate::api::{ApiError, ErrorCode};

/// A feature that older agents would get wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capability {
    /// Older agents thin out the snapshots that users have named.
    NamedSnapshots,
    /// They cannot read a service that has lost its volume, or roll back to another volume.
    VolumeChanges,
    /// They roll an update back without its secrets.
    SecretRollback,
    /// They cannot roll back or remove one member of a group.
    MemberChanges,
}

impl Capability {
    /// The major and minor version of the first release that has it, and what needs it.
    const fn describe(self) -> ((u32, u32), &'static str) {
        match self {
            Self::NamedSnapshots => ((0, 3), "keep a named snapshot"),
            Self::VolumeChanges => ((0, 3), "give a service another volume"),
            Self::SecretRollback => ((0, 3), "roll a secret back"),
            Self::MemberChanges => ((0, 3), "change one volume of a group"),
        }
    }
}

fn release(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    numbers.next()?.ok().zip(numbers.next()?.ok())
}

/// Fails if a node that may hold volumes or run services last reported a release without the capability.
pub(crate) fn require(cx: &Context, capability: Capability) -> Result<(), ApiError> {
    let ((first, what), view, members) =
        (capability.describe(), cx.map_view(), cx.members.borrow());
    let mut full = members.nodes.iter().filter(|(store, _)| {
        view.node(store).is_none_or(|node| !node.spec.removed && !node.spec.witness)
    });
    let is_older = |version: &str| release(version).is_some_and(|release| release < first);
    let Some((_, old)) = full.find(|(_, member)| is_older(&member.facts.version)) else {
        return Ok(());
    };
    let (node, version) = (&old.facts.name, &old.facts.version);
    Err(ApiError::new(
        ErrorCode::Usage,
        format!("cannot {what} while node {node} runs release {version}"),
    )
    .hint(format!("upgrade {node} and restart its agent; 'flocker node ls' shows versions")))
}
