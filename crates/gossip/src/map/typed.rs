//! Which field of the model lies in which field of a record. Field numbers must never be reused
//! and a field's type never changed: a changed type takes a new number.
//!
//! Each independent item has a field of its own, so that edits of different items on two sides
//! of a partition both survive.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::{Name, ServiceId, VolumeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::key::{Kind, RecordKey};
use super::record::{FieldId, Intent, Placed};
use super::register::Sibling;
use super::stamp::Stamp;
use crate::model::{
    ContainerSpec, EngineKind, Failover, ImagePin, Keeping, Placement, SecretName, SecretSpec,
    ServiceSpec, SnapshotHooks, VolumePolicy, VolumeSpec,
};

/// The field that holds a record's name, in every kind that has one.
pub const NAME: FieldId = 1;

/// The field that holds how many of a service run.
pub const INSTANCES: FieldId = 16;

/// The field that holds a service's volume.
const VOLUME: FieldId = 4;

/// Its value once the service has lost its volume. Releases before 0.3.0 cannot read it.
const NO_VOLUME: &[u8] = &[0];

/// The field that holds a container's options, as JSON.
const OPTIONS: FieldId = 21;

/// The field that holds an image's name with its pin, as JSON.
const PIN: FieldId = 22;

/// The field that holds a volume's birth.
pub(super) const BIRTH: FieldId = 2;

/// Fields as bytes.
pub type Fields = BTreeMap<FieldId, Vec<u8>>;

/// Why a record's fields do not make a value of its kind. The record is kept and passed on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// A field that the kind needs is not there.
    #[error("field {0} is missing")]
    Missing(FieldId),
    /// A field holds what this version cannot read.
    #[error("field {0} has a value that this version cannot read")]
    Field(FieldId),
    /// The key is not one of the kind.
    #[error("its key does not match its record type")]
    Key,
}

/// A kind of intent with its fields.
pub trait Typed: Clone + PartialEq + Sized {
    /// Its kind.
    const KIND: Kind;
    /// What it is found by.
    type Id: Clone + Ord;

    /// Its id.
    fn id(&self) -> Self::Id;
    /// The record key of an id.
    fn key_of(id: &Self::Id) -> RecordKey;
    /// The id in a key of this kind.
    fn id_of(key: &RecordKey) -> Option<Self::Id>;
    /// Its fields.
    fn fields(&self) -> Fields;
    /// The value that these fields make.
    ///
    /// # Errors
    /// [`Unreadable`] names the field that does not fit.
    fn read(id: Self::Id, fields: &Fields) -> Result<Self, Unreadable>;
    /// Its name, in the kinds whose names must differ.
    fn name_mut(&mut self) -> Option<&mut Name> {
        None
    }
    /// Whether it takes up its name.
    fn claims_name(&self) -> bool {
        true
    }
}

/// The fields that all nodes act on: of concurrent values the winner; of a flag that takes
/// something away (`sticky`), true if any says so.
#[must_use]
pub fn shown(kind: Kind, intent: &Intent) -> Fields {
    let mut fields = Fields::new();
    for (id, register) in intent.fields().into_iter().flatten() {
        let siblings = register.siblings();
        let yes = |sibling: &&Sibling| sticky(kind, *id) && sibling.bytes == [1];
        let value = siblings.iter().find(yes).or_else(|| siblings.first());
        if let Some(value) = value.filter(|value| emptied(kind, *id) != Some(&value.bytes[..])) {
            fields.insert(*id, value.bytes.clone());
        }
    }
    fields
}

/// What stands in a field whose items are all gone, in the kinds that write none then. It counts as no field.
#[must_use]
pub(super) const fn emptied(kind: Kind, field: FieldId) -> Option<&'static [u8]> {
    match (kind, field) {
        // Links, secrets and ports: no items. Whether a service is told whose connections it gets: no.
        (Kind::SERVICE, 18..=20) | (Kind::ROUTE, 4 | 5) => Some(&[0]),
        (Kind::SERVICE, VOLUME) => Some(NO_VOLUME),
        (Kind::SERVICE, OPTIONS) => Some(b"{}"),
        (Kind::SERVICE, PIN) => Some(b"null"),
        _ => None,
    }
}

