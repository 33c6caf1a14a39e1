//! curl as a web browser with cookies. It never repeats a request, and connects only to the fleet.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use flocker_base::sync::locked;
use flocker_chaos::harness::netns::address;
use serde_json::Value;
use tokio::process::Command;

use crate::project::{WITHIN, output};

#[derive(Clone)]
pub(super) struct Browser {
    host: usize,
    port: u16,
    directory: PathBuf,
    /// The method and target of each request.
    sent: Arc<Mutex<Vec<String>>>,
}

impl Browser {
    /// For the site at this published port. It keeps its files in the directory.
    pub(super) fn new(port: u16, directory: &Path) -> Self {
        Self { host: 0, port, directory: directory.to_owned(), sent: Arc::default() }
    }

    /// The same session through another host.
    pub(super) fn through(&self, host: usize) -> Self {
        Self { host, ..self.clone() }
    }

    /// The requests of this session since the last call.
    pub(super) fn take_sent(&self) -> Vec<String> {
        std::mem::take(&mut *locked(&self.sent))
    }

    /// The site has one name whichever host is asked, because applications store it in their links.
    pub(super) fn url(&self, path: &str) -> String {
        format!("http://localhost:{}{path}", self.port)
    }

    #[expect(clippy::disallowed_methods, reason = "a user's file, not a state file")]
    pub(super) fn save(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.directory.join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }

    /// Follows redirects and returns the body. An error status is an error.
    pub(super) async fn request(&self, url: &str, options: &[&str]) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--show-error", "--fail-with-body", "--location"])
            .args(["--noproxy", "*", "--max-time", &WITHIN.as_secs().to_string()])
            .args(["--connect-to", &format!("::{}:{}", address(self.host), self.port)])
            .args(["--cookie", "cookies", "--verbose"])
            .args(options)
            .arg(url)
            .current_dir(&self.directory);
        let (body, trace) = output(&mut curl).await?;
        let sent = trace.lines().filter_map(|line| line.strip_prefix("> ")?.split_once(" HTTP/1."));
        locked(&self.sent).extend(sent.map(|(request, _)| request.to_owned()));
        Ok(body)
    }

    /// Opens a page and keeps its cookies. With fields, it submits them as a form.
    pub(super) async fn visit(&self, path: &str, fields: &[(&str, &str)]) -> Result<String> {
        let fields: Vec<_> = fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut options = vec!["--cookie-jar", "cookies"];
        options.extend(fields.iter().flat_map(|field| ["--data-urlencode", field]));
        self.request(&self.url(path), &options).await
    }

    /// Calls a JSON API, and returns the member of the answer at this JSON pointer as text.
    pub(super) async fn call(&self, path: &str, options: &[&str], pointer: &str) -> Result<String> {
        let body = self.request(&self.url(path), options).await?;
        let answer: Value =
            serde_json::from_str(&body).with_context(|| format!("{path}: {body}"))?;
        let member = answer.pointer(pointer).with_context(|| format!("no {pointer} in {body}"))?;
        Ok(member.as_str().map_or_else(|| member.to_string(), str::to_owned))
    }
}
