//! Sets: a service with a volume of which several are to run becomes as many services, `db-1`, `db-2` and so
//! on, each with a volume and routes of its own. Pure. It must never give two members one volume, nor take a
//! name or a port that something else has.

use std::collections::BTreeMap;

use flocker_base::{Name, StoreId};
use flocker_documents::ApiError;
use flocker_manifest::{Deployment, RouteDraft, ServiceDraft, VolumeDraft};
use flocker_model::{RouteKey, ServiceSpec, SetMember};
use flocker_placement::allocate::Candidate;

use super::{Existing, bad};

/// Tells a member which one it is.
pub(super) const MEMBER: &str = "FLOCKER_MEMBER";
/// Longest name of a host.
const MAX_HOST: usize = 253;

/// A deployment whose services have one volume at most.
#[derive(Clone, Debug, Default)]
pub(super) struct Expanded {
    pub(super) deployment: Deployment,
    /// The members among its services.
    pub(super) members: BTreeMap<Name, SetMember>,
    /// Members that there are beyond those asked for.
    pub(super) surplus: Vec<ServiceSpec>,
}

/// Makes members of what is a set, or was one.
pub(super) fn expand(deployment: &Deployment, existing: &Existing) -> Result<Expanded, ApiError> {
    let mut all = Expanded::default();
    let mut of_sets = Vec::new();
    for draft in &deployment.services {
        let there: Vec<&ServiceSpec> = existing
            .services
            .values()
            .filter(|s| s.member.as_ref().is_some_and(|m| m.set == draft.name))
            .collect();
        let numbers = there.iter().filter_map(|s| Some(s.member.as_ref()?.number));
        let instances = draft.instances.or(numbers.max()).unwrap_or(1);
        let Some(volume) = draft.volume.as_ref().filter(|_| instances > 1 || !there.is_empty())
        else {
            if let Some(member) = there.first() {
                let text = format!("{} is a set of instances with volumes", draft.name);
                return Err(bad(text)
                    .hint(format!("remove them first: flocker service rm {}", member.name)));
            }
            all.claim(&draft.name)?;
            all.deployment.services.push(draft.clone());
            continue;
        };
        if existing.services.contains_key(&draft.name) {
            let text = format!(
                "{} is deployed with a single volume, but each instance of a set needs its own",
                draft.name
            );
            return Err(bad(text).hint(format!(
                "remove it first (its volume is kept): flocker service rm {}",
                draft.name
            )));
        }
        let asked = |s: &&ServiceSpec| s.member.as_ref().is_some_and(|m| m.number <= instances);
        all.surplus.extend(there.iter().filter(|s| !asked(s)).map(|s| (*s).clone()));
        let kept = deployment.volumes.iter().find(|v| v.name == *volume);
        let kept = kept.cloned().unwrap_or_else(|| VolumeDraft::with_defaults(volume.clone()));
        for number in 1..=instances {
            all.add_member(draft, &kept, number, existing)?;
        }
        of_sets.push(volume);
    }
    for volume in deployment.volumes.iter().filter(|v| !of_sets.contains(&&v.name)) {
        if all.deployment.volumes.iter().any(|v| v.name == volume.name) {
            let text = format!("volume {} would belong to an instance of a set", volume.name);
            return Err(bad(text).hint("give it another name"));
        }
        all.deployment.volumes.push(volume.clone());
    }
    for route in &deployment.routes {
        all.add_routes(route, existing)?;
    }
    Ok(all)
}

impl Expanded {
    fn add_member(
        &mut self,
        draft: &ServiceDraft,
        volume: &VolumeDraft,
        number: u16,
        existing: &Existing,
    ) -> Result<(), ApiError> {
        let (name, volume_name) = (numbered(&draft.name, number)?, numbered(&volume.name, number)?);
        let member = SetMember { set: draft.name.clone(), number };
        let other = existing.services.get(&name).filter(|s| s.member.as_ref() != Some(&member));
        if other.is_some() {
            let text = format!(
                "{name} would be an instance of {}, but another service has that name",
                draft.name
            );
            return Err(bad(text).hint("rename one of them"));
        }
        self.claim(&name)?;
        let mut environment = draft.environment.clone();
        environment.insert(MEMBER.to_owned(), number.to_string());
        self.deployment.volumes.push(VolumeDraft { name: volume_name.clone(), ..volume.clone() });
        self.deployment.services.push(ServiceDraft {
            name: name.clone(),
            environment,
            volume: Some(volume_name),
            instances: None,
            ..draft.clone()
        });
        self.members.insert(name, member);
        Ok(())
    }

