//! Chooses the mesh's name for a service, volume or secret of a project.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use flocker_base::Name;
use flocker_documents::ApiError;

use super::super::bad;
use super::{Resolver, Scope};

/// The longest generated name. It leaves room for the number of a set's member.
const MAX_GENERATED: usize = Name::MAX_LEN - "-1000".len();
/// Hexadecimal digits of the hash in a shortened name.
const HASH_DIGITS: usize = 8;

/// Who has a name in the mesh, apart from the project itself.
#[derive(Clone, Copy, Debug)]
pub(super) enum Usage<'a> {
    Free,
    /// A record of no project, which can be adopted.
    Unowned,
    /// A record of no project that another application uses.
    InUse,
    /// This other project.
    Owned(&'a Name),
}

impl<'a> Usage<'a> {
    pub(super) fn of(owner: Option<&'a Name>, exists: bool) -> Self {
        owner.map_or(if exists { Self::Unowned } else { Self::Free }, Self::Owned)
    }
}

/// A name in the mesh.
pub(super) struct Choice<N> {
    pub(super) name: N,
    /// Whether the project takes over an existing record with it.
    pub(super) adopted: bool,
    pub(super) warning: Option<String>,
}

impl<'a> Resolver<'a> {
    /// The name that `table` remembers for `key`, or else the first available of `key`, `PROJECT-key`
    /// and `PROJECT-key-HASH`.
    pub(super) fn choose<N: Clone + Display + FromStr + Ord>(
        &self,
        kind: &str,
        key: &N,
        table: &BTreeMap<N, N>,
        in_file: &[&N],
        usage: impl Fn(&N) -> Usage<'a>,
    ) -> Result<Choice<N>, ApiError> {
        let project = &self.record.name;
        if let Some(name) = table.get(key) {
            // Two nodes can give a name away at the same time, and a set can grow into another's names.
            if let Usage::Owned(other) = usage(name) {
                let text = format!("projects {project} and {other} both claim {kind} {name}");
                return Err(bad(text).hint(format!(
                    "rename it in the file, or release the name: flocker down -p {project} (or -p {other}, \
                     if project {project} had the name first)"
                )));
            }
            return Ok(Choice { name: name.clone(), adopted: false, warning: None });
        }
        let qualified = format!("{project}-{key}");
        let generated = [fit(&qualified), hashed(&qualified)];
        let generated = generated.iter().filter_map(|text| text.parse::<N>().ok());
        let generated = generated.filter(|name| !in_file.contains(&name));
        // The plain name is the source's, even while that is down or has yet to deploy it.
        let may_be_plain = self.scope == Scope::Cluster && self.record.cloned_from.is_none();
        let plain = may_be_plain.then(|| key.clone());
        for name in plain.into_iter().chain(generated) {
            let adopted = match usage(&name) {
                _ if table.values().any(|it| *it == name) => continue,
                Usage::Free => false,
                Usage::Unowned if self.adopts().unwrap_or(name == *key) => true,
                _ => continue,
            };
            let is_news = name != *key && may_be_plain;
            let warning = is_news.then(|| match usage(key) {
                Usage::Owned(other) => format!(
                    "{kind} {key} is named {name}, because project {other} has its own {key}; to \
                     update that project instead, deploy with -p {other}"
                ),
                _ => format!("{kind} {key} is named {name}, because the name {key} is in use"),
            });
            return Ok(Choice { name, adopted, warning });
        }
        Err(bad(format!("{kind} {key}: the names {key} and {qualified} are in use"))
            .hint("rename it in the file, or choose another project name with -p"))
    }
}

/// The text, shortened with a hash if it is too long for a name.
pub(super) fn fit(text: &str) -> String {
    if text.len() <= MAX_GENERATED { text.to_owned() } else { hashed(text) }
}

fn hashed(text: &str) -> String {
    let start: String = text.chars().take(MAX_GENERATED - HASH_DIGITS - 1).collect();
    let hash = blake3::hash(text.as_bytes()).to_hex();
    format!("{start}-{}", &hash.as_str()[..HASH_DIGITS])
}

/// The name of a set's member, or of its volume.
pub(super) fn numbered(name: &Name, number: u16) -> Option<Name> {
    Name::new(format!("{name}-{number}")).ok()
}
