//! Marks the services that seem to replicate one another. The agent decides whether they become members.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use flocker_base::Name;

use super::mounts::{Mounts, Source};
use super::networks::Membership;
use super::service::Service;
use crate::project::{LocalFiles, Origin};
use crate::recognition::{Candidate, recognize};

/// The largest configuration file, and the most that are read for one service or from one directory.
const MAX_FILE_BYTES: u64 = 256 << 10;
const MAX_FILES: usize = 32;
/// A mounted directory may hold data, so only its files with these extensions are read.
const EXTENSIONS: [&str; 11] =
    ["cfg", "cnf", "conf", "hcl", "json", "properties", "sh", "sql", "xml", "yaml", "yml"];

fn is_small_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| it.is_file() && (1..=MAX_FILE_BYTES).contains(&it.len()))
}

/// A file that cannot be read is reported when it is deployed.
fn text(path: &Path) -> Option<String> {
    let (file, mut bytes) = (is_small_file(path).then(|| File::open(path))?.ok()?, Vec::new());
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn texts(source: &Source) -> Vec<String> {
    match source {
        Source::Local(path) | Source::Config(LocalFiles { origin: Origin::Path(path), .. }) => {
            let Ok(entries) = fs::read_dir(path) else { return Vec::from_iter(text(path)) };
            let is_known = |it: &PathBuf| {
                it.extension().is_some_and(|own| EXTENSIONS.iter().any(|it| own == *it))
            };
            let sorted: BTreeSet<_> =
                entries.flatten().map(|it| it.path()).filter(is_known).collect();
            sorted.iter().take(MAX_FILES).filter_map(|it| text(it)).collect()
        }
        Source::Config(LocalFiles { origin: Origin::Content(text), .. }) => vec![text.clone()],
        Source::Volume { .. } | Source::Host(..) => Vec::new(),
    }
}

pub(super) fn mark(
    services: &mut BTreeMap<Name, Service>,
    mounts: &BTreeMap<Name, Mounts>,
    networks: &BTreeMap<Name, Membership>,
    jobs: &BTreeSet<Name>,
) {
    let candidates = services.iter_mut().filter_map(|(name, Service { draft, .. })| {
        let opts_out = draft.engine.options().behaviour().member_of.as_deref() == Some("");
        let container = draft.engine.container().filter(|_| !opts_out && !jobs.contains(name))?;
        let (settings, instances) =
            ((&draft.command[..], &draft.environment), draft.instances.unwrap_or(1));
        let mut candidate =
            Candidate::new(&networks.get(name)?.endpoints, container, settings, instances.into())?;
        let files = mounts.get(name)?.own.iter().flat_map(|it| texts(&it.source));
        files.take(MAX_FILES).for_each(|it| candidate.add_file(&it));
        Some((draft.engine.options_mut()?, candidate))
    });
    let (mut options, candidates): (Vec<_>, Vec<_>) = candidates.unzip();
    let mut counts = BTreeMap::new();
    for (kind, members) in recognize(&candidates) {
        let name = match *counts.entry(kind).and_modify(|count| *count += 1).or_insert(1) {
            1 => kind.to_owned(),
            number => format!("{kind}-{number}"),
        };
        for index in &members {
            options[*index]
                .change_behaviour(|it| it.recognized = Some((name.clone(), members.len())));
        }
    }
}

/// The configuration files that several members, and no other service, mount. If one is writable, a volume
/// for it would keep them all on one node, so each gets its own copy.
pub(super) fn copied_files(
    services: &BTreeMap<Name, Service>,
    mounts: &BTreeMap<Name, Mounts>,
) -> BTreeSet<PathBuf> {
    let mut users: BTreeMap<&PathBuf, BTreeSet<&Name>> = BTreeMap::new();
    for (name, mounts) in mounts {
        for wanted in &mounts.own {
            if let Source::Local(path) = &wanted.source {
                users.entry(path).or_default().insert(name);
            }
        }
    }
    let is_member = |name: &&Name| {
        let options = services[*name].draft.engine.options();
        options.member_of().is_some() || options.behaviour().recognized.is_some()
    };
    users.retain(|path, names| {
        names.len() > 1 && names.iter().all(is_member) && is_small_file(path)
    });
    users.into_keys().cloned().collect()
}
