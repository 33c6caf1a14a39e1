//! The name and labels that Docker Compose would give a service's container. Pure.

use flocker_base::{Name, ServiceId};
use flocker_engine::docker::label::{self, compose};
use flocker_manifest::naming::Naming;
use flocker_model::{ContainerOptions, ServiceSpec};

/// Names the container of a service that is called `key` in its project's file.
pub(super) fn apply(
    options: &mut ContainerOptions,
    service: &ServiceSpec,
    (project, key): (&Name, &str),
) {
    // A clone must not get the backup jobs of its original.
    let given = Naming::of(service.options()).filter(|naming| naming.is_of(project));
    let project = given.map_or(project.as_str(), |naming| naming.project);
    let member = service.member.as_ref().map(|member| member.number);
    let is_replicated = service.volume.is_none() && service.instances > 1;
    let name = match (given.and_then(|naming| naming.container), member) {
        (Some(name), Some(number)) => format!("{name}-{number}"),
        (Some(name), None) if !is_replicated => name.to_owned(),
        _ if is_replicated || options.global => format!("{project}-{key}-{}", label::REPLICA),
        _ => format!("{project}-{key}-{}", member.unwrap_or(1)),
    };
    options.set_label(label::WANTED_NAME, Some(name));
    options.set_label(compose::PROJECT, Some(project.to_owned()));
    options.set_label(compose::SERVICE, Some(key.to_owned()));
    options.set_label(compose::NUMBER, Some(member.unwrap_or(1).to_string()));
}

/// Turns the name and labels of a service's container into those of a one-off container.
pub fn mark_one_off(options: &mut ContainerOptions, id: ServiceId) {
    let suffix = blake3::hash(id.as_bytes()).to_hex();
    let name = (options.label(compose::PROJECT).zip(options.label(compose::SERVICE)))
        .map(|(project, key)| format!("{project}-{key}-run-{:.12}", suffix.as_str()));
    options.set_label(compose::ONE_OFF, name.is_some().then(|| "True".to_owned()));
    options.set_label(compose::NUMBER, None);
    options.set_label(label::WANTED_NAME, name);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flocker_model::{ContainerSpec, EngineKind};

    use super::*;

    /// A container with this value in the label of its naming.
    fn service(name: &str, naming: Option<&str>) -> ServiceSpec {
        let mut container = ContainerSpec::default();
        container.options.set_label(Naming::LABEL, naming.map(str::to_owned));
        ServiceSpec {
            id: ServiceId::from_bytes([0; 16]),
            name: name.parse().unwrap(),
            command: Vec::new(),
            environment: Default::default(),
            volume: None,
            health_path: None,
            stop_grace: Duration::ZERO,
            engine: EngineKind::Container(Box::new(container)),
            instances: 1,
            member: None,
            stopped: false,
            restarts: 0,
            secrets: Vec::new(),
        }
    }

    fn named(service: &ServiceSpec, project: &str) -> ContainerOptions {
        let mut options = service.options().clone();
        apply(&mut options, service, (&Name::new(project).unwrap(), "Main_db"));
        options
    }

    #[test]
    fn containers_get_the_names_of_compose_and_clones_their_own() {
        for (stored, project, instances, expected) in [
            (None, "shop", 1, "shop-Main_db-1"),
            (None, "shop", 3, "shop-Main_db-#"),
            (Some("my_shop/"), "my-shop", 1, "my_shop-Main_db-1"),
            (Some("shop/sql"), "shop", 1, "sql"),
            (Some("shop/sql"), "shop", 2, "shop-Main_db-#"),
            (Some("shop/sql"), "drill", 1, "drill-Main_db-1"),
            (Some("shop/../x"), "shop", 1, "shop-Main_db-1"),
        ] {
            let options = named(&ServiceSpec { instances, ..service("db", stored) }, project);
            assert_eq!(options.label(label::WANTED_NAME), Some(expected));
        }
    }

    #[test]
    fn a_one_off_container_never_has_the_name_of_its_service() {
        let mut options = named(&service("db", Some("shop/sql")), "shop");
        mark_one_off(&mut options, ServiceId::from_bytes([1; 16]));
        assert!(options.label(label::WANTED_NAME).unwrap().starts_with("shop-Main_db-run-"));
        assert_eq!(options.label(compose::ONE_OFF), Some("True"));
    }
}
