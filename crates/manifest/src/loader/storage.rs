//! Decides what each mount of a project becomes: a replicated volume, deployed files, or a path of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flocker_base::Name;
use flocker_model::{InitialContent, Mount, MountSource, VolumePart};
use serde_json::json;

use super::diagnostics::Log;
use super::mounts::{Mounts, Source, Wanted};
use super::service::Service;
use super::translate::Definitions;
use super::volumes::Volumes;
use super::{members, name_of, section, service, shared};
use crate::log_directory::LogDirectory;
use crate::project::{self, FileMount, LocalFiles, Origin, Storage, VolumeSource};
use crate::{ServiceDraft, VolumeDraft, read};

/// Paths that a container may write to without keeping data on its node.
const SYSTEM_PATHS: [&str; 12] = [
    "/dev",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/usr/bin",
    "/var/lib/docker",
    "/var/run",
];

struct Assigner<'a> {
    volumes: Volumes,
    storage: Storage,
    defined: &'a Definitions,
    directory: &'a Path,
    /// The relative paths that some service may write to.
    writable: BTreeSet<PathBuf>,
    /// The files of which each service gets its own copy, if they are writable.
    copied: BTreeSet<PathBuf>,
    log: &'a mut Log,
}

/// Gives the services their mounts, and returns the project's volumes.
pub(super) fn assign(
    services: &mut BTreeMap<Name, Service>,
    mounts: &BTreeMap<Name, Mounts>,
    volumes: Volumes,
    (defined, directory): (&Definitions, &Path),
    log: &mut Log,
) -> (BTreeMap<Name, VolumeDraft>, Storage) {
    let writable =
        mounts.values().flat_map(|it| &it.own).filter_map(|wanted| match &wanted.source {
            Source::Local(path) if !wanted.read_only => Some(path.clone()),
            _ => None,
        });
    let (writable, storage) = (writable.collect(), Storage::default());
    let copied = members::copied_files(services, mounts);
    let mut assigner = Assigner { volumes, storage, defined, directory, writable, copied, log };
    let mut parts = BTreeMap::new();
    for (name, Service { draft, .. }) in services.iter_mut() {
        let wanted = assigner.with_borrowed(name, mounts);
        parts.insert(name.clone(), assigner.service(draft, &wanted));
    }
    let mut users: BTreeMap<&Name, BTreeSet<&Name>> = BTreeMap::new();
    for (name, (mount, _)) in
        parts.iter().flat_map(|(name, all)| all.iter().map(move |it| (name, it)))
    {
        if let Some(key) = mount.part().and_then(|it| it.member.as_ref()) {
            users.entry(key).or_default().insert(name);
        }
    }
    for (name, Service { draft, .. }) in services.iter_mut() {
        let is_shared = |key: &Name| users.get(key).is_some_and(|users| users.len() > 1);
        attach(draft, &parts[name], is_shared, assigner.log);
        choose_storage(draft, &parts[name], &assigner.volumes, assigner.log);
        choose_log_directory(draft, &parts[name], &assigner.volumes, assigner.log);
    }
    let storage = Storage { volumes: assigner.volumes.sources, ..assigner.storage };
    (assigner.volumes.drafts, storage)
}

/// Makes the storage of a service's volumes a part of its definition, so that a change is an update.
fn choose_storage(
    draft: &mut ServiceDraft,
    parts: &[(Mount, Wanted)],
    volumes: &Volumes,
    log: &mut Log,
) {
    for (mount, Wanted { line, path, .. }) in parts {
        let Some(is_plain) = mount.part().and_then(|it| volumes.plain.get(it.member.as_ref()?))
        else {
            continue;
        };
        match draft.engine.options_mut() {
            None => log.refuse(
                *line,
                path,
                "'storage' needs a service with 'image'",
                "remove the key from the volume",
            ),
            Some(options) if options.behaviour().plain_directory == Some(!is_plain) => {
                log.refuse(
                    *line,
                    path,
                    "the volumes of a service must have the same 'storage'",
                    "choose one",
                );
            }
            Some(options) => options.change_behaviour(|it| it.plain_directory = Some(*is_plain)),
        }
    }
}

