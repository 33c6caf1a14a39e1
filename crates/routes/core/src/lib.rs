//! The decisions about routes that need neither the map nor the proxy: who may have which host and path (`sites`),
//! and which addresses a managed name has (`dns`). This crate must never depend on a runtime.

#![allow(missing_docs, reason = "this crate is internal")]

pub mod dns;
pub mod sites;
