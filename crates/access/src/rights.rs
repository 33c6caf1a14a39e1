//! The projects and grants of a scoped token, and the checks of what it deploys.

use std::collections::BTreeSet;

use flocker_base::Name;
use flocker_documents::{ApiError, ErrorCode, ProjectRequest};
use flocker_gossip::map::MapView;
use flocker_manifest::project::Project;
use flocker_model::{ProjectSpec, RouteKey, SecretName, ServiceSpec};
use flocker_plan::deploy::project::{Images, Resolution, unit};
use flocker_plan::deploy::{Existing, routes_of_members};
use flocker_records::lifecycle::fallback;
use flocker_releases_core::definitions::Definitions;

use crate::claims::Claims;
use crate::grants::{self, Grant, Kind};
use crate::references::References;
use crate::settings;

/// The most lines in one refusal.
const MAX_LINES: usize = 20;

#[derive(Clone, Debug)]
pub struct Rights {
    pub token: Name,
    pub projects: Vec<String>,
    pub grants: Vec<Grant>,
}

/// Something that is not allowed by default.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need {
    /// The path of its Compose key, such as `services.web.privileged`.
    key: String,
    what: String,
    /// `None` if nothing allows it.
    grant: Option<Grant>,
}

impl Need {
    pub fn new(
        key: impl Into<String>,
        what: impl Into<String>,
        grant: impl Into<Option<Grant>>,
    ) -> Self {
        Self { key: key.into(), what: what.into(), grant: grant.into() }
    }

    /// The same, as a key of this service.
    #[must_use]
    pub fn of_service(self, service: &Name) -> Self {
        Self { key: format!("services.{service}.{}", self.key), ..self }
    }
}

/// The ports on which the nodes' agents listen.
#[derive(Clone, Debug, Default)]
pub struct AgentPorts {
    pub http: BTreeSet<u16>,
    pub others: BTreeSet<u16>,
}

/// Checks what one token does against one state of the cluster.
#[derive(Clone, Copy)]
pub struct Admission<'a> {
    pub rights: &'a Rights,
    pub view: &'a MapView,
    pub ports: &'a AgentPorts,
}

impl Rights {
    pub fn covers(&self, project: &Name) -> bool {
        self.projects.iter().any(|pattern| grants::matches(pattern, project.as_str()))
    }

    pub fn require_project(&self, project: &Name) -> Result<(), ApiError> {
        if self.covers(project) {
            Ok(())
        } else {
            Err(self.no_access(&format!("project {project}")))
        }
    }

    /// It is the same whether the thing exists or not.
    pub fn no_access(&self, what: &str) -> ApiError {
        let text = format!("token {} has no access to {what}", self.token);
        ApiError::new(ErrorCode::NotPermitted, text)
            .hint(format!("it is limited to {}", self.projects.join(", ")))
    }

    pub fn needs_admin(&self, what: &str) -> ApiError {
        let text = format!("token {} may not {what}", self.token);
        ApiError::new(ErrorCode::NotPermitted, text).hint("that needs an admin token")
    }

    pub fn has(&self, needed: &Grant) -> bool {
        self.grants.iter().any(|own| own.allows(needed))
    }

    /// The error has a line for each need that no grant meets, which begins with its key.
    pub fn require(&self, needs: impl IntoIterator<Item = Need>) -> Result<(), ApiError> {
        let is_unmet = |need: &Need| !need.grant.as_ref().is_some_and(|grant| self.has(grant));
        let unmet: BTreeSet<Need> = needs.into_iter().filter(is_unmet).collect();
        if unmet.is_empty() {
            return Ok(());
        }
        let (mut lines, mut missing) = (Vec::new(), BTreeSet::new());
        for Need { key, what, grant } in unmet.into_iter().take(MAX_LINES) {
            let grant = grant.map(|own| own.to_string()).filter(|own| own.parse::<Grant>().is_ok());
            let remedy = grant.as_ref().map_or_else(
                || "no grant allows it".to_owned(),
                |own| format!("it needs the grant {own}"),
            );
            lines.push(format!("{key:.200}: {what:.300}; {remedy}").replace(char::is_control, "?"));
            missing.extend(grant.map(|own| quoted(&own)));
        }
        let mut hint = format!("token {} has changed nothing", self.token);
        if !missing.is_empty() {
            let grants = Vec::from_iter(missing).join(" ");
            hint = format!(
                "{hint}; an administrator can run: flocker api-token grant {} {grants}",
                self.token
            );
        }
        Err(ApiError::new(ErrorCode::NotPermitted, lines.join("\n")).hint(hint))
    }
}

