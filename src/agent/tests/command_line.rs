//! Runs the real command line against a simulated node, so that a test can follow the advice that it is given.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::process::ExitCode;

use flocker_simulator::Host;
use tokio::sync::oneshot;

use crate::agent::wiring::testing::TestNode;

impl TestNode {
    /// Runs a line that begins with `flocker`. Returns all that it prints, as an error if it fails.
    pub(crate) async fn run(&self, line: &str) -> Result<String, String> {
        let mut arguments: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let socket = self.directory.path().join("api.sock");
        arguments.splice(1..1, ["--socket".into(), socket.into()]);
        let (sender, exit) = oneshot::channel();
        let host = Host::new(Ipv4Addr::LOCALHOST, self.directory.path().to_owned());
        let process = host.spawn("client", || {
            sender.send(crate::cli::main_with(arguments)).ok();
        });
        let exit = exit.await.expect("it does not panic");
        let output = process.output().concat();
        if exit == ExitCode::SUCCESS { Ok(output) } else { Err(output) }
    }
}

/// The last command that a text advises. It ends at a quote, a semicolon or the end of its line.
pub(crate) fn advice(text: &str) -> &str {
    let start = text.rfind("flocker ").unwrap_or_else(|| panic!("no advice in: {text}"));
    text[start..].split(['\'', ';', '\n']).next().unwrap_or_default()
}
