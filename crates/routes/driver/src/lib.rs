//! Routes, certificates and DNS records. A route whose rule or credentials are missing is closed, never open.
//!
//! | module | responsibility |
//! |---|---|
//! | `requests`, `route_rules` | `flocker route`, and the checks of new routes |
//! | `state`, `table` | keep the proxy's table up to date |
//! | `maintenance` | `flocker maintenance`, and its pages |
//! | `ports` | listens on the ports that routes and projects need |
//! | `acme` | `flocker https`, and orders of certificates |
//! | `dns`, `annotations` | `flocker dns`, and its records |
//! | `conflicts`, `diagnosis` | routes that two services claim; what status says |

#![allow(missing_docs, reason = "this crate is internal")]

pub mod acme;
pub mod annotations;
pub mod conflicts;
pub mod context;
pub mod diagnosis;
pub mod dns;
pub mod maintenance;
pub mod ports;
pub mod requests;
pub mod route_rules;
pub mod sites;
pub mod state;
pub mod table;
