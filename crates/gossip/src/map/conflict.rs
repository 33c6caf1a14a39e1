//! What people must look at: fields that two sides wrote, and store ids in use twice. It must
//! never show a secret.

use std::collections::BTreeMap;
use std::fmt;

use flocker_base::StoreId;
use flocker_base::private::HIDDEN;
use serde::de::DeserializeOwned;

use super::key::{Kind, RecordKey};
use super::record::FieldId;
use super::redact;
use super::register::Register;
use super::stamp::Stamp;
use super::typed::members::{FIRST_LABEL, LAST_LABEL};
use crate::model::{
    Availability, Birth, Failover, HealthCheck, Link, SecretName, SecretUse, SetMember, Trash,
    VolumeMount,
};

/// A field with more than one value, none of which replaces the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The record.
    pub key: RecordKey,
    /// The field.
    pub field: FieldId,
    /// The values, the one that all nodes act on first.
    pub contenders: Vec<Contender>,
}

/// One of the values of a field in conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contender {
    /// The store that wrote it.
    pub by: StoreId,
    /// When, by that store's clock.
    pub at: Stamp,
    /// The value for people.
    pub text: String,
}

impl Conflict {
    pub(super) fn of(key: &RecordKey, field: FieldId, register: &Register) -> Option<Self> {
        let siblings = register.siblings();
        if siblings.windows(2).all(|pair| pair[0].bytes == pair[1].bytes) {
            return None;
        }
        let contender = |sibling: &super::register::Sibling| Contender {
            by: sibling.actor,
            at: sibling.stamp,
            text: describe(key.kind(), field, &sibling.bytes),
        };
        let mut contenders: Vec<_> = siblings.iter().map(contender).collect();
        let environments = siblings.iter().map(|sibling| postcard::from_bytes(&sibling.bytes));
        if (key.kind(), field) == (Kind::SERVICE, 3)
            && let Ok(all) = environments.collect::<Result<Vec<_>, _>>()
        {
            for (contender, text) in contenders.iter_mut().zip(redact::differences(&all)) {
                contender.text = text;
            }
        }
        Some(Self { key: key.clone(), field, contenders })
    }

    /// What the field is called.
    #[must_use]
    pub fn field_name(&self) -> &'static str {
        field_name(self.key.kind(), self.field)
    }
}

/// One store id is in use from two stores: a copied or restored disk. Writes may be lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// The record where it was found.
    pub key: RecordKey,
    /// The field, if it was found in one.
    pub field: Option<FieldId>,
    /// The id.
    pub actor: StoreId,
}

impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, actor, .. } = self;
        write!(
            f,
            "store {actor} wrote two different values for the same version of {key}: its disk was \
             copied or restored while the original kept running; wipe one of the two"
        )
    }
}

