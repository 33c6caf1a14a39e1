//! Typed access to the annotations under one prefix. Pure.
//!
//! A JSON value is parsed once for each state of the map, when it is first read.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::str::FromStr;

use flocker_base::{Name, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::SecretName;
use flocker_plan::model::Unreadable;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub struct Family<K, V> {
    prefix: &'static str,
    codec: Codec<V>,
    effect: &'static str,
    key: PhantomData<K>,
}

impl<K: Key, V: Clone + Send + 'static> Family<K, V> {
    pub const fn new(prefix: &'static str, codec: Codec<V>, effect: &'static str) -> Self {
        Self { prefix, codec, effect, key: PhantomData }
    }

    /// A key as the map stores it.
    pub fn path(&self, key: &K) -> String {
        format!("{}{}", self.prefix, key.text())
    }

    /// The inverse of [`Self::path`].
    pub fn key_of(&self, path: &str) -> Option<K> {
        K::parse(path.strip_prefix(self.prefix)?)
    }

    pub fn get(&self, view: &MapView, key: &K) -> Result<Option<V>, Unreadable> {
        let path = self.path(key);
        let error = || Unreadable {
            subject: format!("the record {}", path.escape_debug()),
            effect: self.effect,
        };
        let decode = |bytes| self.codec.read(view, || path.clone(), bytes).ok_or_else(error);
        view.annotation(&path).map(decode).transpose()
    }

    /// For callers that may treat an unreadable value as absent. Status reports it.
    pub fn readable(&self, view: &MapView, key: &K) -> Option<V> {
        self.get(view, key).ok().flatten()
    }

    pub fn contains(&self, view: &MapView, key: &K) -> bool {
        view.annotation(&self.path(key)).is_some()
    }

    pub fn keys(&self, view: &MapView) -> impl Iterator<Item = K> {
        view.annotations(self.prefix.to_owned()).filter_map(|(key, _)| K::parse(key))
    }

    /// Changes whenever an entry does. It decodes nothing.
    pub fn digest(&self, view: &MapView) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        for (key, bytes) in view.annotations(self.prefix.to_owned()) {
            hasher.update(key.as_bytes()).update(&bytes.len().to_le_bytes()).update(bytes);
        }
        hasher.finalize()
    }

    /// The readable entries.
    pub fn all(&self, view: &MapView) -> impl Iterator<Item = (K, V)> {
        view.annotations(self.prefix.to_owned()).filter_map(|(key, bytes)| {
            let path = || format!("{}{key}", self.prefix);
            Some((K::parse(key)?, self.codec.read(view, path, bytes)?))
        })
    }

    pub fn unreadable(&self, view: &MapView) -> impl Iterator<Item = Unreadable> {
        self.keys(view).filter_map(|key| self.get(view, &key).err())
    }

    pub fn set(&self, key: &K, value: &V) -> Annotation {
        Annotation::set(self.path(key), (self.codec.encode)(value))
    }

    /// The change that sets a value, unless the key has it.
    pub fn update(&self, view: &MapView, key: &K, value: &V) -> Option<Annotation> {
        let is_stored = view.annotation(&self.path(key)) == Some(&(self.codec.encode)(value)[..]);
        (!is_stored).then(|| self.set(key, value))
    }

    pub fn remove(&self, key: &K) -> Annotation {
        Annotation::remove(self.path(key))
    }
}

/// The changes that remove what any family has about these services, whose ids are a part of its keys.
pub fn remove_about(view: &MapView, services: impl Iterator<Item = ServiceId>) -> Vec<Annotation> {
    let ids: BTreeSet<String> = services.map(|id| id.to_string()).collect();
    let paths = view.annotations(String::new()).map(|(path, _)| path);
    let paths = paths.filter(|path| path.split('/').any(|part| ids.contains(part)));
    paths.map(|path| Annotation::remove(path.to_owned())).collect()
}

