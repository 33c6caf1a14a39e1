//! Marks the services that seem to replicate one another. The agent decides whether they become members.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use flocker_base::Name;
use flocker_model::ContainerOptions;

use super::mounts::{Mounts, Source};
use super::networks::Membership;
use super::service::Service;
use crate::policy::FIXED_PRIMARY;
use crate::project::{LocalFiles, Origin};
use crate::recognition::{Candidate, Cluster, Doubt, Guess, Survey};

/// The largest configuration file, and the most that are read for one service or from one directory.
const MAX_FILE_BYTES: u64 = 256 << 10;
const MAX_FILES: usize = 32;
/// A mounted directory may hold data, so only its files with these extensions are read.
const EXTENSIONS: [&str; 15] = [
    "cfg",
    "cnf",
    "conf",
    "config",
    "hcl",
    "ini",
    "js",
    "json",
    "properties",
    "sh",
    "sql",
    "toml",
    "xml",
    "yaml",
    "yml",
];
/// The most services that are named in the advice on one doubtful cluster.
const MAX_ADVISED: usize = 32;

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
    let path = match source {
        Source::Local(path) | Source::Config(LocalFiles { origin: Origin::Path(path), .. }) => {
            path.as_path()
        }
        Source::Config(LocalFiles { origin: Origin::Content(text), .. }) => {
            return vec![text.clone()];
        }
        Source::Volume { .. } | Source::Host(..) => return Vec::new(),
    };
    let Ok(entries) = fs::read_dir(path) else { return Vec::from_iter(text(path)) };
    let is_known = |path: &PathBuf| {
        path.extension().is_some_and(|own| EXTENSIONS.iter().any(|known| own == *known))
    };
    let sorted: BTreeSet<_> =
        entries.flatten().map(|entry| entry.path()).filter(is_known).collect();
    sorted.iter().take(MAX_FILES).filter_map(|path| text(path)).collect()
}

/// Whether the file says how the primary is chosen.
fn states_role(options: &ContainerOptions) -> bool {
    options.label(FIXED_PRIMARY).is_some() || options.behaviour().primary.is_some()
}

/// Marks the recognized services, and returns what is left to [`attach`].
pub(super) fn mark(
    services: &mut BTreeMap<Name, Service>,
    mounts: &BTreeMap<Name, Mounts>,
    networks: &BTreeMap<Name, Membership>,
    jobs: &BTreeSet<Name>,
) -> BTreeMap<Name, Guess> {
    let candidates = services.iter_mut().filter_map(|(name, Service { draft, .. })| {
        let opts_out = draft.engine.options().behaviour().member_of.as_deref() == Some("");
        let settings = (&draft.command[..], &draft.environment);
        let instances = draft.instances.unwrap_or(1).into();
        let endpoints = &networks.get(name)?.endpoints;
        let mut candidate =
            Candidate::of(endpoints, draft.engine.container()?, settings, instances)
                .eligible(!opts_out && !jobs.contains(name));
        let files = mounts.get(name)?.own.iter().flat_map(|mount| texts(&mount.source));
        files.take(MAX_FILES).for_each(|text| candidate.add_file(&text));
        Some(((name, draft.engine.options_mut()?), candidate))
    });
    let ((names, mut options), candidates): ((Vec<_>, Vec<_>), Vec<_>) = candidates.unzip();
    let survey = Survey::of(&candidates);
    let mut guesses: BTreeMap<Name, Guess> = BTreeMap::new();
    let mut counts = BTreeMap::new();
    let mut marked = BTreeSet::new();
    let mut groups = Vec::new();
    for Cluster { kind, members, doubt } in survey.clusters() {
        let has_roles = members.iter().any(|index| states_role(options[*index]));
        let doubt = doubt.filter(|doubt| *doubt != Doubt::Unelected || !has_roles);
        let name = match *counts.entry(kind.clone()).and_modify(|count| *count += 1).or_insert(1) {
            1 => kind,
            number => format!("{kind}-{number}"),
        };
        let listed: Vec<Name> =
            members.iter().take(MAX_ADVISED).map(|index| names[*index].clone()).collect();
        for &index in members.iter().filter(|index| marked.insert(**index)) {
            // The likely ones get their own files too, so that the advice can be taken later.
            if matches!(doubt, None | Some(Doubt::Unnamed | Doubt::Unelected)) {
                options[index]
                    .change_behaviour(|own| own.recognized = Some((name.clone(), members.len())));
            }
            if let Some(doubt) = doubt {
                let guess = guesses.entry(names[index].clone()).or_default();
                guess.doubt = Some((doubt, name.clone(), listed.clone()));
            }
        }
        // Doubtful servers may be members since an earlier deployment.
        groups.push(members);
    }
    let mut declared: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, own) in options.iter().enumerate() {
        if let Some(name) = own.member_of() {
            declared.entry(name).or_default().push(index);
        }
    }
    for members in declared.into_values().chain(groups) {
        let has_roles = members.iter().any(|index| states_role(options[*index]));
        if !has_roles && survey.is_unelected_set(&members) {
            for index in &members {
                guesses.entry(names[*index].clone()).or_default().is_unelected = true;
            }
        }
        let Some(primary) = survey.fixed_primary(&members) else { continue };
        for index in members {
            let guess = guesses.entry(names[index].clone()).or_default();
            guess.primary.get_or_insert_with(|| names[primary].clone());
        }
    }
    guesses
}

/// This must follow the last change of the services' behaviour.
pub(super) fn attach(services: &mut BTreeMap<Name, Service>, guesses: &BTreeMap<Name, Guess>) {
    for (name, Service { draft, .. }) in services {
        if let Some((guess, options)) = guesses.get(name).zip(draft.engine.options_mut()) {
            guess.attach(options);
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