/// The fields that lead from these to those: what is gone is emptied, where that can be.
#[must_use]
pub(super) fn with_emptied(kind: Kind, before: &Fields, mut after: Fields) -> Fields {
    for field in before.keys() {
        if let Some(nothing) = emptied(kind, *field) {
            after.entry(*field).or_insert_with(|| nothing.to_vec());
        }
    }
    after
}

/// The same fields with those that an older version did not write, as this one reads them: so does
/// whoever edits the record.
#[must_use]
pub(super) fn as_read(key: &RecordKey, shown: Fields) -> Fields {
    fn of<T: Typed>(key: &RecordKey, shown: &Fields) -> Option<Fields> {
        T::read(T::id_of(key)?, shown).ok().map(|read| read.fields())
    }
    let read = match key.kind() {
        Kind::VOLUME => of::<VolumeSpec>(key, &shown),
        Kind::SERVICE => of::<ServiceSpec>(key, &shown),
        _ => None,
    };
    let mut fields = read.unwrap_or_default();
    fields.extend(shown);
    fields
}

/// When the name was written that all nodes act on.
#[must_use]
pub fn named_at(intent: &Intent) -> Stamp {
    let name = intent.fields().and_then(|fields| fields.get(&NAME)?.winner());
    name.map_or(Stamp::ZERO, |winner| winner.stamp)
}

/// Revoked tokens and removed nodes: the careful side wins until a later write settles it.
const fn sticky(kind: Kind, field: FieldId) -> bool {
    matches!((kind, field), (Kind::TOKEN | Kind::NODE, 3))
}

fn put<T: Serialize>(fields: &mut Fields, id: FieldId, value: &T) {
    // Writing into memory fails only for types that the model does not use; the reader then
    // finds the field missing and says so.
    if let Ok(bytes) = postcard::to_allocvec(value) {
        fields.insert(id, bytes);
    }
}

fn get<T: DeserializeOwned>(fields: &Fields, id: FieldId) -> Result<T, Unreadable> {
    let bytes = fields.get(&id).ok_or(Unreadable::Missing(id))?;
    postcard::from_bytes(bytes).map_err(|_refused| Unreadable::Field(id))
}

fn get_or<T: DeserializeOwned>(fields: &Fields, id: FieldId, or: T) -> Result<T, Unreadable> {
    if fields.contains_key(&id) { get(fields, id) } else { Ok(or) }
}

/// JSON, unlike postcard, lets a stored type gain fields.
fn put_json<T: Serialize>(fields: &mut Fields, id: FieldId, value: &T) {
    if let Ok(bytes) = serde_json::to_vec(value) {
        fields.insert(id, bytes);
    }
}

fn get_json<T: DeserializeOwned + Default>(fields: &Fields, id: FieldId) -> Result<T, Unreadable> {
    let Some(bytes) = fields.get(&id) else { return Ok(T::default()) };
    serde_json::from_slice(bytes).map_err(|_refused| Unreadable::Field(id))
}

macro_rules! key_by_uuid {
    ($id:ty) => {
        type Id = $id;

        fn key_of(id: &Self::Id) -> RecordKey {
            RecordKey::new(Self::KIND, id.as_bytes())
        }

        fn id_of(key: &RecordKey) -> Option<Self::Id> {
            key.id().try_into().ok().map(<$id>::from_bytes)
        }
    };
}

// After the macro that it uses.
pub(in crate::map) mod members;
mod progress;
mod project;
mod route;

impl Typed for VolumeSpec {
    const KIND: Kind = Kind::VOLUME;
    key_by_uuid!(VolumeId);

    fn id(&self) -> VolumeId {
        self.id
    }

    fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        put(&mut fields, NAME, &self.name);
        put(&mut fields, 2, &self.birth);
        put(&mut fields, 3, &self.policy.local_replicas);
        put(&mut fields, 4, &self.policy.remote_replicas);
        put(&mut fields, 5, &self.policy.snapshot_interval);
        put(&mut fields, 6, &self.policy.lag_limit);
        // A version that knows no regions here fails over to any of them.
        let in_region = self.policy.failover == Failover::InRegion;
        put(&mut fields, 7, if in_region { &Failover::Auto } else { &self.policy.failover });
        put(&mut fields, 8, &in_region);
        put(&mut fields, 20, &self.policy.keep.all);
        put(&mut fields, 21, &self.policy.keep.hourly);
        put(&mut fields, 22, &self.policy.keep.daily);
        put(&mut fields, 23, &self.policy.size_limit);
        put(&mut fields, 24, &self.policy.trash);
        put(&mut fields, 25, &self.policy.hooks.before);
        put(&mut fields, 26, &self.policy.hooks.after);
        put(&mut fields, 27, &self.policy.hooks.timeout);
        put(&mut fields, 28, &self.policy.hooks.snapshot_anyway);
        fields
    }

    fn read(id: VolumeId, fields: &Fields) -> Result<Self, Unreadable> {
        let usual = VolumePolicy::default();
        let failover = match get_or(fields, 7, usual.failover)? {
            Failover::Auto if get_or(fields, 8, false)? => Failover::InRegion,
            failover => failover,
        };
        let policy = VolumePolicy {
            local_replicas: get_or(fields, 3, usual.local_replicas)?,
            remote_replicas: get_or(fields, 4, usual.remote_replicas)?,
            snapshot_interval: get_or(fields, 5, usual.snapshot_interval)?,
            lag_limit: get_or(fields, 6, usual.lag_limit)?,
            failover,
            keep: Keeping {
                all: get_or(fields, 20, usual.keep.all)?,
                hourly: get_or(fields, 21, usual.keep.hourly)?,
                daily: get_or(fields, 22, usual.keep.daily)?,
            },
            size_limit: get_or(fields, 23, usual.size_limit)?,
            trash: get_or(fields, 24, usual.trash)?,
            hooks: Box::new(SnapshotHooks {
                before: get_or(fields, 25, usual.hooks.before)?,
                after: get_or(fields, 26, usual.hooks.after)?,
                timeout: get_or(fields, 27, usual.hooks.timeout)?,
                snapshot_anyway: get_or(fields, 28, usual.hooks.snapshot_anyway)?,
            }),
        };
        Ok(Self { id, name: get(fields, NAME)?, policy, birth: get(fields, 2)? })
    }

    fn claims_name(&self) -> bool {
        self.policy.trash.is_none()
    }

    fn name_mut(&mut self) -> Option<&mut Name> {
        Some(&mut self.name)
    }
}

impl Typed for ServiceSpec {
    const KIND: Kind = Kind::SERVICE;
    key_by_uuid!(ServiceId);

    fn id(&self) -> ServiceId {
        self.id
    }

    fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        put(&mut fields, NAME, &self.name);
        put(&mut fields, 2, &self.command);
        put(&mut fields, 3, &self.environment);
        // An older version, which knows no service without a volume, runs none.
        if let Some(mount) = &self.volume {
            put(&mut fields, VOLUME, mount);
        }
        put(&mut fields, 5, &self.health_path);
        put(&mut fields, 6, &self.stop_grace);
        // An agent runs only the engine codes that it knows: 2 is a container with options.
        let code = self.engine.container().map_or(0_u8, |it| 1 + u8::from(!it.options.is_empty()));
        put(&mut fields, 7, &code);
        if let Some(container) = self.engine.container() {
            put(&mut fields, 8, &container.image);
            put(&mut fields, 9, &container.entrypoint);
            put(&mut fields, 10, &container.user);
            put(&mut fields, 11, &container.working_dir);
            put(&mut fields, 12, &container.port);
            put(&mut fields, 13, &container.memory);
            put(&mut fields, 14, &container.cpus);
            put(&mut fields, 15, &container.check);
            if !container.links.is_empty() {
                put(&mut fields, 18, &container.links);
            }
            if !container.ports.is_empty() {
                put(&mut fields, 20, &container.ports);
            }
            if !container.options.is_empty() {
                put_json(&mut fields, OPTIONS, &container.options);
            }
            if let Some(pin) = &container.pin {
                put_json(&mut fields, PIN, &(&container.image, pin));
            }
        }
        put(&mut fields, INSTANCES, &self.instances);
        if let Some(member) = &self.member {
            put(&mut fields, 17, member);
        }
        if !self.secrets.is_empty() {
            put(&mut fields, 19, &self.secrets);
        }
        put(&mut fields, 30, &self.stopped);
        put(&mut fields, 31, &self.restarts);
        fields
    }

    fn read(id: ServiceId, fields: &Fields) -> Result<Self, Unreadable> {
        Ok(Self {
            id,
            name: get(fields, NAME)?,
            command: get(fields, 2)?,
            environment: get_or(fields, 3, BTreeMap::new())?,
            volume: match fields.get(&VOLUME) {
                Some(bytes) if bytes != NO_VOLUME => Some(get(fields, VOLUME)?),
                _ => None,
            },
            health_path: get_or(fields, 5, None)?,
            stop_grace: get_or(fields, 6, Duration::from_secs(10))?,
            engine: match get(fields, 7)? {
                0_u8 => EngineKind::Process,
                1 | 2 => EngineKind::Container(Box::new(container(fields)?)),
                _ => return Err(Unreadable::Field(7)),
            },
            instances: get_or(fields, INSTANCES, 1)?,
            member: if fields.contains_key(&17) { Some(get(fields, 17)?) } else { None },
            stopped: get_or(fields, 30, false)?,
            restarts: get_or(fields, 31, 0)?,
            secrets: get_or(fields, 19, Vec::new())?,
        })
    }

    fn name_mut(&mut self) -> Option<&mut Name> {
        Some(&mut self.name)
    }
}

