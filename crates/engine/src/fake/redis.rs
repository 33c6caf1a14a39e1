//! A server that answers as Redis does when it is asked about persistence.

use std::io;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use flocker_base::sync::locked;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufStream, DuplexStream};
use tokio::task::JoinSet;

use crate::server::{Invocation, Listener, Server, Stream};

/// The data of a [`FakeRedis`].
pub trait Memory: Send + Sync + 'static {
    /// The number of unsaved changes; `None` if the server does not run.
    fn changes(&self) -> Option<u64>;
    /// Returns whether the data has been written to the volume.
    fn save(&self) -> bool;
}

/// The settings of a [`FakeRedis`].
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Its command.
    pub command: Vec<String>,
    /// What `AUTH` must be given.
    pub password: Option<String>,
    /// It has no `save` rule.
    pub is_cache: bool,
    /// It has an append-only file.
    pub appends: bool,
    /// Commands with the names that they have instead.
    pub renamed: Vec<(&'static str, &'static str)>,
}

/// See the module. Its saves take no time.
pub struct FakeRedis {
    shared: Arc<Shared>,
    connections: Mutex<JoinSet<Option<()>>>,
}

struct Shared {
    settings: Settings,
    memory: Box<dyn Memory>,
    /// The number of successful saves, and whether the last attempt has failed.
    saves: Mutex<(u64, bool)>,
}

impl std::fmt::Debug for FakeRedis {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.shared.settings.fmt(f)
    }
}

impl FakeRedis {
    /// A server with this data.
    pub fn new(settings: Settings, memory: impl Memory) -> Self {
        let shared = Shared { settings, memory: Box::new(memory), saves: Mutex::default() };
        Self { shared: Arc::new(shared), connections: Mutex::default() }
    }
}

impl Shared {
    async fn serve(self: Arc<Self>, stream: DuplexStream) -> Option<()> {
        let mut stream = BufStream::new(stream);
        let mut is_admitted = self.settings.password.is_none();
        loop {
            let count: usize = line(&mut stream).await?.strip_prefix('*')?.parse().ok()?;
            let mut words = Vec::new();
            for _ in 0..count {
                let _length = line(&mut stream).await?;
                words.push(line(&mut stream).await?);
            }
            let reply = self.answer(&words, &mut is_admitted)?;
            stream.write_all(format!("{reply}\r\n").as_bytes()).await.ok()?;
            stream.flush().await.ok()?;
        }
    }

    fn answer(&self, words: &[String], is_admitted: &mut bool) -> Option<String> {
        let Settings { password, is_cache, appends, renamed, .. } = &self.settings;
        let changes = self.memory.changes()?;
        let name = words.first()?.as_str();
        let name = match renamed.iter().find(|(old, new)| [*old, *new].contains(&name)) {
            Some((old, new)) if *new == name => *old,
            Some(_) => "",
            None => name,
        };
        let bulk = |text: &str| format!("${}\r\n{text}", text.len());
        let mut saves = locked(&self.saves);
        Some(match name {
            "AUTH" if words.last() == password.as_ref() => {
                *is_admitted = true;
                "+OK".to_owned()
            }
            "AUTH" => "-WRONGPASS invalid username-password pair".to_owned(),
            _ if !*is_admitted => "-NOAUTH Authentication required.".to_owned(),
            "INFO" => bulk(&format!(
                "loading:0\r\naof_enabled:{}\r\nrdb_changes_since_last_save:{changes}\r\n\
                 rdb_bgsave_in_progress:0\r\nrdb_last_save_time:{}\r\nrdb_last_bgsave_status:{}\r\n",
                u8::from(*appends),
                saves.0,
                if saves.1 { "err" } else { "ok" },
            )),
            "CONFIG" => {
                format!("*2\r\n{}\r\n{}", bulk("save"), bulk(if *is_cache { "" } else { "3600 1" }))
            }
            "BGSAVE" => {
                let is_saved = self.memory.save();
                *saves = (saves.0 + u64::from(is_saved), !is_saved);
                "+Background saving started".to_owned()
            }
            _ => "-ERR unknown command".to_owned(),
        })
    }
}

async fn line(stream: &mut BufStream<DuplexStream>) -> Option<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    line.strip_suffix("\r\n").map(str::to_owned)
}

#[async_trait]
impl Server for FakeRedis {
    fn pid(&self) -> u32 {
        1
    }

    async fn listeners(&self) -> Vec<Listener> {
        vec![Listener::Unix("redis.sock".into())]
    }

    async fn connect(&self, _: &Listener) -> io::Result<Box<dyn Stream>> {
        let (client, server) = tokio::io::duplex(4096);
        let mut connections = locked(&self.connections);
        while connections.try_join_next().is_some() {}
        connections.spawn(Arc::clone(&self.shared).serve(server));
        Ok(Box::new(client))
    }

    async fn invocation(&self) -> Invocation {
        Invocation { command: self.shared.settings.command.clone(), ..Invocation::default() }
    }

    async fn read(&self, _: &str) -> Option<String> {
        None
    }
}
