//! The command line of this binary, which has an agent on Linux.

use std::ffi::OsString;
use std::process::ExitCode;

pub use crate::{render, style};

/// The options of `flocker up` and `flocker demo`.
pub mod options {
    #[cfg(target_os = "linux")]
    pub use flocker_cli::demo::DemoOptions;
    pub use flocker_protocol::config::{Advertise, NoAdvertise, OutsideFiles, UpOptions};
}

/// The values of `flocker up --storage`.
pub mod storage {
    pub use flocker_protocol::config::storage::{NoStorage, StorageChoice};
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    main_with(std::env::args_os().collect())
}

/// Runs a command line, which begins with the program's name.
pub fn main_with(arguments: Vec<OsString>) -> ExitCode {
    #[cfg(target_os = "linux")]
    return flocker_cli::main(arguments, Some(&crate::agent::InProcess));
    #[cfg(not(target_os = "linux"))]
    flocker_cli::main(arguments, None)
}
