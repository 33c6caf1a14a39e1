//! What the tasks and requests about routes share.

use std::ops::Deref;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::node::program::Programs;

use crate::state::Ingress;

/// The state that only this crate uses. It dereferences to the context of the crates below.
pub struct RouteContext {
    cx: Arc<Context>,
    pub ingress: Arc<Ingress>,
    pub programs: Programs,
}

impl RouteContext {
    pub fn new(cx: Arc<Context>, ingress: Arc<Ingress>, programs: Programs) -> Arc<Self> {
        Arc::new(Self { cx, ingress, programs })
    }
}

impl Deref for RouteContext {
    type Target = Arc<Context>;

    fn deref(&self) -> &Self::Target {
        &self.cx
    }
}
