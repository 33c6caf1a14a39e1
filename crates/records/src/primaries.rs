//! The name for an ensemble's primary. To the proxy and the directory it is a service of its own, whose only
//! instance is the member that passes the test. Pure.

use flocker_base::ServiceId;
use flocker_network::Directory;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Primary {
    pub id: ServiceId,
    pub name: String,
    /// Each with whether its routes and published ports lead to the primary.
    pub members: Vec<(ServiceId, bool)>,
    pub elected: Option<ServiceId>,
}

impl Primary {
    /// While two members claim the role, neither gets it.
    pub fn elect(&mut self, directory: &Directory) {
        let endpoints =
            self.members.iter().filter_map(|(id, _)| directory.services.get(id)?.endpoints.first());
        let mut claims = endpoints.filter(|it| it.state.is_primary && !it.state.is_stopping);
        self.elected = claims.next().filter(|_| claims.next().is_none()).map(|it| it.service);
    }

    pub fn is_followed_by(&self, service: ServiceId) -> bool {
        self.members.contains(&(service, true))
    }
}
