//! Tests with real processes: the engines, the guard, the tally, whole agents and the demo.
//!
//! They wait for conditions, each with a deadline, never for a time to pass. Whatever they start
//! ends with them, a failed assertion included.

mod conformance;
mod docker;
mod engine;
mod guard;
mod interrupted;
mod log;
mod outside;
mod stand_in;
mod stillness;
mod tally;
mod waiting;
