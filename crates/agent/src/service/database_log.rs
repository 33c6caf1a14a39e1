//! Decides which log of a volume is to be outside the pool: the one that the key `log-directory` names, or else that of
//! a known server. `volume::log_directory` moves it.

pub(crate) mod automatic;
pub(crate) mod declared;
mod discovery;
pub(crate) mod mounts;
