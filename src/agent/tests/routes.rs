//! Routes and their rules, on whole agents.

mod conflicts;
mod lifetime;
mod route_rules;
mod sites;
mod upgrade;
