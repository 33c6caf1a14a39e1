//! Routes and their rules, on whole agents.

mod conflicts;
mod inheritance;
mod lifetime;
mod origins;
mod route_rules;
mod sites;
mod upgrade;
