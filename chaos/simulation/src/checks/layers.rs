//! Most servers also write a file outside their volumes. Only an update and a failover may lose that.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use flocker::engine::docker::label;
use flocker::engine::layer::fake::FakeLayers;
use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_simulator::now;

use super::{Check, STOPPING};
use crate::effects::Effect;
use crate::files;
use crate::history::history;
use crate::machine::containers::Container;
use crate::projects::Service;

const FILE: &str = "own";
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// An instance that an outage has doubled may run for so long after it.
const DUPLICATE_LIFE: Duration = Duration::from_secs(15);

static STATE: Mutex<State> = Mutex::new(State { last: BTreeMap::new(), losses: Vec::new() });

static LAYERS: Mutex<BTreeMap<usize, &FakeLayers>> = Mutex::new(BTreeMap::new());

struct State {
    /// By service and layer key, which an update changes.
    last: BTreeMap<(ServiceId, String), Write>,
    losses: Vec<Loss>,
}

/// The file holds the time of its last write.
#[derive(Clone, Copy)]
struct Write {
    node: usize,
    at: Duration,
}

struct Loss {
    service: Service,
    last: Write,
    next: Write,
}

impl Write {
    fn content(self) -> String {
        format!("{} {:?}", self.node, self.at)
    }
}

/// A machine's writable layers, which outlast its reboots.
pub(crate) fn of(node: usize) -> &'static FakeLayers {
    let create = || -> &'static FakeLayers {
        Box::leak(Box::new(FakeLayers::new(format!("docker-layers-{node}").into())))
    };
    locked(&LAYERS).entry(node).or_insert_with(create)
}

fn file(container: &Container) -> PathBuf {
    of(container.node).directory(container.launch.service).expect("it has a layer").join(FILE)
}

fn identity(container: &Container) -> Option<(ServiceId, String)> {
    let key = container.launch.container.as_ref()?.spec.options.label(label::LAYER)?;
    let has_files = !container.is_job() && !container.service.follows();
    has_files.then(|| (container.service_id(), key.to_owned()))
}

/// Gives the container its layer, and compares that with the service's last write.
pub(crate) fn on_start(container: &Container) {
    of(container.node).start(&container.launch).expect("it creates a directory");
    let Some(identity) = identity(container) else { return };
    let last = locked(&STATE).last.remove(&identity);
    match last {
        Some(last) if fs::read_to_string(file(container)).ok() == Some(last.content()) => {
            history().hold(Check::OwnFilesKept);
        }
        Some(last) => {
            let next = Write { node: container.node, at: now() };
            locked(&STATE).losses.push(Loss { service: container.service, last, next });
        }
        None => {}
    }
    write(container, true);
}

/// Writes if that is due, and in any case with `is_forced`.
pub(crate) fn write(container: &Container, is_forced: bool) {
    let Some(identity) = identity(container) else { return };
    let mut state = locked(&STATE);
    let is_due = state.last.get(&identity).is_none_or(|last| now() >= last.at + WRITE_INTERVAL);
    let write = Write { node: container.node, at: now() };
    if is_due || is_forced {
        state.last.insert(identity, write);
        drop(state);
        if let Err(error) = files::write(&file(container), &write.content()) {
            let text =
                format!("the own files of {} vanished while it ran: {error}", container.service);
            history().violate(Check::OwnFilesKept, container.service.project, text);
        }
    }
}

/// Judges the losses so far. All commands must have ended.
pub(crate) fn verify() {
    let losses = std::mem::take(&mut locked(&STATE).losses);
    let mut history = history();
    for Loss { service, last, next } in losses {
        let has = |effect, project, margin| {
            history
                .causes(effect, project, last.at.saturating_sub(margin), next.at)
                .next()
                .is_some()
        };
        // A definition that returns finds no files, and a forced promotion is a failover.
        let is_explained = has(Effect::Outage, "", DUPLICATE_LIFE)
            || has(Effect::DeclareGone, "", DUPLICATE_LIFE)
            || has(Effect::Redefine, service.project, STOPPING)
            || has(Effect::Overwrite, service.project, STOPPING);
        if is_explained {
            history.excuse(Check::OwnFilesKept);
        } else {
            let text = format!(
                "{service} on n{} lacks what it wrote outside its volumes on n{} at {:.1?}",
                next.node + 1,
                last.node + 1,
                last.at
            );
            history.violate_at(next.at, Check::OwnFilesKept, service.project, text);
        }
    }
}
