//! Uploads of bundles: the files that a project's deployment refers to.

use flocker_model::BundleId;
use serde::{Deserialize, Serialize};

use super::Schema;

/// The most bytes in one [`BundleRequest::Append`].
pub const MAX_CHUNK: usize = 1 << 20;

/// One step of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum BundleRequest {
    /// Check whether the agent has a bundle.
    Find(BundleId),
    /// Add data to an upload, in order from offset 0. Several clients may upload one bundle at the
    /// same time. Once the reply says that it is present, the rest need not be sent.
    Append {
        /// The bundle.
        id: BundleId,
        /// The offset of the data in the bundle's archive.
        offset: u64,
        /// The bytes, in Base64.
        #[serde(with = "base64")]
        #[cfg_attr(feature = "schema", schemars(with = "String"))]
        data: Vec<u8>,
    },
    /// Verify an upload against its id and store it.
    Commit(BundleId),
}

/// The reply to a [`BundleRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BundleReply {
    /// Whether the agent has the whole bundle.
    pub present: bool,
}

impl Schema for BundleReply {
    const SCHEMA: &'static str = "flocker.bundle/1";
}

mod base64 {
    use data_encoding::BASE64;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&BASE64.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        BASE64.decode(String::deserialize(from)?.as_bytes()).map_err(D::Error::custom)
    }
}
