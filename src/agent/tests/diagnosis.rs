//! What status reports, on whole agents.

mod ensembles;
mod planned;
mod primaries;
mod reports;
mod undeclared;
