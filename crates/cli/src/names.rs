//! Decides which service, volume or secret a name on the command line means. Pure.
//!
//! In a project's directory, or with `-p`, a name is that of the project's file. Elsewhere, and after
//! a leading `/`, it is the cluster-wide name.

use std::fmt;
use std::str::FromStr;

use flocker_api::{ApiError, ClusterNames, ErrorCode, ProjectNames};
use flocker_base::Name;
use flocker_manifest::did_you_mean;
use flocker_model::SecretName;

/// A name as the user wrote it. Commands have to resolve it to learn what it means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spelled {
    text: String,
    kind: Kind,
    is_cluster_wide: bool,
}

/// What a name is of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Service,
    Volume,
    Secret,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Service => "service",
            Self::Volume => "volume",
            Self::Secret => "secret",
        })
    }
}

/// A Compose name as the cluster writes it: in lower case, with `-` for `_` and `.`.
pub(crate) fn normalize(written: &str) -> Result<Name, String> {
    Name::new(written.to_ascii_lowercase().replace(['_', '.'], "-"))
        .map_err(|error| error.to_string())
}

impl Spelled {
    pub fn service(written: &str) -> Result<Self, String> {
        Self::parse(written, Kind::Service, |text| normalize(text).map(|name| name.to_string()))
    }

    /// A volume can also be the relative path of a bind mount.
    pub fn volume(written: &str) -> Result<Self, String> {
        if written == "." || written.starts_with("./") || written.starts_with("../") {
            let text = written.trim_end_matches('/').to_owned();
            return Ok(Self { text, kind: Kind::Volume, is_cluster_wide: false });
        }
        Self::parse(written, Kind::Volume, |text| normalize(text).map(|name| name.to_string()))
    }

    pub(super) fn secret(written: &str) -> Result<Self, String> {
        Self::parse(written, Kind::Secret, |text| {
            SecretName::new(text).map(|name| name.to_string()).map_err(|error| error.to_string())
        })
    }

    /// The service of this cluster-wide name.
    pub(super) fn cluster_service(name: &Name) -> Self {
        Self { text: name.to_string(), kind: Kind::Service, is_cluster_wide: true }
    }

    fn parse(
        written: &str,
        kind: Kind,
        check: fn(&str) -> Result<String, String>,
    ) -> Result<Self, String> {
        let plain = written.strip_prefix('/');
        Ok(Self { text: check(plain.unwrap_or(written))?, kind, is_cluster_wide: plain.is_some() })
    }

    pub(super) const fn is_cluster_wide(&self) -> bool {
        self.is_cluster_wide
    }

    fn is_path(&self) -> bool {
        self.text.starts_with('.')
    }
}

impl fmt::Display for Spelled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Where a command looks names up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    /// The project that `-p` or `COMPOSE_PROJECT_NAME` names.
    Named(Name),
    /// The project of the Compose file in this directory.
    Directory {
        project: Name,
        path: String,
    },
}

/// What a name means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The cluster-wide name.
    name: String,
    /// The directory in that volume, if the name is of a group's member.
    pub member: Option<Name>,
    /// Whether that group has other members.
    pub has_siblings: bool,
    /// The project that it belongs to.
    pub project: Option<Name>,
    /// The projects that have this name in their files.
    pub(super) claimants: Vec<Name>,
    /// Whether it was chosen among those by no more than its cluster-wide name.
    pub(super) is_ambiguous: bool,
}

impl Resolved {
    pub fn name<T: FromStr>(&self) -> Result<T, ApiError> {
        self.name.parse().map_err(|_invalid| {
            ApiError::new(
                ErrorCode::Usage,
                format!("'{}' is not a valid name", self.name.escape_debug()),
            )
        })
    }
}

/// A line of a project's table of names.
#[derive(Clone, Debug)]
struct Entry<'a> {
    project: &'a Name,
    key: String,
    name: String,
    member: Option<&'a Name>,
    path: Option<&'a str>,
    /// The volume's `name`.
    given: Option<&'a Name>,
    /// Whether it is another project's volume.
    is_borrowed: bool,
}

fn entries(project: &ProjectNames, kind: Kind) -> Vec<Entry<'_>> {
    let plain = |key: &dyn fmt::Display, name: &dyn fmt::Display| Entry {
        project: &project.name,
        key: key.to_string(),
        name: name.to_string(),
        member: None,
        path: None,
        given: None,
        is_borrowed: false,
    };
    match kind {
        Kind::Service => project.services.iter().map(|(key, name)| plain(key, name)).collect(),
        Kind::Secret => project.secrets.iter().map(|(key, name)| plain(key, name)).collect(),
        Kind::Volume => {
            let volumes = project.volumes.iter().map(|(key, location)| Entry {
                project: location.owner.as_ref().unwrap_or(&project.name),
                member: location.member.as_ref(),
                path: location.path.as_deref(),
                given: location.name.as_ref(),
                is_borrowed: location.owner.is_some(),
                ..plain(key, &location.volume)
            });
            volumes.collect()
        }
    }
}

