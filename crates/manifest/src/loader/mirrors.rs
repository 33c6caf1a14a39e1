//! A volume's `writer`: the other services' mounts of that volume become mirrors, and tie them to no node.

use std::collections::BTreeMap;

use flocker_base::Name;

use super::diagnostics::Log;
use super::lifecycle::{self, Lifecycle};
use super::mounts::{Mounts, Source, Wanted};
use super::name_of;
use super::service::Service;
use crate::mirror::Mirrors;
use crate::read;

/// The key as it is written.
pub(super) struct Writer {
    pub(super) service: String,
    pub(super) line: usize,
    pub(super) path: String,
}

/// The mounted path within the volume `key`, if that is what is mounted.
fn subpath<'a>(wanted: &'a Wanted, key: &Name) -> Option<&'a str> {
    let Source::Volume { name: Some(name), subpath, .. } = &wanted.source else { return None };
    (name_of(name).as_ref() == Some(key)).then_some(subpath.as_str())
}

pub(super) fn assign(
    (key, written): (&Name, &Writer),
    services: &mut BTreeMap<Name, Service>,
    mounts: &mut BTreeMap<Name, Mounts>,
    lifecycles: &mut BTreeMap<Name, Lifecycle>,
    log: &mut Log,
) {
    let found = name_of(&written.service).and_then(|name| {
        let draft = &services.get(&name)?.draft;
        let container = draft.engine.container().filter(|_| draft.instances.unwrap_or(1) == 1)?;
        let mut own = mounts.get(&name)?.own.iter();
        let mount = own.find(|wanted| !wanted.read_only && subpath(wanted, key) == Some(""))?;
        Some((name, mount.target.clone(), container.check.is_some()))
    });
    let Some((writer, target, has_check)) = found else {
        let what = format!("'{}' cannot be the volume's writer", read::shown(&written.service));
        let hint = "name an active service with an image and one instance that mounts the whole \
                    volume without ':ro'";
        return log.refuse(written.line, &written.path, what, hint);
    };
    let borrowed = mounts.values().flat_map(|of| &of.from);
    let lenders: Vec<_> = borrowed.filter_map(|from| name_of(&from.service)).collect();
    let mut has_readers = false;
    for (name, of) in mounts.iter_mut().filter(|(name, _)| **name != writer) {
        for wanted in of.own.extract_if(.., |wanted| subpath(wanted, key).is_some()) {
            let is_plain = subpath(&wanted, key) == Some("") && !lenders.contains(name);
            let options = services.get_mut(name).and_then(|own| own.draft.engine.options_mut());
            let Wanted { target, line, path, .. } = wanted;
            let Some(options) = options.filter(|_| is_plain) else {
                let what = format!("'{key}' has a 'writer', so it cannot be mounted this way");
                let hint = "mount it in a container, without 'subpath' and 'volumes_from'";
                log.refuse(line, &path, what, hint);
                continue;
            };
            Mirrors::change(options, |mirrors| mirrors.reads.insert(target, key.clone()));
            lifecycle::wait_for(lifecycles, name, &writer, has_check);
            log.note(line, &path, format!("'{key}' is a read-only copy of what {writer} writes"));
            has_readers = true;
        }
    }
    let options = services.get_mut(&writer).and_then(|own| own.draft.engine.options_mut());
    if let Some(options) = options.filter(|_| has_readers) {
        Mirrors::change(options, |mirrors| mirrors.writes.insert(key.clone(), target));
    }
}