/// Does the same for the `log-directory` of a volume that the service can write to.
fn choose_log_directory(
    draft: &mut ServiceDraft,
    parts: &[(Mount, Wanted)],
    volumes: &Volumes,
    log: &mut Log,
) {
    let mut chosen = None;
    for (mount, Wanted { line, path, .. }) in parts.iter().filter(|(mount, _)| !mount.read_only) {
        let Some(VolumePart { member: Some(key), subpath, .. }) = mount.part() else { continue };
        let Some(directory) = volumes.log_directories.get(key) else { continue };
        if directory == LogDirectory::OFF {
            if let Some(options) = draft.engine.options_mut().filter(|_| chosen.is_none()) {
                options.set_label(LogDirectory::LABEL, Some(directory.clone()));
            }
            continue;
        }
        let below = Path::new(directory).strip_prefix(subpath).ok().and_then(Path::to_str);
        let Some(below) = below.filter(|below| !below.is_empty()) else {
            log.note(*line, path, "the volume's 'log-directory' is not below this 'subpath'");
            continue;
        };
        if *chosen.get_or_insert(key) != key {
            let what = "only one volume of a service can have a 'log-directory'";
            log.refuse(*line, path, what, "choose one");
        } else if let Some(options) = draft.engine.options_mut() {
            let label = LogDirectory { mount: mount.target.clone(), path: below.to_owned() };
            options.set_label(LogDirectory::LABEL, serde_json::to_string(&label).ok());
        } else {
            let what = "'log-directory' needs a service with 'image'";
            log.refuse(*line, path, what, "remove the key from the volume");
        }
    }
}

/// Gives a service its volumes: in the form of release 0.1 if it has one plain volume to itself.
fn attach(
    draft: &mut ServiceDraft,
    parts: &[(Mount, Wanted)],
    is_shared: impl Fn(&Name) -> bool,
    log: &mut Log,
) {
    let Some((first, Wanted { line, path, .. })) = parts.first() else { return };
    let keys = || parts.iter().filter_map(|(mount, _)| mount.part()?.member.as_ref());
    if draft.engine.options().global {
        log.refuse(
            *line,
            path,
            "a global service cannot have a replicated volume",
            "use an absolute path outside the project's directory, 'tmpfs', or ':ro' for files",
        );
    } else if draft.instances > Some(1) {
        match keys().find(|key| is_shared(key)) {
            Some(key) => {
                let what =
                    format!("the service has several instances, and shares the volume '{key}'");
                log.refuse(
                    *line,
                    path,
                    what,
                    "a volume is on one node: define a service for each instance",
                );
            }
            None => log.note(*line, path, "each instance gets its own volume"),
        }
    }
    let is_whole =
        |part: &&VolumePart| part.subpath.is_empty() && part.initial == InitialContent::Image;
    let plain = first.part().filter(is_whole).and_then(|part| part.member.as_ref());
    match (
        plain.filter(|key| parts.len() == 1 && !first.read_only && !is_shared(key)),
        draft.engine.options_mut(),
    ) {
        (Some(key), _) => {
            (draft.volume, draft.volume_path) = (Some(key.clone()), first.target.clone());
        }
        (None, Some(options)) => {
            options.mounts = parts.iter().map(|(mount, _)| mount.clone()).collect();
        }
        (None, None) => {
            let what =
                "a service without 'image' can have only one named volume, and cannot share it";
            log.refuse(*line, path, what, "add 'image', or give it such a volume");
        }
    }
}