/// The names of one kind in a cluster.
struct Table<'a> {
    names: &'a ClusterNames,
    kind: Kind,
}

impl<'a> Table<'a> {
    fn exists(&self, name: &str) -> bool {
        let name = Name::new(name);
        match self.kind {
            Kind::Service => name.is_ok_and(|name| self.names.services.contains(&name)),
            Kind::Volume => name.is_ok_and(|name| self.names.volumes.contains(&name)),
            Kind::Secret => true,
        }
    }

    fn owned(&self) -> impl Iterator<Item = Entry<'a>> {
        self.names
            .projects
            .iter()
            .flat_map(|project| entries(project, self.kind))
            .filter(|entry| !entry.is_borrowed)
    }

    /// The entry of a set's member, such as `db-2`, if `of_set` finds its set.
    fn numbered(
        &self,
        text: &str,
        of_set: impl Fn(&str) -> Option<Entry<'a>>,
    ) -> Option<Entry<'a>> {
        let (set, number) =
            text.rsplit_once('-').filter(|(_, number)| number.parse::<u16>().is_ok())?;
        let set = of_set(set).filter(|set| !self.exists(&set.name))?;
        let name = format!("{}-{number}", set.name);
        let is_others =
            self.owned().any(|entry| entry.name == name && entry.project != set.project);
        (!is_others).then_some(Entry { name, ..set })
    }

    /// What a project's file calls so.
    fn by_key(&self, project: &'a ProjectNames, text: &str) -> Option<Entry<'a>> {
        let all = entries(project, self.kind);
        let key = |text: &str| all.iter().find(|entry| entry.key == text).cloned();
        let given = || {
            all.iter().find(|entry| entry.given.is_some_and(|name| name.as_str() == text)).cloned()
        };
        let path = text.strip_prefix("./").unwrap_or(text.trim_start_matches('.'));
        let is_path = |entry: &&Entry<'_>| entry.path.is_some_and(|own| own == text || own == path);
        let by_path = || all.iter().find(is_path).filter(|_| text.starts_with('.')).cloned();
        let member = self.numbered(text, key).filter(|entry| entry.member.is_some());
        member
            .or_else(|| key(text))
            .or_else(given)
            .or_else(by_path)
            .or_else(|| self.numbered(text, key))
    }

    /// What `PROJECT-KEY` means.
    fn qualified(&self, project: &'a ProjectNames, text: &str) -> Option<Entry<'a>> {
        self.by_key(project, text.strip_prefix(project.name.as_str())?.strip_prefix('-')?)
    }

    /// The whole record of this cluster-wide name, if a project has it.
    fn by_name(&self, text: &str) -> Option<Entry<'a>> {
        let direct = |text: &str| self.owned().find(|entry| entry.name == text);
        direct(text)
            .or_else(|| self.numbered(text, direct))
            .map(|entry| Entry { member: None, ..entry })
    }

    /// What a name means outside any project.
    fn cluster_wide(&self, text: &str) -> Option<Entry<'a>> {
        if self.exists(text) {
            return self.by_name(text);
        }
        let mut qualified =
            self.names.projects.iter().filter_map(|project| self.qualified(project, text));
        qualified.next().filter(|_| qualified.next().is_none()).or_else(|| self.by_name(text))
    }
}

/// The project that a scope selects, if it is deployed.
///
/// # Errors
/// If `-p` names none, or the directory's name and its last deployment point to different ones.
pub(crate) fn project_of<'a>(
    names: &'a ClusterNames,
    scope: &Scope,
) -> Result<Option<&'a ProjectNames>, ApiError> {
    let find = |name: &Name| names.projects.iter().find(|project| project.name == *name);
    match scope {
        Scope::Cluster => Ok(None),
        Scope::Named(name) => find(name).map(Some).ok_or_else(|| unknown_project(names, name)),
        Scope::Directory { project, path } => {
            let elsewhere =
                find(project).and_then(|own| own.directory.as_ref()).filter(|own| *own != path);
            let Some((elsewhere, other)) = elsewhere.zip(deployed_from(names, path).next()) else {
                return Ok(find(project));
            };
            let text = format!(
                "project {project} was deployed from {elsewhere}, and this directory as project {}",
                other.name
            );
            Err(ApiError::new(ErrorCode::Usage, text).hint("specify one with -p"))
        }
    }
}

fn deployed_from<'a>(
    names: &'a ClusterNames,
    path: &str,
) -> impl Iterator<Item = &'a ProjectNames> {
    names.projects.iter().filter(move |project| project.directory.as_deref() == Some(path))
}

