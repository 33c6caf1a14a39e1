//! Ties each request and command to the type of its reply. It adds nothing to what is sent.
//!
//! A message that is answered has a [`Reply<T>`] as its last field, like the sender of a one-shot channel:
//!
//! ```text
//! HasData { volume: VolumeId, #[serde(skip)] reply: Reply<bool> }
//!
//! asker:   link.ask(|reply| HasData { volume, reply }, within).await    returns a bool
//! handler: HasData { volume, reply } => reply.encode(has_data(volume))  takes a bool
//! ```

use std::fmt;
use std::marker::PhantomData;

use flocker_api::ApiError;
use flocker_base::Name;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Says that a message is answered with a `T`. An asker decodes with the one that it has put in the message,
/// and a handler encodes with the one that it finds there.
pub struct Reply<T>(PhantomData<fn(T) -> T>);

/// A reply as it travels on a link. Only a [`Reply`] makes or reads one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Encoded(Value);

impl Encoded {
    /// Keeps those entries of the reply's field `containers` whose service this accepts.
    pub fn retain_containers(&mut self, accepts: impl Fn(&Name) -> bool) {
        if let Some(Value::Array(changes)) = self.0.get_mut("containers") {
            changes.retain(|change| {
                Name::deserialize(&change["service"]).is_ok_and(|it| accepts(&it))
            });
        }
    }
}

/// How a request or command has ended.
pub type Outcome = Result<Encoded, ApiError>;

impl<T: Serialize> Reply<T> {
    pub fn encode(self, value: T) -> Outcome {
        serde_json::to_value(value)
            .map(Encoded)
            .map_err(|error| ApiError::internal(format!("cannot encode a reply: {error}")))
    }
}

impl<T: DeserializeOwned> Reply<T> {
    pub fn decode(self, outcome: Outcome) -> Result<T, ApiError> {
        serde_json::from_value(outcome?.0).map_err(|error| {
            ApiError::internal(format!("invalid reply: {error}"))
                .hint("compare the versions: flocker version, flocker node ls")
        })
    }
}

// Deriving these would require them of `T` too.
impl<T> Default for Reply<T> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T> Clone for Reply<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Reply<T> {}

impl<T> fmt::Debug for Reply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

/// Sends `Variant(content, Reply)` as `Variant(content)`. With `#[serde(skip)]` the content would be in an array.
pub(crate) mod newtype {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Reply;

    pub(crate) fn serialize<C: Serialize, T, S: Serializer>(
        content: &C,
        _: &Reply<T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        content.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, C: Deserialize<'de>, T, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<(C, Reply<T>), D::Error> {
        Ok((C::deserialize(deserializer)?, Reply::default()))
    }
}
