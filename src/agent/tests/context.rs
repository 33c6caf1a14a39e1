//! The context's queries and operation records, on whole agents.

mod operation;
mod progress;
mod takeover;
mod waiting;
