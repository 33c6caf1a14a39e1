//! Layers in plain directories, for engines that run no containers.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fs, io};

use async_trait::async_trait;
use flocker_base::ServiceId;
use flocker_base::sync::locked;

use super::{Layer, Layers};
use crate::Launch;
use crate::docker::writable_layer::{is_of_sibling, layer_key, run_of};

/// See the module.
#[derive(Debug)]
pub struct FakeLayers {
    root: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The newest comes last.
    records: Vec<Record>,
    created: u64,
}

#[derive(Debug)]
struct Record {
    service: ServiceId,
    key: String,
    instance: Option<ServiceId>,
    directory: PathBuf,
    run: Option<String>,
}

impl FakeLayers {
    /// Keeps the layers below this directory.
    #[must_use]
    pub fn new(root: PathBuf) -> Self {
        Self { root, state: Mutex::default() }
    }

    /// Gives a container that starts its predecessor's layer, or a new one.
    pub fn start(&self, launch: &Launch) -> io::Result<()> {
        let Some(key) = layer_key(launch) else { return Ok(()) };
        let service = launch.one_of.map_or(launch.service, |one_of| one_of.service);
        let mut state = locked(&self.state);
        let is_idle = |record: &Record| record.service == service && record.instance.is_none();
        let found = state.records.iter().rposition(|record| {
            is_idle(record) && record.key == key && !is_of_sibling(record.run.as_deref(), launch)
        });
        let directory = match found {
            Some(index) => state.records.remove(index).directory,
            None => self.create(&mut state)?,
        };
        let instance = Some(launch.service);
        state.records.retain(|old| !is_idle(old) || (launch.one_of.is_some() && old.key == key));
        let run = run_of(launch).map(str::to_owned);
        state.records.push(Record { service, key: key.to_owned(), instance, directory, run });
        Ok(())
    }

    /// The instance's layer is idle from now on.
    pub fn exit(&self, instance: ServiceId) {
        for record in &mut locked(&self.state).records {
            record.instance.take_if(|own| *own == instance);
        }
    }

    /// The same for all instances, as after a reboot.
    pub fn exit_all(&self) {
        locked(&self.state).records.iter_mut().for_each(|record| record.instance = None);
    }

    /// Where a running instance writes.
    #[must_use]
    pub fn directory(&self, instance: ServiceId) -> Option<PathBuf> {
        let state = locked(&self.state);
        let record = state.records.iter().find(|record| record.instance == Some(instance));
        record.map(|record| record.directory.clone())
    }

    fn create(&self, state: &mut State) -> io::Result<PathBuf> {
        state.created += 1;
        let directory = self.root.join(state.created.to_string());
        fs::create_dir_all(&directory).map(|()| directory)
    }
}

#[async_trait]
impl Layers for FakeLayers {
    async fn list(&self, service: ServiceId, key: &str) -> io::Result<Vec<Layer>> {
        let state = locked(&self.state);
        let own = state.records.iter().filter(|it| it.service == service && it.key == key);
        let own = own.map(|record| Layer::open(&record.directory, record.instance));
        let mut layers = own.collect::<io::Result<Vec<_>>>()?;
        layers.sort_by_key(|layer| layer.instance.is_none());
        Ok(layers)
    }

    fn services_with_idle(&self) -> BTreeSet<ServiceId> {
        let state = locked(&self.state);
        state.records.iter().filter(|it| it.instance.is_none()).map(|it| it.service).collect()
    }

    async fn stage(&self, _image: &str) -> io::Result<PathBuf> {
        self.create(&mut locked(&self.state))
    }

    async fn adopt(&self, service: ServiceId, key: &str, staged: &Path) -> io::Result<()> {
        let directory = staged.with_extension("adopted");
        fs::rename(staged, &directory)?;
        let record = Record { service, key: key.to_owned(), instance: None, directory, run: None };
        locked(&self.state).records.push(record);
        Ok(())
    }

    async fn discard(&self, _service: ServiceId, layer: &Layer) -> io::Result<()> {
        locked(&self.state).records.retain(|record| {
            record.instance.is_some()
                || !Layer::open(&record.directory, None).is_ok_and(|own| own.is_same(layer))
        });
        Ok(())
    }

    fn retain(&self, wanted: &dyn Fn(ServiceId) -> Option<Vec<String>>) {
        for service in self.services_with_idle() {
            let keys = wanted(service).unwrap_or_default();
            locked(&self.state).records.retain(|record| {
                let is_kept = record.service != service
                    || record.instance.is_some()
                    || keys.contains(&record.key);
                if !is_kept {
                    fs::remove_dir_all(&record.directory).ok();
                }
                is_kept
            });
        }
    }
}