impl Assigner<'_> {
    /// A service's own mounts, then those of `volumes_from`, each with the service that defines it.
    fn with_borrowed(
        &mut self,
        name: &Name,
        mounts: &BTreeMap<Name, Mounts>,
    ) -> Vec<(Name, Wanted)> {
        let (mut all, mut seen) = (Vec::<(Name, Wanted)>::new(), BTreeSet::new());
        let mut left = vec![(name.clone(), false)];
        while let Some((owner, read_only)) = left.pop() {
            let Some(of) = mounts.get(&owner).filter(|_| seen.insert(owner.clone())) else {
                continue;
            };
            let is_own = owner == *name;
            for wanted in
                of.own.iter().filter(|it| is_own || !matches!(it.source, Source::Config(_)))
            {
                if all.iter().all(|(_, it)| Path::new(&it.target) != Path::new(&wanted.target)) {
                    all.push((
                        owner.clone(),
                        Wanted { read_only: read_only || wanted.read_only, ..wanted.clone() },
                    ));
                }
            }
            for from in &of.from {
                let (services, at) = (&self.defined.services, (from.line, from.path.as_str()));
                if services.get(&from.service).is_none() {
                    self.log.error(section::undefined("service", &from.service, services, at));
                } else if self.defined.disabled.contains(&from.service) {
                    self.log.error(service::disabled(&from.service, from.line, &from.path));
                }
                left.extend(name_of(&from.service).map(|it| (it, read_only || from.read_only)));
            }
            if !is_own {
                self.storage.volumes_from.entry(name.clone()).or_default().push((owner, read_only));
            }
        }
        all
    }

    /// Records a service's files and paths of the node, and returns the mounts of its volumes.
    fn service(
        &mut self,
        draft: &mut ServiceDraft,
        wanted: &[(Name, Wanted)],
    ) -> Vec<(Mount, Wanted)> {
        let mut parts = Vec::new();
        for (owner, wanted) in wanted {
            let Wanted { target, read_only, line, path, .. } = wanted;
            let part = match &wanted.source {
                Source::Volume { name, subpath, nocopy } => {
                    let key = name.as_deref().and_then(name_of);
                    if key.is_some_and(|key| {
                        self.unreplicated(draft, (&key, subpath, *nocopy), wanted)
                    }) {
                        continue;
                    }
                    let initial =
                        if *nocopy { InitialContent::Empty } else { InitialContent::Image };
                    self.key(owner, name.as_deref(), wanted).map(|key| VolumePart {
                        member: Some(key),
                        subpath: subpath.clone(),
                        initial,
                    })
                }
                Source::Host(source, flags) => {
                    bind(
                        draft,
                        (source, flags),
                        Some(&self.defined.shared_paths),
                        wanted,
                        self.log,
                    );
                    continue;
                }
                Source::Local(local) => self.local(draft, owner, local, wanted),
                Source::Config(files) => {
                    self.files(draft, files.clone(), wanted);
                    continue;
                }
            };
            if !matches!(wanted.source, Source::Volume { .. }) && draft.engine.container().is_none()
            {
                self.log.refuse(
                    *line,
                    path,
                    "a bind mount requires a container",
                    "add 'image', or use a named volume",
                );
            } else if let Some(part) = part {
                let mount = Mount {
                    source: MountSource::Volume(part),
                    target: target.clone(),
                    read_only: *read_only,
                };
                parts.push((mount, wanted.clone()));
            }
        }
        parts
    }

    /// Mounts a volume if it is a share or a path of the node, and returns whether it is.
    fn unreplicated(
        &mut self,
        draft: &mut ServiceDraft,
        volume @ (key, subpath, _): (&Name, &str, bool),
        wanted: &Wanted,
    ) -> bool {
        if let Some(remote) = self.volumes.remotes.get(key) {
            if wanted.target.contains(':') {
                let what = "the target of a share contains ':'";
                self.log.refuse(wanted.line, &wanted.path, what, "use a path without one");
            }
            let source = remote.mount(draft, volume, (&wanted.target, wanted.read_only));
            bind(draft, (&source, &[]), None, wanted, self.log);
            return true;
        }
        let Some(device) = self.volumes.binds.get(key) else { return false };
        let device =
            if subpath.is_empty() { device.clone() } else { format!("{device}/{subpath}") };
        bind(draft, (&device, &[]), Some(&self.defined.shared_paths), wanted, self.log);
        true
    }

    /// The key of a named or anonymous volume.
    fn key(&mut self, owner: &Name, name: Option<&str>, wanted: &Wanted) -> Option<Name> {
        let (defined, at) = (&self.defined.volumes, (wanted.line, wanted.path.as_str()));
        let Some(name) = name else {
            let is_declared = |key: &Name| {
                defined.entries().iter().any(|it| name_of(&it.key).as_ref() == Some(key))
            };
            let key = project::anonymous_key(owner, &wanted.target, is_declared);
            return self.generated(key, VolumeSource::Anonymous, wanted);
        };
        if defined.get(name).is_none() {
            self.log.error(section::undefined("volume", name, defined, at));
            return None;
        }
        name_of(name).filter(|key| self.volumes.drafts.contains_key(key))
    }

    /// Adds a volume that the files do not name.
    fn generated(&mut self, key: Name, source: VolumeSource, wanted: &Wanted) -> Option<Name> {
        if self.volumes.drafts.contains_key(&key) && self.volumes.sources.get(&key) != Some(&source)
        {
            let what = format!(
                "this mount would be stored as '{key}', which is the name of another volume"
            );
            self.log.refuse(wanted.line, &wanted.path, what, "rename that volume");
            return None;
        }
        self.volumes.drafts.insert(key.clone(), VolumeDraft::with_defaults(key.clone()));
        self.volumes.sources.insert(key.clone(), source);
        Some(key)
    }

    /// A relative path is a part of the volume for the topmost writable path that contains it. Without one it
    /// is deployed as files.
    fn local(
        &mut self,
        draft: &ServiceDraft,
        owner: &Name,
        local: &Path,
        wanted: &Wanted,
    ) -> Option<VolumePart> {
        let (line, path, shown) =
            (wanted.line, wanted.path.as_str(), relative(local, self.directory));
        let Some(top) = self.writable.iter().find(|top| local.starts_with(top)).cloned() else {
            if !local.exists() {
                let what = format!("'{shown}' does not exist, so an empty directory is mounted");
                self.log.warn(crate::error::Problem::new(line, path, what));
            } else if self.writable.iter().any(|below| below.starts_with(local)) {
                self.log.note(
                    line,
                    path,
                    format!("files that services write under '{shown}' are not visible here"),
                );
            }
            self.files(draft, LocalFiles::new(Origin::Path(local.to_owned())), wanted);
            return None;
        };
        let stored = relative(&top, self.directory);
        let (key, kind) = if self.copied.contains(&top) {
            (project::copy_key(owner, &stored)?, "this member's own")
        } else {
            (project::key(&Name::new("local").ok()?, &stored), "the replicated")
        };
        if !self.volumes.sources.contains_key(&key) {
            let what = format!("'{shown}' is writable, so it is copied into {kind} volume '{key}'");
            self.log.note(line, path, what);
        }
        self.storage.local_paths.insert(key.clone(), stored);
        let subpath = local.strip_prefix(&top).ok()?.display().to_string();
        let key =
            self.generated(key, VolumeSource::Local(LocalFiles::new(Origin::Path(top))), wanted)?;
        Some(VolumePart { member: Some(key), subpath, initial: InitialContent::Empty })
    }

    fn files(&mut self, draft: &ServiceDraft, files: LocalFiles, wanted: &Wanted) {
        if draft.engine.container().is_none() && matches!(wanted.source, Source::Config(_)) {
            self.log.refuse(
                wanted.line,
                &wanted.path,
                "a config requires a container",
                "add 'image', or use 'secrets'",
            );
        }
        self.storage.files.push(FileMount {
            service: draft.name.clone(),
            target: wanted.target.clone(),
            files,
        });
    }
}

