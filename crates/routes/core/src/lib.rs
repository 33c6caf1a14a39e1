//! The decisions about routes that need neither the map nor the proxy: who may have which host and path, and
//! which rules are in force (`sites`); which restrictions a route has from those above it (`inheritance`); what a change
//! does to those (`review`); what a copy keeps of them (`copies`); and which addresses a managed name has (`dns`).
//! This crate must never depend on a runtime.

#![allow(missing_docs, reason = "this crate is internal")]

pub mod copies;
pub mod dns;
mod inheritance;
pub mod review;
pub mod sites;