/// As one word for a shell. The token's holder has chosen the text, and an administrator may paste it.
fn quoted(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "=/._:-".contains(c)) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Whether a name begins with the project's, as `shop-web` and `shop_default` do.
pub(crate) fn has_prefix(name: &str, project: &Name) -> bool {
    let name = name.to_ascii_lowercase().replace(['_', '.'], "-");
    name.strip_prefix(project.as_str()).is_some_and(|rest| rest.starts_with('-'))
}

/// The name that a service has in its project's file.
fn key_of<'a>(record: &'a ProjectSpec, service: &'a Name) -> &'a Name {
    record.services.iter().find(|(_, name)| *name == service).map_or(service, |(key, _)| key)
}

impl Admission<'_> {
    /// What can be decided before a project is resolved, and before anything is fetched or inspected for it.
    pub fn check_file(&self, project: &Project) -> Result<(), ApiError> {
        self.rights.require_project(&project.name)?;
        let (claims, deployment) = (Claims::new(*self, &project.name), &project.deployment);
        let mut needs = claims.endpoints(&project.endpoints);
        for draft in &deployment.services {
            let own = [
                settings::internal(&draft.engine),
                settings::of_engine(&draft.engine),
                settings::secret_targets(&draft.secrets),
                claims.of_engine(&draft.engine),
            ];
            needs.extend(own.into_iter().flatten().map(|need| need.of_service(&draft.name)));
        }
        for route in &deployment.routes {
            needs.extend(claims.route(&route.key).map(|need| need.of_service(&route.service)));
        }
        for volume in &deployment.volumes {
            needs.extend(settings::hooks(&volume.name, &volume.policy));
        }
        self.rights.require(needs)?;
        self.check_deployed(&project.name)
    }

    /// As [`Self::check_file`], with the request's options.
    pub fn check_request(&self, request: &ProjectRequest) -> Result<(), ApiError> {
        self.check_file(&request.project)?;
        if request.keep_logins {
            return Err(self.rights.needs_admin("store a registry's login for the whole cluster"));
        }
        self.check_clone(request.clone_from.as_ref().map(|source| &source.project))
    }

    pub fn check_clone(&self, source: Option<&Name>) -> Result<(), ApiError> {
        self.rights.require(source.filter(|source| !self.rights.covers(source)).map(|source| {
            let what = format!("project {source} is not the token's");
            Need::new("--clone-from", what, Kind::Clone.of(source))
        }))
    }

    /// Checks a deployment once it has the cluster's names.
    pub fn check_resolved(&self, resolution: &Resolution, images: &Images) -> Result<(), ApiError> {
        let (record, deployment) = (&resolution.resolved.record, &resolution.resolved.deployment);
        let claims = Claims::new(*self, &record.name);
        let references = References::new(self.view, record, Some(&resolution.history));
        let mut needs = [claims.endpoints(&record.endpoints), references.of_record()].concat();
        for draft in &deployment.services {
            let layout =
                draft.engine.container().and_then(|own| images.get(&own.image)?.as_ref().ok());
            let own = [
                references.of_draft(draft),
                claims.of_engine(&draft.engine),
                settings::of_engine(&draft.engine),
                settings::image_volumes(draft, layout.map_or(&[], |layout| &layout.volumes)),
            ];
            let key = key_of(record, &draft.name);
            needs.extend(own.into_iter().flatten().map(|need| need.of_service(key)));
        }
        for route in &deployment.routes {
            let own = claims.route(&route.key).into_iter();
            let own = own.chain(references.of_route(&route.service, route.certificate.as_ref()));
            needs.extend(own.map(|need| need.of_service(key_of(record, &route.service))));
        }
        needs.extend(references.of_declarations(deployment));
        needs.extend(claims.new_volumes(record));
        self.rights.require(needs)?;
        // Each member of a set has a host or a port of its own.
        let services = self.view.services().map(|it| (it.name.clone(), it.spec.clone())).collect();
        let routes = routes_of_members(deployment, &Existing { services, ..Existing::default() })?;
        self.rights.require(
            routes
                .iter()
                .filter_map(|route| Some(claims.route(&route.key)?.of_service(&route.service))),
        )
    }

    /// A token that enters or changes a project has all that its services have. So they must be within its rights,
    /// whoever has deployed them.
    pub fn check_deployed(&self, project: &Name) -> Result<(), ApiError> {
        self.rights.require_project(project)?;
        let definitions = Definitions::read(self.view, project);
        self.check_definitions(&definitions, "as deployed")?;
        // While an update waits, commands reach the previous definition.
        let claims = Claims::new(*self, project);
        for spec in definitions.specs().filter_map(|spec| fallback(self.view, spec)) {
            let key = key_of(&definitions.project, unit(&spec));
            let needs = [settings::of_engine(&spec.engine), claims.of_engine(&spec.engine)];
            let marked = |need: Need| Need { key: format!("{} (as it runs)", need.key), ..need };
            self.rights
                .require(needs.into_iter().flatten().map(|need| marked(need.of_service(key))))?;
        }
        Ok(())
    }

    /// Checks stored definitions. `when` says which they are.
    pub fn check_definitions(&self, definitions: &Definitions, when: &str) -> Result<(), ApiError> {
        let record = &definitions.project;
        let claims = Claims::new(*self, &record.name);
        let references = References::new(self.view, record, definitions.history.as_ref());
        let services = || definitions.services.values().map(|service| &service.spec);
        // The record keeps the endpoints and volumes of services that are gone.
        let mut endpoints = record.endpoints.clone();
        endpoints.retain(|key, _| services().any(|spec| key_of(record, unit(spec)) == key));
        let mut needs = claims.endpoints(&endpoints);
        for spec in services() {
            let own = [
                settings::of_engine(&spec.engine),
                claims.of_engine(&spec.engine),
                references.of_spec(spec, definitions),
            ];
            let key = key_of(record, unit(spec));
            needs.extend(own.into_iter().flatten().map(|need| need.of_service(key)));
        }
        for route in definitions.active_routes() {
            needs.extend(claims.route(&route.spec.key).map(|need| need.of_service(&route.service)));
        }
        let marked = |need: Need| Need { key: format!("{} ({when})", need.key), ..need };
        self.rights.require(needs.into_iter().map(marked))
    }

    /// Checks what a one-off container of a project would use.
    pub fn check_references(&self, project: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
        let present = Definitions::read(self.view, project);
        let references = References::new(self.view, &present.project, present.history.as_ref());
        let key = key_of(&present.project, unit(spec));
        self.rights.require(
            references.of_spec(spec, &present).into_iter().map(|need| need.of_service(key)),
        )
    }

    /// A further mount of a one-off container may lie above a `VOLUME` of its image.
    pub fn check_added_mount(&self) -> Result<(), ApiError> {
        let what = "the image may declare a volume inside this one";
        self.rights.require([Need::new("--volume", what, Kind::Key.of(settings::SUBPATH))])
    }

    /// Checks a route that is added by hand.
    pub fn check_route(
        &self,
        project: &Name,
        key: &RouteKey,
        certificate: Option<&SecretName>,
    ) -> Result<(), ApiError> {
        let record = Definitions::read(self.view, project).project;
        let references = References::new(self.view, &record, None);
        let secret = certificate.and_then(|name| references.secret("--certificate", name));
        self.rights.require(Claims::new(*self, project).route(key).into_iter().chain(secret))
    }

    /// Checks a one-off container that the client has derived from a definition of this agent. It may differ only in
    /// its labels, its Docker settings and by fewer mounts.
    pub fn check_run(
        &self,
        project: &Name,
        defined: &ServiceSpec,
        spec: &ServiceSpec,
        container_name: Option<&str>,
    ) -> Result<(), ApiError> {
        let mut needs = settings::of_engine(&spec.engine);
        needs.extend(settings::run_changes(defined, spec));
        needs.extend(
            container_name.and_then(|name| Claims::new(*self, project).container_name(name)),
        );
        let record = Definitions::read(self.view, project).project;
        let key = key_of(&record, unit(defined));
        self.rights.require(needs.into_iter().map(|need| need.of_service(key)))
    }

    pub fn check_policy(
        &self,
        volume: &Name,
        policy: &flocker_manifest::PolicyDraft,
    ) -> Result<(), ApiError> {
        self.rights.require(settings::hooks(volume, policy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_has_each_grant_as_one_word() {
        let token = Name::new("ci").expect("a name");
        let rights = Rights { token, projects: Vec::new(), grants: vec![Kind::Port.of(80)] };
        let need = |grant| Need::new("key", "what", grant);
        assert!(rights.require([need(Kind::Port.of(80))]).is_ok());
        let error = rights.require([need(Kind::Path.of("/a'; id")), need(Kind::Port.of(81))]);
        let hint = error.expect_err("refused").hint;
        assert!(hint.ends_with(r"grant ci 'path=/a'\''; id' port=81"), "{hint}");
    }
}
