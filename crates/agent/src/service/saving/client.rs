//! Logs in to a server, and sends it `INFO`, `CONFIG GET` and `BGSAVE`
//! (<https://valkey.io/topics/protocol/>). Errors never quote a password or a reply.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use flocker_engine::server::{Server, Stream};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::time::timeout;

use super::pace::State;
use super::settings::Settings;

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REPLY_BYTES: u64 = 256 << 10;
/// Larger numbers in a reply count as this, which keeps sums of times from overflowing.
const MAX_SECONDS: u64 = u32::MAX as u64;

/// Why a server has not saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error("it does not answer without TLS on any of its sockets ({0})")]
    Silent(#[from] io::Error),
    #[error(
        "no password that its settings name may run INFO: set REDISCLI_AUTH in its environment"
    )]
    Login,
    #[error("it does not allow BGSAVE")]
    Forbidden,
    #[error("its last save has failed: see its log")]
    Failed,
    #[error("its save takes too long")]
    Slow,
}

impl SaveError {
    /// What this means for a snapshot or backup that is taken anyway.
    #[must_use]
    pub fn consequence(&self) -> String {
        format!("it may lack what Redis or Valkey holds in memory: {self}")
    }
}

/// The text of a reply, or that of an error. Of a list, its last item.
type Reply = Result<String, String>;

pub(super) struct Client {
    stream: BufStream<Box<dyn Stream>>,
    settings: Settings,
    /// `CONFIG` is often disabled, and each refusal is counted in the server's statistics.
    may_read_config: bool,
}

impl Client {
    /// `None` if there is no way in, but the server's settings show that it needs no saves.
    pub(super) async fn connect(server: &dyn Server) -> Result<Option<Self>, SaveError> {
        let settings = Settings::read(server).await;
        let mut failure = SaveError::Silent(io::ErrorKind::NotConnected.into());
        for listener in server.listeners().await {
            let attempt = async {
                let connecting = timeout(REPLY_TIMEOUT, server.connect(&listener));
                let stream = BufStream::new(connecting.await.map_err(io::Error::from)??);
                Self { stream, settings: settings.clone(), may_read_config: true }.log_in().await
            };
            match attempt.await {
                Ok(client) => return Ok(Some(client)),
                Err(SaveError::Silent(error)) => failure = error.into(),
                Err(refusal) => {
                    failure = refusal;
                    break;
                }
            }
        }
        if settings.saves() && !settings.appends() { Err(failure) } else { Ok(None) }
    }

    async fn log_in(mut self) -> Result<Self, SaveError> {
        if self.is_admitted().await? {
            return Ok(self);
        }
        for login in self.settings.logins() {
            if self.call("AUTH", &login).await?.is_ok() && self.is_admitted().await? {
                return Ok(self);
            }
        }
        Err(SaveError::Login)
    }

    async fn is_admitted(&mut self) -> io::Result<bool> {
        match self.call("INFO", &["persistence"]).await? {
            Err(error) if error.starts_with("BUSY") => Err(io::ErrorKind::ResourceBusy.into()),
            reply => Ok(reply.is_ok()),
        }
    }

    /// `None` for a cache, a sentinel, and a server whose append-only file has every change.
    pub(super) async fn state(&mut self) -> Result<Option<State>, SaveError> {
        let Ok(info) = self.call("INFO", &[""; 0]).await? else {
            return Err(io::Error::from(io::ErrorKind::ResourceBusy).into());
        };
        let Some(state) = parse(&info) else { return Ok(None) };
        if self.may_read_config {
            match self.call("CONFIG", &["GET", "save"]).await? {
                Ok(rules) => return Ok((!rules.is_empty()).then_some(state)),
                Err(error) => self.may_read_config = is_passing(&error),
            }
        }
        Ok(self.settings.saves().then_some(state))
    }

    /// Returns whether a save has begun. If not, the server is busy with something else.
    pub(super) async fn save(&mut self) -> Result<bool, SaveError> {
        match self.call("BGSAVE", &[""; 0]).await? {
            Ok(_) => Ok(true),
            Err(error) if error.starts_with("NOPERM") || error.contains("unknown command") => {
                Err(SaveError::Forbidden)
            }
            // If it cannot fork, its next answer to `INFO` says so.
            Err(error) => Ok(error.trim() == "ERR"),
        }
    }

    async fn call(&mut self, command: &str, arguments: &[impl AsRef<str>]) -> io::Result<Reply> {
        let name = self.settings.name_of(command);
        if name.is_empty() {
            return Ok(Err("ERR unknown command".to_owned()));
        }
        let mut request = format!("*{}\r\n", arguments.len() + 1);
        for word in std::iter::once(name).chain(arguments.iter().map(AsRef::as_ref)) {
            request += &format!("${}\r\n{word}\r\n", word.len());
        }
        let exchange = async {
            self.stream.write_all(request.as_bytes()).await?;
            self.stream.flush().await?;
            read_reply(&mut self.stream).await
        };
        timeout(REPLY_TIMEOUT, exchange).await?
    }
}

fn is_passing(error: &str) -> bool {
    ["LOADING", "BUSY", "MASTERDOWN"].iter().any(|code| error.starts_with(code))
}