pub(crate) fn unknown_project(names: &ClusterNames, name: &Name) -> ApiError {
    let all: Vec<&str> = names.projects.iter().map(|project| project.name.as_str()).collect();
    let hint = match all.join(", ") {
        all if all.is_empty() => "create one with 'flocker deploy'".to_owned(),
        all => format!("specify one with -p: {all}"),
    };
    ApiError::not_found(format!("project {name} not found")).hint(hint)
}

/// Resolves a name. One that no project has is left for the agent to find.
///
/// # Errors
/// If the scope's project does not have the name, and it would mean another project's record.
pub fn resolve(
    names: &ClusterNames,
    scope: &Scope,
    spelled: &Spelled,
) -> Result<Resolved, ApiError> {
    let (table, text) = (Table { names, kind: spelled.kind }, spelled.text.as_str());
    let scope = if spelled.is_cluster_wide { &Scope::Cluster } else { scope };
    let project = project_of(names, scope)?;
    let own = project.and_then(|project| {
        let whole = || table.by_name(text).filter(|entry| *entry.project == project.name);
        table.by_key(project, text).or_else(|| table.qualified(project, text)).or_else(whole)
    });
    let is_own = own.is_some();
    let found = own.or_else(|| table.cluster_wide(text));
    // Projects read external secrets, which belong to none.
    let is_outside =
        matches!(scope, Scope::Named(_)) && spelled.kind != Kind::Secret && table.exists(text);
    if !is_own
        && (spelled.is_path()
            || is_outside
            || found.as_ref().is_some_and(|entry| !is_allowed(names, scope, text, entry)))
    {
        return Err(refusal(scope, project, spelled, found.as_ref()));
    }
    let claims = |project: &&ProjectNames| {
        table.by_key(project, text).is_some_and(|own| table.exists(&own.name))
    };
    let claimants: Vec<Name> =
        names.projects.iter().filter(claims).map(|project| project.name.clone()).collect();
    let is_ambiguous = !is_own && !spelled.is_cluster_wide && claimants.len() > 1;
    let Some(found) = found else {
        let name = text.to_owned();
        return Ok(Resolved {
            name,
            member: None,
            has_siblings: false,
            project: None,
            claimants,
            is_ambiguous,
        });
    };
    let is_in_group = |entry: &Entry<'_>| {
        entry.name == found.name
            || (!table.exists(&entry.name) && found.name.starts_with(&entry.name))
    };
    let is_sibling = |entry: Entry<'_>| {
        entry.member.is_some() && entry.member != found.member && is_in_group(&entry)
    };
    Ok(Resolved {
        has_siblings: found.member.is_some() && table.owned().any(is_sibling),
        member: found.member.cloned(),
        project: Some(found.project.clone()),
        name: found.name,
        claimants,
        is_ambiguous,
    })
}

/// Whether a name that the scope's project does not have may mean this record of another project.
fn is_allowed(names: &ClusterNames, scope: &Scope, text: &str, entry: &Entry<'_>) -> bool {
    let (project, path) = match scope {
        Scope::Cluster => return true,
        Scope::Named(_) => return false,
        Scope::Directory { project, path } => (project, path),
    };
    let find = |name: &Name| names.projects.iter().find(|own| own.name == *name);
    // The directory may have been deployed under another name, with `-p`.
    let is_from_here = deployed_from(names, path).map(|own| &own.name).eq([entry.project])
        || find(entry.project).is_some_and(|owner| owner.directory.is_none());
    text.starts_with(&format!("{}-", entry.project)) || (find(project).is_none() && is_from_here)
}

fn refusal(
    scope: &Scope,
    project: Option<&ProjectNames>,
    spelled: &Spelled,
    found: Option<&Entry<'_>>,
) -> ApiError {
    let (kind, text) = (spelled.kind, spelled.text.escape_debug());
    let (Scope::Named(name) | Scope::Directory { project: name, .. }) = scope else {
        let text = format!("{text} is a path, which means a volume only in a project");
        return ApiError::new(ErrorCode::Usage, text).hint("specify the project with -p");
    };
    let keys = project.map(|project| entries(project, kind)).unwrap_or_default();
    let near = did_you_mean(&spelled.text, keys.iter().map(|entry| entry.key.as_str()));
    let other = found.map(|found| format!("project {0} has one: add -p {0}", found.project));
    let other = other.or_else(|| {
        (!spelled.is_path()).then(|| format!("for the one of no project, write /{text}"))
    });
    let hint: Vec<String> = near.into_iter().chain(other).collect();
    ApiError::not_found(format!("project {name} has no {kind} {text}")).hint(hint.join(" "))
}

/// Whether a record of this cluster-wide name belongs to a project.
pub(crate) fn belongs_to(names: &ClusterNames, project: &Name, kind: Kind, name: &str) -> bool {
    Table { names, kind }.by_name(name).is_some_and(|entry| entry.project == project)
}

#[cfg(test)]
mod tests;