    fn claim(&self, service: &Name) -> Result<(), ApiError> {
        if self.deployment.services.iter().any(|s| s.name == *service) {
            let text = format!("{service} would be both part of a set and a separate service");
            return Err(bad(text).hint("rename one of them"));
        }
        Ok(())
    }

    /// A route of a set is one for each member.
    fn add_routes(&mut self, route: &RouteDraft, existing: &Existing) -> Result<(), ApiError> {
        let of_set: Vec<(Name, u16)> = self
            .members
            .iter()
            .filter(|(_, member)| member.set == route.service)
            .map(|(name, member)| (name.clone(), member.number))
            .collect();
        if of_set.is_empty() {
            return self.add_route(route.clone());
        }
        if flocker_manifest::route::rules::is_extended(&route.key) {
            let text =
                format!("{route}: the routes of a set cannot have paths, wildcards or rules");
            return Err(bad(text).hint("define each instance as a service of its own"));
        }
        for (service, number) in of_set {
            let key = key_of_member(&route.key, &service, number).ok_or_else(|| {
                bad(format!("cannot derive a route for {service} from {route}"))
                    .hint("use a lower port or a shorter host name")
            })?;
            let other = existing.routes.get(&key).and_then(|there| {
                existing.services.values().find(|s| s.id == there.service && s.name != service)
            });
            if let Some(other) = other {
                let text = format!("{key} would point to {service}, but belongs to {}", other.name);
                return Err(bad(text).hint("a set uses one consecutive port per instance"));
            }
            let certificate = route.certificate.clone();
            self.add_route(RouteDraft { key, service, certificate, told: route.told })?;
        }
        Ok(())
    }

    fn add_route(&mut self, route: RouteDraft) -> Result<(), ApiError> {
        let mut others = self.deployment.routes.iter();
        if let Some(other) = others.find(|r| r.key == route.key) {
            let text =
                format!("{route} would point to both {} and {}", other.service, route.service);
            return Err(bad(text).hint("a set uses one consecutive port per instance"));
        }
        self.deployment.routes.push(route);
        Ok(())
    }
}

fn numbered(name: &Name, number: u16) -> Result<Name, ApiError> {
    let numbered = Name::new(format!("{name}-{number}"));
    numbered.map_err(|_too_long| {
        bad(format!("the name '{name}' is too long to add an instance number to"))
    })
}

/// The member's own address: its name before the host, or the port that is its number further on.
#[must_use]
pub fn key_of_member(key: &RouteKey, member: &Name, number: u16) -> Option<RouteKey> {
    let host =
        |host: &String| Some(format!("{member}.{host}")).filter(|host| host.len() <= MAX_HOST);
    match key {
        RouteKey::HttpHost(name) => host(name).map(RouteKey::HttpHost),
        RouteKey::TlsName(name) => host(name).map(RouteKey::TlsName),
        RouteKey::TcpPort(port) => port.checked_add(number - 1).map(RouteKey::TcpPort),
        RouteKey::Said { protocol, port, name } => {
            let port = port.checked_add(number - 1)?;
            Some(RouteKey::Said { protocol: *protocol, port, name: name.clone() })
        }
    }
}

/// The nodes as one sees them who is to lead a further volume of a set that these lead already: the same
/// machine counts for more than any load, then the region, then the zone.
pub(super) fn apart_from(nodes: &[Candidate], leaders: &[StoreId]) -> Vec<Candidate> {
    const MACHINE: usize = 1 << 48;
    const REGION: usize = 1 << 32;
    const ZONE: usize = 1 << 20;
    // Who leads two counts twice.
    let leaders = || leaders.iter().filter_map(|store| nodes.iter().find(|n| n.store == *store));
    let weight = |node: &Candidate| {
        let near = leaders().filter(|leader| leader.region == node.region);
        let weights = near.map(|leader| {
            let in_zone = node.zone.is_some() && node.zone == leader.zone;
            REGION + usize::from(in_zone) * ZONE + usize::from(leader.store == node.store) * MACHINE
        });
        weights.sum::<usize>()
    };
    nodes.iter().map(|n| Candidate { load: n.load + weight(n), ..n.clone() }).collect()
}

#[cfg(test)]
mod tests;
