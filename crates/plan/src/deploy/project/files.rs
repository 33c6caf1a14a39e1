//! Which of a project's services are in which Compose file. Several files can share a project name, and a deployment
//! ends only the routes of services that were deleted from its own file.

use std::collections::BTreeSet;

use flocker_base::Name;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct File {
    /// Where it is on the client's machine, if the client reported that.
    path: Option<String>,
    services: BTreeSet<Name>,
}

/// The last version of each file of a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Files(Vec<File>);

impl Files {
    /// Whether no file is recorded.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of the files has this service.
    #[must_use]
    pub fn has(&self, service: &Name) -> bool {
        self.0.iter().any(|file| file.services.contains(service))
    }

    /// Records a deployment. It replaces each file that has its path or one of its services.
    pub fn record(&mut self, path: Option<String>, deployed: BTreeSet<Name>, left_out: &[Name]) {
        let earlier = self.0.extract_if(.., |file| {
            (path.is_some() && file.path == path) || !file.services.is_disjoint(&deployed)
        });
        let mut services = BTreeSet::from_iter(earlier.flat_map(|file| file.services));
        services.retain(|key| left_out.contains(key));
        services.extend(deployed);
        // One that is left out may be in another file, as with `COMPOSE_IGNORE_ORPHANS`.
        services.extend(left_out.iter().filter(|key| !self.has(key)).cloned());
        self.0.push(File { path, services });
    }

    /// Forgets the files of which no service exists.
    pub fn retain(&mut self, exists: impl Fn(&Name) -> bool) {
        self.0.retain(|file| file.services.iter().any(&exists));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<Name> {
        text.split_whitespace().map(|name| Name::new(name).unwrap()).collect()
    }

    /// The services that have a file after these deployments, each as `PATH:DEPLOYED:LEFT OUT`.
    fn kept(deployments: &str) -> Vec<Name> {
        let mut files = Files::default();
        for line in deployments.split(", ") {
            let parts = Vec::from_iter(line.split(':'));
            let path = Some(parts[0].to_owned()).filter(|path| !path.is_empty());
            files.record(path, BTreeSet::from_iter(names(parts[1])), &names(parts[2]));
        }
        names("web admin blog").into_iter().filter(|key| files.has(key)).collect()
    }

    #[test]
    fn a_deployment_deletes_only_the_services_of_its_own_file() {
        for (deployments, expected) in [
            (":web admin:, :blog:, :blog:", "web admin blog"),
            (":web admin:, :blog:, :web:", "web blog"),
            (":web admin:, b:blog:, a:web:", "web blog"),
            ("a:admin:, a:web:", "web"),
            ("a:web admin:, a:web:admin", "web admin"),
            ("a:web:, a:admin:web, a:web:", "web"),
            ("a:web:, b:blog:web, a:web:, b:blog:", "web blog"),
        ] {
            assert_eq!(kept(deployments), names(expected), "{deployments}");
        }
    }
}