impl<A: Key, B: Key, V: Clone + Send + 'static> Family<(A, B), V> {
    /// The changes that remove the entries whose key begins with `first`.
    pub fn remove_under(&self, view: &MapView, first: &A) -> Vec<Annotation> {
        let prefix = format!("{}{}/", self.prefix, first.text());
        let keys = view.annotations(prefix.clone());
        keys.map(|(key, _)| Annotation::remove(format!("{prefix}{key}"))).collect()
    }

    /// The entries whose key begins with `first`. An unreadable value is `None`.
    pub fn under<'a>(
        &self,
        view: &'a MapView,
        first: &A,
    ) -> impl Iterator<Item = (B, Option<V>)> + use<'a, A, B, V> {
        let codec = Codec { ..self.codec };
        let prefix = format!("{}{}/", self.prefix, first.text());
        view.annotations(prefix.clone()).filter_map(move |(key, bytes)| {
            Some((B::parse(key)?, codec.read(view, || format!("{prefix}{key}"), bytes)))
        })
    }
}

pub struct Codec<V> {
    encode: fn(&V) -> Vec<u8>,
    decode: fn(&[u8]) -> Option<V>,
    /// Whether decoding costs more than a lookup and a clone.
    is_memoized: bool,
}

/// The key of a decoded annotation in a view's memo.
#[derive(PartialEq, Eq, Hash)]
struct DecodedPath(String);

impl<V: Clone + Send + 'static> Codec<V> {
    /// Decodes the `bytes` that the view has at `path`.
    fn read(&self, view: &MapView, path: impl FnOnce() -> String, bytes: &[u8]) -> Option<V> {
        if self.is_memoized {
            view.memoized(DecodedPath(path()), || (self.decode)(bytes))
        } else {
            (self.decode)(bytes)
        }
    }
}

impl<V: Serialize + DeserializeOwned> Codec<V> {
    pub const JSON: Self = Self {
        encode: |value| serde_json::to_vec(value).expect("its maps have text keys"),
        decode: |bytes| serde_json::from_slice(bytes).ok(),
        is_memoized: true,
    };
    pub const POSTCARD: Self = Self {
        encode: |value| postcard::to_stdvec(value).expect("its length is known"),
        decode: |bytes| postcard::from_bytes(bytes).ok(),
        is_memoized: false,
    };
}

impl<V: ToString + FromStr> Codec<V> {
    pub const TEXT: Self = Self {
        encode: |value| value.to_string().into_bytes(),
        decode: |bytes| String::from_utf8_lossy(bytes).parse().ok(),
        is_memoized: false,
    };
}

impl<V: AsRef<[u8]> + TryFrom<Vec<u8>>> Codec<V> {
    pub const BYTES: Self = Self {
        encode: |value| value.as_ref().to_vec(),
        decode: |bytes| bytes.to_vec().try_into().ok(),
        is_memoized: false,
    };
}

/// The part of a key after its family's prefix.
pub trait Key: Sized {
    fn text(&self) -> String;

    fn parse(text: &str) -> Option<Self>;
}

macro_rules! text_keys {
    ($($type:ty),*) => {$(
        impl Key for $type {
            fn text(&self) -> String {
                self.to_string()
            }

            fn parse(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        }
    )*};
}

text_keys!(IpAddr, Name, SecretName, ServiceId, StoreId, String, VolumeId, u16, u32, u64);

impl Key for () {
    fn text(&self) -> String {
        String::new()
    }

    fn parse(text: &str) -> Option<Self> {
        text.is_empty().then_some(())
    }
}

impl<A: Key, B: Key> Key for (A, B) {
    fn text(&self) -> String {
        format!("{}/{}", self.0.text(), self.1.text())
    }

    fn parse(text: &str) -> Option<Self> {
        let (first, second) = text.split_once('/')?;
        A::parse(first).zip(B::parse(second))
    }
}
