//! The subject of an event, which decides who may see it. Pure.

use flocker_access::owners::Owners;
use flocker_base::Name;

/// What an event is about, by name. The text of an event about a project, or about one of its services or volumes, must
/// name nothing of another project.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum About<'a> {
    Service(&'a str),
    Volume(&'a str),
    Project(&'a str),
    /// A node, or anything else that concerns more than one project.
    Cluster(&'a str),
}

impl<'a> About<'a> {
    pub(super) const fn name(self) -> &'a str {
        let (Self::Service(name) | Self::Volume(name) | Self::Project(name) | Self::Cluster(name)) =
            self;
        name
    }

    /// `None` in doubt.
    pub(super) fn project(self, owners: &Owners) -> Option<Name> {
        let name = Name::new(self.name()).ok()?;
        match self {
            Self::Service(_) => owners.services.get(&name).cloned(),
            Self::Volume(_) => owners.of_volumes_named(&name).cloned(),
            Self::Project(_) => Some(name),
            Self::Cluster(_) => None,
        }
    }
}
