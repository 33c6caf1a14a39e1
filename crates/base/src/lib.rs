//! The ground that every Flocker crate stands on: ids, epochs, clocks, the names of protocols, log
//! rate limits, the lock helper, the wrapper for private values and the durable file writer.
//! Nothing else may live here.
//!
//! ```text
//!   ids ─ epoch ─ clock ─ durable
//!    ▲      ▲       ▲        ▲
//!    └──────┴── every other crate
//! ```
//!
//! Invariants:
//! - No task, socket or runtime is started here.
//! - Time and randomness come in as arguments; [`SystemClock`] is the one reader of real clocks.
//! - A state file is either the old content or the new, whole and checksummed: see [`durable`].

pub mod clock;
pub mod durable;
pub mod epoch;
pub mod ids;
pub mod log_limit;
pub mod private;
pub mod protocol;
pub mod settings_file;
pub mod sync;
#[cfg(feature = "tls")]
pub mod tls;

pub use clock::{BootTime, Clock, ManualClock, SystemClock, WallTime, nap};
pub use epoch::{Epoch, Head, SnapshotSeq};
pub use ids::{ClusterId, Incarnation, Name, NameError, ServiceId, StoreId, TokenId, VolumeId};
pub use private::Private;
pub use protocol::{Protocol, ProxyProtocol};
