//! Routes and their rules, on whole agents.

mod conflicts;
mod route_rules;
mod sites;
