//! Drives one tab of headless Chromium with the DevTools protocol, over a pipe.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};

const POLL: Duration = Duration::from_millis(100);
const MAX_POLLS: usize = 600;

pub(super) struct Browser {
    process: Child,
    replies: BufReader<ChildStdout>,
    session: Option<Value>,
}

impl Browser {
    pub(super) async fn start(profile: &Path) -> Result<Self> {
        let mut process = Command::new("sh")
            // Chromium reads commands from descriptor 3, and replies on 4.
            .args([
                "-c",
                r#"exec chromium "$@" 3<&0 4>&1 >&2 </dev/null"#,
                "sh",
                "--remote-debugging-pipe",
            ])
            .args(["--headless", "--disable-gpu", "--no-first-run", "--no-proxy-server"])
            .args([
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
            ])
            .arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
            .args(rustix::process::geteuid().is_root().then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", profile.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let replies = BufReader::new(process.stdout.take().context("no output")?);
        let mut browser = Self { process, replies, session: None };
        let created = browser.call("Target.createTarget", json!({"url": "about:blank"})).await;
        let mut tab =
            created.context("cannot run chromium: install the Debian package chromium")?;
        tab["flatten"] = true.into();
        browser.session =
            Some(browser.call("Target.attachToTarget", tab).await?["sessionId"].take());
        Ok(browser)
    }

    async fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        let mut message = json!({"id": 1, "method": method, "params": params});
        if let Some(session) = &self.session {
            message["sessionId"] = session.clone();
        }
        let commands = self.process.stdin.as_mut().context("no input")?;
        commands.write_all(format!("{message}\0").as_bytes()).await?;
        loop {
            let mut bytes = Vec::new();
            self.replies.read_until(0, &mut bytes).await?;
            bytes.pop().context("chromium has exited")?;
            let mut reply: Value = serde_json::from_slice(&bytes)?;
            if reply["id"] == 1 {
                ensure!(reply["error"].is_null(), "{method}: {reply}");
                return Ok(reply["result"].take());
            }
        }
    }

    pub(super) async fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", json!({"url": url})).await?;
        self.until(&format!("location.href === {url:?}")).await
    }

    pub(super) async fn resize(&mut self, width: u32) -> Result<()> {
        let size = json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await.map(drop)
    }

    /// The expression can use `$` for `document.querySelector`.
    pub(super) async fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let params =
            json!({"expression": expression, "awaitPromise": true, "includeCommandLineAPI": true});
        let mut reply = self.call("Runtime.evaluate", params).await?;
        ensure!(reply["exceptionDetails"].is_null(), "{expression}: {reply}");
        Ok(reply["result"]["value"].take())
    }

    pub(super) async fn until(&mut self, condition: &str) -> Result<()> {
        for _ in 0..MAX_POLLS {
            if matches!(self.evaluate(condition).await, Ok(Value::Bool(true))) {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
        bail!("never true: {condition}\n{}", self.evaluate("document.body.innerText").await?)
    }

    pub(super) async fn shows(&mut self, selector: &str, text: &str) -> Result<()> {
        self.until(&format!("$({selector:?}).textContent.includes({text:?})")).await
    }

    pub(super) async fn click(&mut self, selector: &str) -> Result<()> {
        self.until(&format!("$({selector:?} + ':enabled').click(), true")).await
    }
}
