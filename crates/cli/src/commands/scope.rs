//! Finds the project that a command is run in, and resolves its arguments there with [`names`].

use flocker_api::{ApiError, ClusterNames, ErrorCode};
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_manifest::ManifestError;
use flocker_manifest::loader::{self, LoadError};

use super::deploy::{options, refusal};
use super::{Context, NOTHING_CHANGED, READING, unless_interrupted};
use crate::error;
use crate::names::{self, Kind, Resolved, Scope, Spelled};
use crate::output::{self, Ended};

/// What a command does with what it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    Read,
    /// It runs a program there, which owns the standard output.
    Enter,
    Change,
    /// It removes something or takes it back in time, so its name must not be ambiguous.
    Destroy,
}

impl Context {
    /// The project of `-p`, of `COMPOSE_PROJECT_NAME`, or of the Compose file here or above.
    pub(super) fn scope(&self) -> Result<Scope, Ended> {
        let variable = std::env::var("COMPOSE_PROJECT_NAME").ok().filter(|name| !name.is_empty());
        let given = self.global.project_name.clone().or(variable);
        let options = match options(given.as_deref()) {
            Ok(options) => options,
            // A directory that no longer exists is no project's.
            Err(_) if given.is_none() => return Ok(Scope::Cluster),
            Err(error) => return Err(error.into()),
        };
        let name = || loader::name(&options).map_err(|error| refusal(self, error));
        if given.is_some() {
            return name().map(Scope::Named);
        }
        match loader::directory(&options) {
            Ok(path) => {
                Ok(Scope::Directory { project: name()?, path: path.to_string_lossy().into_owned() })
            }
            Err(ManifestError::Missing(_)) => Ok(Scope::Cluster),
            Err(error) => Err(error::of_manifest(&error).into()),
        }
    }

    pub(crate) async fn names(&self) -> Result<ClusterNames, ApiError> {
        unless_interrupted(self.client(READING).names(), NOTHING_CHANGED).await
    }

    /// The project that a command such as `ps` is about. It must be deployed.
    pub(super) async fn project(&self) -> Result<(Name, ClusterNames), Ended> {
        let scope = self.scope()?;
        let (Scope::Named(name) | Scope::Directory { project: name, .. }) = &scope else {
            return Err(refusal(
                self,
                LoadError::File(ManifestError::Missing("compose.yaml".into())),
            ));
        };
        let all = self.names().await?;
        names::project_of(&all, &scope)?.ok_or_else(|| names::unknown_project(&all, name))?;
        Ok((name.clone(), all))
    }

    /// Keeps the entries of a list that belong to the project of `-p`, if that is given.
    pub(super) async fn retain_own<T>(
        &self,
        list: &mut Vec<T>,
        kind: Kind,
        name: fn(&T) -> &str,
    ) -> Result<(), Ended> {
        if self.global.project_name.is_some() {
            let (project, all) = self.project().await?;
            list.retain(|entry| names::belongs_to(&all, &project, kind, name(entry)));
        }
        Ok(())
    }

    /// Resolves a name, and names its project unless the command only reads.
    pub(super) async fn resolve(&self, spelled: &Spelled, usage: Use) -> Result<Resolved, Ended> {
        let all = self.names().await?;
        let is_unscoped = spelled.is_cluster_wide()
            || (all.projects.is_empty() && self.global.project_name.is_none());
        let found = names::resolve(
            &all,
            &if is_unscoped { Scope::Cluster } else { self.scope()? },
            spelled,
        )?;
        if usage == Use::Destroy && found.is_ambiguous {
            let projects: Vec<&str> = found.claimants.iter().map(Name::as_str).collect();
            let error = ApiError::new(ErrorCode::Usage, "several projects use that name");
            return Err(error.hint(format!("specify one with -p: {}", projects.join(", "))).into());
        }
        match (&found.project, usage) {
            (Some(project), Use::Change | Use::Destroy) => self.announce(project)?,
            // A script may read both streams of the program, so it is told only if there is a doubt.
            (Some(project), Use::Enter)
                if !self.quiet() && (output::has_terminal() || all.projects.len() > 1) =>
            {
                output::note(&format!("Project {project}"));
            }
            _ => {}
        }
        Ok(found)
    }

    /// The cluster-wide name of a service or a secret, or of a volume or its group.
    pub(super) async fn name_of<T: std::str::FromStr>(
        &self,
        spelled: &Spelled,
        usage: Use,
    ) -> Result<T, Ended> {
        let found = self.resolve(spelled, usage).await?;
        if let Some(member) =
            found.member.as_ref().filter(|_| found.has_siblings && !self.quiet() && !self.json())
        {
            let group: Name = found.name()?;
            output::note(&format!(
                "note: this concerns all of group {group}, which has the volume in {member}/"
            ));
        }
        Ok(found.name()?)
    }

    /// Names the project that a command changes, above its result and in its confirmations.
    pub(super) fn announce(&self, project: &Name) -> Result<(), Ended> {
        *locked(&self.project) = Some(project.clone());
        if self.json() || self.quiet() {
            Ok(())
        } else {
            output::result(&format!("Project {project}\n"))
        }
    }
}
