//! Which of a deployment's container names are stored. Pure.

use flocker_manifest::naming::Naming;
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::ServiceSpec;

use super::Existing;
use crate::model;

/// Drops all names: release 0.1 cannot read a service that has a label.
pub fn drop_all(deployment: &mut Deployment) {
    for options in deployment.services.iter_mut().filter_map(|draft| draft.engine.options_mut()) {
        options.set_label(Naming::LABEL, None);
    }
}

/// Drops each `container_name` that another project has. The two may come to share a node, where a job
/// would reach whichever had started first. Returns warnings.
pub fn drop_taken(deployment: &mut Deployment, existing: &Existing) -> Vec<String> {
    let drop_name = |draft: &mut ServiceDraft| {
        let own = Naming::of(draft.engine.options())?;
        let name = own.container?;
        let all = existing.services.values().filter_map(|service| Naming::of(service.options()));
        let holders: Vec<_> = all.filter(|other| other.container == own.container).collect();
        let holder = holders.first().filter(|_| !holders.contains(&own))?;
        let warning = format!(
            "the container of {} gets its default name: project {} has the container_name '{name}'",
            draft.name, holder.project
        );
        let label = Naming::label(own.project, None);
        draft.engine.options_mut()?.set_label(Naming::LABEL, label);
        Some(warning)
    };
    deployment.services.iter_mut().filter_map(drop_name).collect()
}

/// Leaves out the names that alone would restart a service whose file has not changed: release 0.3 did not
/// store them. `is_new` says whether a `container_name` was missing from a service's file. Returns warnings.
pub fn postpone(
    deployment: &mut Deployment,
    planned: &[ServiceSpec],
    existing: &Existing,
    is_new: &dyn Fn(&ServiceSpec, &str) -> bool,
) -> Vec<String> {
    let postpone_name = |new: &ServiceSpec| {
        let (old, naming) = (existing.services.get(&new.name)?, Naming::of(new.options())?);
        let mut unnamed = ServiceSpec { instances: old.instances, ..new.clone() };
        unnamed.engine.options_mut()?.set_label(Naming::LABEL, None);
        if old.stopped
            || model::hashed(old) != model::hashed(&unnamed)
            || naming.container.is_some_and(|name| is_new(old, name))
        {
            return None;
        }
        let name = new.member.as_ref().map_or(&new.name, |member| &member.set);
        let draft = deployment.services.iter_mut().find(|draft| draft.name == *name)?;
        draft.engine.options_mut()?.set_label(Naming::LABEL, None);
        Some(format!(
            "the container of {} keeps its name; it gets Docker Compose's if you deploy after 'flocker down'",
            new.name
        ))
    };
    planned.iter().filter_map(postpone_name).collect()
}

#[cfg(test)]
mod tests {
    use flocker_base::ServiceId;

    use super::*;

    fn deployment(name: &str, label: Option<&str>) -> Deployment {
        let text = format!("services: {{{name}: {{image: postgres}}}}");
        let mut deployment =
            flocker_manifest::parse("compose.yaml", text.as_bytes(), &|_| None).unwrap();
        let options = deployment.services[0].engine.options_mut().unwrap();
        options.set_label(Naming::LABEL, label.map(str::to_owned));
        deployment
    }

    pub(crate) fn service(name: &str, label: Option<&str>) -> ServiceSpec {
        let draft = deployment(name, label).services.remove(0);
        let spec = crate::deploy::service_spec(&draft, ServiceId::from_bytes([0; 16]), None);
        ServiceSpec { engine: draft.engine, ..spec }
    }

    fn existing(service: ServiceSpec) -> Existing {
        Existing { services: [(service.name.clone(), service)].into(), ..Existing::default() }
    }

    #[test]
    fn a_container_name_belongs_to_the_first_project() {
        let existing = existing(service("db", Some("shop/sql")));
        for (given, kept) in [
            ("shop/sql", Some("shop/sql")),
            ("test/other", Some("test/other")),
            ("test/sql", None),
            ("my_test/sql", Some("my_test/")),
        ] {
            let mut new = deployment("other", Some(given));
            assert_eq!(drop_taken(&mut new, &existing).is_empty(), kept == Some(given));
            assert_eq!(new, deployment("other", kept));
        }
    }

    #[test]
    fn an_unchanged_file_restarts_nothing_for_a_name() {
        let (label, old) = (Some("shop/sql"), service("db", None));
        for (old, is_new, kept) in [
            (old.clone(), false, None),
            (old.clone(), true, label),
            (ServiceSpec { stopped: true, ..old.clone() }, false, label),
            (ServiceSpec { command: vec!["old".to_owned()], ..old }, false, label),
            (service("db", Some("shop/old")), false, label),
        ] {
            let mut new = deployment("db", label);
            let planned = [ServiceSpec { stopped: old.stopped, ..service("db", label) }];
            let warnings = postpone(&mut new, &planned, &existing(old), &|_, _| is_new);
            assert_eq!((warnings.is_empty(), new), (kept.is_some(), deployment("db", kept)));
        }
    }
}
