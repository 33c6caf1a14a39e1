//! Real agents on loopback addresses, with processes as services. Needs neither root nor Docker.

mod api_tokens;
mod clocks;
mod contexts;
mod copies;
mod crowd;
mod drain;
mod failover;
mod history;
mod instances;
mod keeping;
mod kills;
mod mending;
mod notifications;
mod pending;
mod ports;
mod projects;
mod promotion;
mod recovery;
mod refusals;
mod removal;
mod secrets;
mod secure;
mod services;
mod ui;
mod undoing;
mod witness;
