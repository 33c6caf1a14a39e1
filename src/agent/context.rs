//! The handles and shared state that several layers of the agent need, with the queries over them.
//! State that only one task uses belongs to that task instead.

pub(crate) mod error;
pub(crate) mod lookup;
pub(crate) mod nodes;
pub(crate) mod replicas;
pub(crate) mod rpc_client;
