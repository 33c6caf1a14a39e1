//! What API tokens may do, and the audit log. Pure: the agent's `api::access` stores, asks and enforces.
//!
//! | module | responsibility |
//! |---|---|
//! | [`tokens`] | the stored form of a token |
//! | [`grants`] | the exceptions that an administrator gives a token |
//! | [`rights`] | a token's projects and grants, and the checks of a deployment against them |
//! | `settings` | which settings of a container stay inside it |
//! | `claims` | which networks, hosts, ports and container names a project may take |
//! | `references` | which volumes, secrets and services a project may use |
//! | [`images`] | the private names of uploaded images, and who owns an image |
//! | [`owners`] | which project a service, a volume, a secret or a route belongs to |
//! | [`visible`] | what a token sees of the cluster |
//! | [`audit`] | the log, and how calls are described in it |
//!
//! Every check lists what is allowed. Anything else is refused, also what a later release adds.

#![allow(missing_docs, reason = "this crate is internal")]

pub mod audit;
mod claims;
pub mod grants;
pub mod images;
pub mod owners;
mod references;
pub mod rights;
mod settings;
pub mod tokens;
pub mod visible;

pub mod annotations {
    //! Keys and encodings are stored, and never change.

    use flocker_base::{Name, StoreId, VolumeId, WallTime};
    use flocker_records::annotations::IGNORED;

    flocker_records::annotations! {
        /// The port of the HTTPS listener, while that is enabled.
        API_PORT: "api/port" () => u16, TEXT, "the API's listener stays closed";
        /// The port that a node has last tried to open, and why it could not.
        API_LISTENER: "api/listener/" StoreId => (u16, Option<String>), JSON, IGNORED;
        /// By a token's key and the grant. Grants are not in the token's secret, where a change on one node would
        /// undo a revocation on another.
        TOKEN_GRANT: "api/grant/" (String, String) => (), JSON, IGNORED;
        /// When a node has last seen the token with this key.
        TOKEN_USE: "api/used/" (String, StoreId) => WallTime, JSON, IGNORED;
        /// The project and the name that a volume had when it was last put into the trash.
        TRASHED_FROM: "trashed-from/" VolumeId => (Name, Name), JSON, "only an administrator can undelete the volume";
    }
}