pub(super) const fn field_name(kind: Kind, field: FieldId) -> &'static str {
    match (kind, field) {
        (Kind::VOLUME | Kind::SERVICE | Kind::NODE, 1) => "name",
        (Kind::VOLUME, 2) => "birth",
        (Kind::VOLUME, 3) => "local replicas",
        (Kind::VOLUME, 4) => "remote replicas",
        (Kind::VOLUME, 5) => "snapshot interval",
        (Kind::VOLUME, 6) => "lag limit",
        (Kind::VOLUME, 7) => "failover",
        (Kind::VOLUME, 20) => "time in which all snapshots are kept",
        (Kind::VOLUME, 21) => "time in which hourly snapshots are kept",
        (Kind::VOLUME, 22) => "time in which daily snapshots are kept",
        (Kind::VOLUME, 23) => "size limit",
        (Kind::VOLUME, 24) => "time in the trash",
        (Kind::VOLUME, 25) => "command before snapshots",
        (Kind::VOLUME, 26) => "command after snapshots",
        (Kind::VOLUME, 27) => "time for commands round snapshots",
        (Kind::VOLUME, 28) => "snapshots although the command before them fails",
        (Kind::SERVICE, 2) => "command",
        (Kind::SERVICE, 3) => "environment",
        (Kind::SERVICE, 4) => "volume",
        (Kind::SERVICE, 5) => "health path",
        (Kind::SERVICE, 6) => "stop grace",
        (Kind::SERVICE, 7) => "engine",
        (Kind::SERVICE, 8) => "image",
        (Kind::SERVICE, 9) => "entrypoint",
        (Kind::SERVICE, 10) => "user",
        (Kind::SERVICE, 11) => "working folder",
        (Kind::SERVICE, 12) => "port",
        (Kind::SERVICE, 13) => "memory",
        (Kind::SERVICE, 14) => "processors",
        (Kind::SERVICE, 15) => "health check",
        (Kind::SERVICE, 16) => "instances",
        (Kind::SERVICE, 17) => "member of a set",
        (Kind::SERVICE, 18) => "links",
        (Kind::SERVICE, 19) => "secrets",
        (Kind::SERVICE, 20) => "ports",
        (Kind::SERVICE, 21) => "options",
        (Kind::SERVICE, 22) => "image id",
        (Kind::PROJECT, 2) => "services",
        (Kind::PROJECT, 3) => "volumes",
        (Kind::PROJECT, 4) => "secrets",
        (Kind::PROJECT, 10) => "endpoints",
        (Kind::PROJECT, 12) => "volume details",
        (Kind::PROJECT, 11) => "image volumes",
        (Kind::SERVICE, 30) => "stopped",
        (Kind::SERVICE, 31) => "restarts",
        (Kind::ROUTE, 2) => "service",
        (Kind::ROUTE, 3) => "certificate",
        (Kind::ROUTE, 4) => "PROXY protocol",
        (Kind::ROUTE, 5) => "PROXY protocol v1",
        (Kind::SECRET, 2) => "value",
        (Kind::TOKEN, 1) => "secret",
        (Kind::TOKEN, 2) => "expires",
        (Kind::TOKEN, 3) => "revoked",
        (Kind::TOKEN, 4) => "issuer",
        (Kind::TOKEN, 5) => "uses",
        (Kind::TOKEN, 6) => "uses left",
        (Kind::TOKEN, 10) => "end",
        (Kind::NODE, 2) => "region",
        (Kind::NODE, 3) => "removed",
        (Kind::NODE, 4) => "removal",
        (Kind::NODE, 5) => "origin",
        (Kind::NODE, 6) => "witness",
        (Kind::NODE, 7) => "availability",
        (Kind::NODE, 8) => "rebalancing mode",
        (Kind::NODE, FIRST_LABEL..=LAST_LABEL) => "label",
        _ => "unknown field",
    }
}

pub(super) fn describe(kind: Kind, field: FieldId, bytes: &[u8]) -> String {
    match (kind, field) {
        (Kind::VOLUME | Kind::SERVICE | Kind::NODE, 1) | (Kind::NODE, 2) => {
            text::<String>(bytes, Clone::clone)
        }
        (Kind::VOLUME, 2) => {
            text::<Birth>(bytes, |birth| format!("initially placed on {}", birth.master))
        }
        (Kind::NODE, 7) => text::<Availability>(bytes, ToString::to_string),
        (Kind::VOLUME, 3 | 4) => text::<u8>(bytes, ToString::to_string),
        (Kind::VOLUME, 23) => text::<Option<u64>>(bytes, |limit| match limit {
            Some(limit) => format!("{limit} bytes"),
            None => "none".to_owned(),
        }),
        (Kind::VOLUME, 24) => text::<Option<Trash>>(bytes, |trash| match trash {
            Some(_) => "in the trash".to_owned(),
            None => "not in the trash".to_owned(),
        }),
        (Kind::VOLUME, 5 | 6 | 20..=22 | 27) | (Kind::SERVICE, 6) => {
            text::<std::time::Duration>(bytes, |span| format!("{span:?}"))
        }
        (Kind::VOLUME, 7) => text::<Failover>(bytes, |way| format!("{way:?}").to_lowercase()),
        // Hooks, command, health path, entrypoint, user and working directory.
        (Kind::VOLUME, 25 | 26) | (Kind::SERVICE, 2 | 5 | 9..=11) => HIDDEN.to_owned(),
        (Kind::SERVICE, 4) => text::<VolumeMount>(bytes, |m| format!("{} at {}", m.volume, m.path)),
        (Kind::SERVICE, 7) => text::<u8>(bytes, |kind| match kind {
            0 => "process".to_owned(),
            1 => "container".to_owned(),
            other => format!("engine {other}"),
        }),
        (Kind::SERVICE, 8) => text::<String>(bytes, Clone::clone),
        (Kind::SERVICE, 16) => text::<u16>(bytes, ToString::to_string),
        (Kind::SERVICE, 17) => text::<SetMember>(bytes, |m| format!("{} of {}", m.number, m.set)),
        (Kind::SERVICE, 19) => text::<Vec<SecretUse>>(bytes, |all| {
            all.iter().map(|it| it.secret.as_str()).collect::<Vec<_>>().join(", ")
        }),
        (Kind::SERVICE, 12) => text::<Option<u16>>(bytes, |port| format!("{port:?}")),
        (Kind::SERVICE, 13) => text::<Option<u64>>(bytes, |most| format!("{most:?} bytes")),
        (Kind::SERVICE, 14) => text::<Option<u32>>(bytes, |most| format!("{most:?} thousandths")),
        (Kind::ROUTE, 2) => text::<flocker_base::ServiceId>(bytes, ToString::to_string),
        (Kind::ROUTE, 3) => text::<Option<SecretName>>(bytes, |name| {
            name.as_ref()
                .map_or_else(|| "the service's own".to_owned(), |name| format!("secret {name}"))
        }),
        (Kind::TOKEN, 2) => {
            text::<flocker_base::WallTime>(bytes, |at| format!("{} ms", at.as_millis()))
        }
        (Kind::TOKEN | Kind::NODE, 3) | (Kind::VOLUME, 8 | 28) | (Kind::SERVICE, 30) => {
            text::<bool>(bytes, ToString::to_string)
        }
        // Its length alone may tell something.
        (Kind::SECRET, _) => "hidden".to_owned(),
        _ => describe_settings(kind, field, bytes),
    }
}