fn container(fields: &Fields) -> Result<ContainerSpec, Unreadable> {
    let image: String = get(fields, 8)?;
    // Release 0.1 changes the image and leaves the pin.
    let pin: Option<(String, ImagePin)> = get_json(fields, PIN)?;
    Ok(ContainerSpec {
        pin: pin.filter(|(of, _)| *of == image).map(|(_, pin)| pin),
        image,
        entrypoint: get_or(fields, 9, None)?,
        user: get_or(fields, 10, None)?,
        working_dir: get_or(fields, 11, None)?,
        port: get_or(fields, 12, None)?,
        memory: get_or(fields, 13, None)?,
        cpus: get_or(fields, 14, None)?,
        check: get_or(fields, 15, None)?,
        links: get_or(fields, 18, BTreeMap::new())?,
        ports: get_or(fields, 20, Vec::new())?,
        options: get_json(fields, OPTIONS)?,
    })
}

impl Typed for SecretSpec {
    const KIND: Kind = Kind::SECRET;
    type Id = SecretName;

    fn id(&self) -> SecretName {
        self.name.clone()
    }

    fn key_of(id: &SecretName) -> RecordKey {
        RecordKey::new(Self::KIND, id.as_str().as_bytes())
    }

    fn id_of(key: &RecordKey) -> Option<SecretName> {
        SecretName::new(std::str::from_utf8(key.id()).ok()?).ok()
    }

    /// One field, so that a value and its time are never of two writers.
    fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        put(&mut fields, 2, &(self.changed, &self.sealed));
        fields
    }

    fn read(name: SecretName, fields: &Fields) -> Result<Self, Unreadable> {
        let (changed, sealed) = get(fields, 2)?;
        Ok(Self { name, sealed, changed })
    }
}

/// The record key of a volume's placement.
#[must_use]
pub fn placement_key(volume: VolumeId) -> RecordKey {
    RecordKey::new(Kind::PLACEMENT, volume.as_bytes())
}

/// The record that says this.
#[must_use]
pub fn placed(placement: &Placement) -> Placed {
    let mut content = Fields::new();
    put(&mut content, 1, &placement.voters);
    put(&mut content, 2, &placement.replicas);
    put(&mut content, 3, &placement.head);
    put(&mut content, 4, &placement.state);
    let Placement { epoch, sequence, holder, .. } = *placement;
    Placed { epoch, sequence, holder, content }
}

/// What a placement record says.
///
/// # Errors
/// [`Unreadable`] names the field that does not fit.
pub fn placement(key: &RecordKey, placed: &Placed) -> Result<Placement, Unreadable> {
    let id = key.id().try_into().map_err(|_length| Unreadable::Key)?;
    Ok(Placement {
        volume: VolumeId::from_bytes(id),
        epoch: placed.epoch,
        sequence: placed.sequence,
        holder: placed.holder,
        voters: get(&placed.content, 1)?,
        replicas: get(&placed.content, 2)?,
        head: get(&placed.content, 3)?,
        state: get(&placed.content, 4)?,
    })
}