async fn read_reply(stream: impl tokio::io::AsyncBufRead + Unpin) -> io::Result<Reply> {
    let malformed = || io::Error::from(io::ErrorKind::InvalidData);
    let mut stream = stream.take(MAX_REPLY_BYTES);
    let mut last = String::new();
    let mut missing: u64 = 1;
    while missing > 0 {
        missing -= 1;
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let parts = line.strip_suffix("\r\n").and_then(|line| line.split_at_checked(1));
        let (kind, text) = parts.ok_or_else(malformed)?;
        let count = || text.parse::<u32>().map(u64::from).ok().ok_or_else(malformed);
        match kind {
            "-" => return Ok(Err(text.to_owned())),
            "+" => text.clone_into(&mut last),
            "*" => missing += count()?,
            "$" => {
                let length = count()? + 2;
                let mut bytes = Vec::new();
                if (&mut stream).take(length).read_to_end(&mut bytes).await? as u64 != length {
                    return Err(malformed());
                }
                last = String::from_utf8_lossy(&bytes[..bytes.len() - 2]).into_owned();
            }
            _ => return Err(malformed()),
        }
    }
    Ok(Ok(last))
}

fn parse(info: &str) -> Option<State> {
    let fields: HashMap<_, _> = info.lines().filter_map(|line| line.split_once(':')).collect();
    let number = |name| fields.get(name).and_then(|value| value.parse::<u64>().ok());
    let is_set = |name| number(name).is_some_and(|value| value > 0);
    let seconds = |value: u64| Duration::from_secs(value.min(MAX_SECONDS));
    let cpu = |name| {
        let time = fields
            .get(name)
            .and_then(|value| Duration::try_from_secs_f64(value.parse().ok()?).ok());
        time.unwrap_or_default().min(seconds(MAX_SECONDS))
    };
    let last_save = number("rdb_last_save_time")?;
    let since_end = match number("server_time_usec") {
        Some(now) => (now / 1_000_000).saturating_sub(last_save),
        // Before Redis 6.2. No save is older than the process.
        None => number("uptime_in_seconds").unwrap_or_default(),
    };
    let length = number("rdb_last_bgsave_time_sec").unwrap_or_default();
    // A server that loads has nothing of its own, and a replica is about to get all data anew.
    let is_loading = is_set("loading") || is_set("master_sync_in_progress");
    (!is_set("aof_enabled")).then(|| State {
        has_changes: is_set("rdb_changes_since_last_save") && !is_loading,
        is_saving: is_set("rdb_bgsave_in_progress"),
        has_failed: fields.get("rdb_last_bgsave_status") == Some(&"err"),
        last_save,
        // Both times are cut to whole seconds, and a save must never seem newer than it is.
        age: seconds(since_end) + seconds(length) + seconds(2),
        memory_bytes: number("used_memory").unwrap_or_default().min(1 << 50),
        children_cpu: cpu("used_cpu_sys_children") + cpu("used_cpu_user_children"),
        fork: Duration::from_micros(
            number("latest_fork_usec").unwrap_or_default().min(MAX_SECONDS),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const INFO: &str = "# Server\r\nserver_time_usec:1800000070123456\r\nused_memory:1048576\r\nloading:0\r\n\
        rdb_changes_since_last_save:20\r\nrdb_bgsave_in_progress:0\r\nrdb_last_save_time:1800000000\r\n\
        rdb_last_bgsave_status:ok\r\nrdb_last_bgsave_time_sec:2\r\naof_enabled:0\r\nlatest_fork_usec:300\r\n\
        used_cpu_sys_children:0.250000\r\nused_cpu_user_children:1.500000\r\n";

    #[test]
    fn only_a_server_that_depends_on_its_dump_has_a_state() {
        let expected = State {
            has_changes: true,
            last_save: 1_800_000_000,
            age: Duration::from_secs(74),
            memory_bytes: 1 << 20,
            children_cpu: Duration::from_millis(1750),
            fork: Duration::from_micros(300),
            ..State::default()
        };
        assert_eq!(parse(INFO), Some(expected));
        let loading = INFO.replace("loading:0", "loading:1");
        assert_eq!(parse(&loading), Some(State { has_changes: false, ..expected }));
        assert_eq!(parse(&INFO.replace("aof_enabled:0", "aof_enabled:1")), None);
        assert_eq!(parse("# Sentinel\r\nsentinel_masters:1\r\n"), None);
    }

    #[tokio::test]
    async fn a_reply_is_a_text_an_error_or_malformed() {
        let read = async |bytes: &str| read_reply(bytes.as_bytes()).await.ok();
        assert_eq!(read("*2\r\n$4\r\nsave\r\n$0\r\n\r\n").await, Some(Ok(String::new())));
        assert_eq!(read("$4\r\na\r\nb\r\n").await, Some(Ok("a\r\nb".to_owned())));
        assert_eq!(read("-NOAUTH no\r\n").await, Some(Err("NOAUTH no".to_owned())));
        let endless = format!("+{}\r\n", "x".repeat(1 << 20));
        for malformed in
            ["", "\r\n", "é\r\n", "$9\r\nshort\r\n", "$-1\r\n", "*4000000000\r\n", &endless]
        {
            assert_eq!(read(malformed).await, None);
        }
    }
}
