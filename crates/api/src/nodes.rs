//! The operations on the cluster's nodes, with their documents.

use async_trait::async_trait;

use super::error::ApiError;

pub use flocker_documents::nodes::{
    NodeDetails, NodeInfo, NodeJoined, NodeLabel, NodeLabelled, NodeList, NodeRemove, NodeRemoved,
    NodeState, NodeVolume,
};

/// What can be asked about nodes.
#[async_trait]
pub trait NodeOperations: Send + Sync + 'static {
    /// All nodes, the removed ones among them.
    async fn nodes(&self) -> Result<NodeList, ApiError>;

    /// One node with what is on it and what its removal would mean.
    async fn node(&self, node: String) -> Result<NodeDetails, ApiError>;

    /// Removes a node from the cluster, for ever.
    async fn remove_node(&self, request: NodeRemove) -> Result<NodeRemoved, ApiError>;

    /// Changes labels of a node.
    async fn label_node(&self, request: NodeLabel) -> Result<NodeLabelled, ApiError>;

    /// Plans how to continue without the nodes that are down. It changes nothing.
    async fn recovery_plan(&self) -> Result<crate::RecoveryPlan, ApiError> {
        Err(ApiError::internal("this agent does not support recovery"))
    }
}
