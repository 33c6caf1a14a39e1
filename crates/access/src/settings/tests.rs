//! Everything that a Compose file can put into a definition has a decision.

use std::path::PathBuf;

use flocker_model::Behaviour;
use serde::Deserialize as _;
use serde::de::{self, Visitor};

use super::*;

#[test]
fn every_docker_setting_has_a_decision() {
    let decided = BTreeSet::from_iter(FIELDS.iter().map(|(name, _)| *name));
    assert_eq!(decided, ContainerOptions::docker_fields().collect());
}

/// Fails with the names of a struct's fields.
struct FieldNames;

impl<'de> de::Deserializer<'de> for FieldNames {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("not a struct"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom(fields.join(" ")))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[test]
fn every_behaviour_and_route_rule_has_a_decision() {
    let fields = Behaviour::deserialize(FieldNames).expect_err("lists them").to_string();
    assert_eq!(BTreeSet::from_iter(fields.split(' ')), BEHAVIOURS.iter().copied().collect());
    // `references` checks the two that name a secret and a service. `lifts` opens only the route's own path.
    let fields =
        flocker_manifest::route::rules::Rule::deserialize(FieldNames).expect_err("lists them");
    assert_eq!(
        fields.to_string(),
        "strip_prefix redirect basic_auth allow trusted_proxies share_with forward_auth lifts"
    );
}

#[test]
fn every_label_that_the_loader_writes_has_a_decision() {
    let mut pending = vec![PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../manifest/src"))];
    let mut found = BTreeSet::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(
                path.read_dir().expect("lists").map(|entry| entry.expect("an entry").path()),
            );
        } else if let Ok(text) = std::fs::read_to_string(&path) {
            let constants = text
                .split("str = \"org.flocker.")
                .skip(1)
                .filter_map(|rest| rest.split('"').next());
            found.extend(constants.map(|name| format!("org.flocker.{name}")));
        }
    }
    assert!(found.len() >= 9, "{found:?}");
    found.retain(|label| !OWN_LABELS.contains(&label.as_str()));
    assert_eq!(found, BTreeSet::new());
}