/// Mounts a path of the node. A service that may keep data there is pinned, unless it is within
/// `shared_paths`. Those are `None` for an NFS or CIFS volume.
fn bind(
    draft: &mut ServiceDraft,
    (source, flags): (&str, &[String]),
    shared_paths: Option<&[PathBuf]>,
    wanted: &Wanted,
    log: &mut Log,
) {
    let (line, path, shown) = (wanted.line, wanted.path.as_str(), read::shown(source));
    let has_several = draft.instances > Some(1);
    let Some(options) = draft.engine.options_mut() else {
        return log.refuse(
            line,
            path,
            "a bind mount requires a container",
            "add 'image', or use a named volume",
        );
    };
    if shared_paths.is_none_or(|paths| shared::note_bind(options, paths, source, wanted.read_only))
    {
        log.note(line, path, format!("'{shown}' is storage that all nodes share"));
    } else if wanted.read_only && !is_system_path(source) {
        let what = format!(
            "'{shown}' is taken from the node that runs the service, which must have its files"
        );
        log.note(line, path, what);
    } else if is_system_path(source) || options.global {
        log.note(line, path, format!("'{shown}' is taken from the node that runs the service"));
    } else if has_several {
        let what = format!("several instances would write to '{shown}', each on a different node");
        log.refuse(line, path, what, "use a volume, add ':ro', or run one instance");
    } else {
        options.pinned = true;
        let what = format!(
            "'{shown}' is a writable host path, so the service cannot move or fail over; \
             if every node has it mounted, list it in the top-level 'x-flocker.shared-paths'"
        );
        log.note(line, path, what);
    }
    let mode = if wanted.read_only { "ro" } else { "rw" };
    let flags: Vec<&str> = std::iter::once(mode).chain(flags.iter().map(String::as_str)).collect();
    if let Some(binds) =
        options.host_config.entry("Binds".to_owned()).or_insert(json!([])).as_array_mut()
    {
        binds.push(json!(format!("{source}:{}:{}", wanted.target, flags.join(","))));
    }
}

/// Whether a container may write to this host path without keeping data on its node.
#[doc(hidden)]
#[must_use]
pub fn is_system_path(source: &str) -> bool {
    let is_below = SYSTEM_PATHS.iter().any(|system| Path::new(source).starts_with(system));
    [".sock", ".socket"].iter().any(|ending| source.ends_with(ending))
        || (is_below && !is_data(source))
}

/// Where people keep data below system paths. `/tmp` itself and its hidden socket directories are the system's.
fn is_data(source: &str) -> bool {
    ["/tmp/", "/run/media/", "/var/lib/docker/volumes/"].iter().any(|top| {
        source.strip_prefix(top).is_some_and(|rest| !rest.is_empty() && !rest.starts_with('.'))
    })
}

/// A path as seen from the project's directory. Both are absolute and clean.
pub(super) fn relative(path: &Path, directory: &Path) -> String {
    let mut ancestors = directory.ancestors().enumerate();
    let found = ancestors.find_map(|(up, ancestor)| Some((up, path.strip_prefix(ancestor).ok()?)));
    found.map_or_else(
        || path.display().to_string(),
        |(up, rest)| "../".repeat(up) + &rest.display().to_string(),
    )
}
