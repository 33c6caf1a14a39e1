//! The tests that start whole agents, by the feature or the layer that they concern. Tests that need no agent are
//! beside their code, where they run sooner.

mod access;
mod annotations;
mod command_line;
mod context;
mod databases;
mod diagnosis;
mod moves;
mod node;
mod notifications;
mod output;
mod pairs;
mod releases;
mod routes;
mod sequences;
mod service;
mod settings;
mod transfers;
mod usage;
mod volume;