/// The fields that hold several settings, some of which may be secrets.
fn describe_settings(kind: Kind, field: FieldId, bytes: &[u8]) -> String {
    let unknown = || format!("{} bytes", bytes.len());
    match (kind, field) {
        (Kind::SERVICE, 3) => {
            text::<BTreeMap<String, String>>(bytes, |all| redact::environment(all.iter()))
        }
        (Kind::SERVICE, 15) => text::<Option<HealthCheck>>(bytes, |check| match check {
            Some(HealthCheck { interval, timeout, retries, start_period, .. }) => format!(
                "{HIDDEN} (interval {interval:?}, timeout {timeout:?}, retries {retries}, start period \
                 {start_period:?})"
            ),
            None => "none".to_owned(),
        }),
        (Kind::SERVICE, 18) => text::<BTreeMap<String, Link>>(bytes, |links| {
            redact::list(links.iter().map(|(host, link)| format!("{host}:{}", link.port)))
        }),
        (Kind::SERVICE, 20) => {
            text::<Vec<u16>>(bytes, |ports| redact::list(ports.iter().map(u16::to_string)))
        }
        (Kind::SERVICE, 21) => {
            serde_json::from_slice(bytes).map_or_else(|_| unknown(), |it| redact::options(&it))
        }
        (Kind::SERVICE, 22) => serde_json::from_slice::<(String, crate::model::ImagePin)>(bytes)
            .map_or_else(|_| "none".to_owned(), |(_, pin)| pin.short_id()),
        (Kind::SERVICE, 31) => text::<u32>(bytes, ToString::to_string),
        (Kind::ROUTE, 4 | 5) | (Kind::NODE, 6) => text::<bool>(bytes, ToString::to_string),
        (Kind::NODE, FIRST_LABEL..=LAST_LABEL) => text::<Vec<(String, String)>>(bytes, |labels| {
            redact::list(labels.iter().map(|(key, value)| format!("{key}={value}")))
        }),
        (Kind::PROJECT, 2..=4) => serde_json::from_slice::<BTreeMap<String, String>>(bytes)
            .map_or_else(
                |_| unknown(),
                |names| redact::list(names.iter().map(|(own, mesh)| format!("{own}={mesh}"))),
            ),
        // A token's secret, and what this version does not know.
        _ => unknown(),
    }
}

fn text<T: DeserializeOwned>(bytes: &[u8], show: impl Fn(&T) -> String) -> String {
    match postcard::from_bytes(bytes) {
        Ok(value) => show(&value),
        Err(_unreadable) => format!("{} bytes that this version cannot read", bytes.len()),
    }
}
