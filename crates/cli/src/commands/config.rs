//! `flocker config show`.

use std::process::Stdio;

use super::{Context, READING};
use crate::args::remote::Config;
use crate::config_file::Effective;
use crate::output::{self, Ended};
use crate::remote::ssh::{Prompts, Session};
use crate::remote::target::Target;
use crate::render::values::clean;

pub(crate) async fn run(context: &Context, command: Config) -> Result<(), Ended> {
    let Config::Show { config, local } = command;
    let target = if local || config.is_some() { Target::Local } else { context.target()? };
    let Target::Remote(nodes) = target else {
        let effective = Effective::load(config)?;
        return if context.json() {
            output::document(effective)
        } else {
            output::result(&effective.text())
        };
    };
    // One host is asked even if its agent is down: the file may be the reason.
    let session = match &nodes.hosts[..] {
        [host] => Session::open(host, Prompts::Allowed).await?.into(),
        _ => std::sync::Arc::clone(nodes.connect().await?.ssh()?),
    };
    let format = if context.json() { "--output=json" } else { "--output=table" };
    let words = ["flocker", "config", "show", "--local", format];
    let text = session.run(&words, Stdio::null(), READING).await?;
    if context.json() {
        return output::result(&text);
    }
    let lines: String = text.lines().map(|line| clean(line) + "\n").collect();
    output::result(&format!("# On {}\n{lines}", session.host()))
}
