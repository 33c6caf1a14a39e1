//! Lists both sides of an exchange, and carries out the [`plan`]. A file that fails does not stop the others.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use bytes::Bytes;
use flocker_api::attach::{Said, hear, say};
use flocker_api::{ApiError, Duplex};
use serde::Serialize;

use super::plan::{self, Baseline, Step, Versions};
use super::tree::Tree;
use super::{Answer, Entry, Kind, Listing, Operation, Piece};
use crate::session::broken;

const LOCAL: usize = 0;
const REMOTE: usize = 1;

#[async_trait]
pub trait Remote: Send {
    async fn call(&mut self, operation: Operation) -> Result<Answer, ApiError>;
}

#[async_trait]
impl Remote for Box<dyn Duplex> {
    async fn call(&mut self, operation: Operation) -> Result<Answer, ApiError> {
        say(self, &operation).await.map_err(broken)?;
        receive(self).await
    }
}

pub async fn receive(stream: &mut Box<dyn Duplex>) -> Result<Answer, ApiError> {
    match hear(stream).await.map_err(broken)? {
        Some(Said::Out(bytes)) => postcard::from_bytes(&bytes).map_err(broken),
        Some(Said::Failed(text)) => Err(Said::error_of(&text)),
        _ => Err(broken(ErrorKind::UnexpectedEof)),
    }
}

#[derive(Default)]
pub struct Options {
    /// Only this part of the tree is exchanged.
    pub below: PathBuf,
    pub dry_run: bool,
    /// Whether local files go when the service has removed their copies.
    pub delete: bool,
    pub is_temporary: bool,
    /// Whether the remote side is about to be removed, so that nothing is sent.
    pub is_last: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    Sent,
    Fetched,
    Deleted,
    /// The service has removed it.
    LocalOnly,
    Database,
    Conflict,
    Failed,
}

/// Takes each path that differs, with the reason if it failed.
pub type Report<'a> = dyn FnMut(&OsStr, Outcome, String) + Send + 'a;

enum Failure {
    File(String),
    Session(ApiError),
}

pub struct Exchange {
    local: Tree,
    pub remote: Box<dyn Remote>,
    pub listings: [Listing; 2],
    pub baseline: Baseline,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.local.abort();
    }
}

impl Exchange {
    pub async fn open(local: Tree, remote: Box<dyn Remote>) -> Result<Self, ApiError> {
        let mut exchange =
            Self { local, remote, listings: Default::default(), baseline: Baseline::new() };
        for side in [LOCAL, REMOTE] {
            loop {
                match exchange.call(side, Operation::List).await {
                    Ok(Answer::Page(page)) if page.is_empty() => break,
                    Ok(Answer::Page(page)) => exchange.listings[side].extend(page),
                    Ok(_) => return Err(broken(ErrorKind::InvalidData)),
                    Err(Failure::File(why)) => return Err(ApiError::internal(why)),
                    Err(Failure::Session(error)) => return Err(error),
                }
            }
        }
        Ok(exchange)
    }

    pub async fn run(
        &mut self,
        options: &Options,
        report: &mut Report<'_>,
    ) -> Result<(), ApiError> {
        let mut paths: BTreeSet<_> =
            self.listings.iter().flat_map(Listing::keys).cloned().collect();
        self.baseline.retain(|path, _| paths.contains(path));
        paths.retain(|path| {
            Path::new(path).starts_with(&options.below) || options.below.starts_with(path)
        });
        let (mut skipped, mut removed) = (BTreeSet::<OsString>::new(), Vec::new());
        for path in paths {
            if Path::new(&path).ancestors().any(|above| skipped.contains(above.as_os_str())) {
                continue;
            }
            let (outcome, why) = match self.visit(&path, options).await {
                Ok(None) => continue,
                Ok(Some(outcome)) => (outcome, String::new()),
                Err(Failure::File(why)) => (Outcome::Failed, why),
                Err(Failure::Session(error)) => return Err(error),
            };
            match outcome {
                Outcome::LocalOnly => removed.push(path),
                Outcome::Sent | Outcome::Fetched if self.is_directory(&path) => {}
                Outcome::Sent | Outcome::Fetched => report(&path, outcome, why),
                _ => {
                    report(&path, outcome, why);
                    skipped.insert(path);
                }
            }
        }
        for path in removed.iter().rev() {
            let (outcome, why) = self.delete(path, options);
            if !self.is_directory(path) {
                report(path, outcome, why);
            }
        }
        Ok(())
    }

    fn versions(&self, path: &OsStr) -> Versions {
        self.listings.each_ref().map(|listing| listing.get(path).map(|entry| entry.version))
    }

    fn is_directory(&self, path: &OsStr) -> bool {
        self.versions(path).iter().flatten().any(|version| version.kind == Kind::Directory)
    }

    async fn call(&mut self, side: usize, operation: Operation) -> Result<Answer, Failure> {
        let answer = match side {
            LOCAL => self.local.apply(operation),
            _ => self.remote.call(operation).await.map_err(Failure::Session)?,
        };
        match answer {
            Answer::Failed(why) if side == LOCAL => Err(Failure::File(why)),
            Answer::Failed(why) => Err(Failure::File(format!("on the node: {why}"))),
            answer => Ok(answer),
        }
    }

    async fn bytes(&mut self, side: usize, operation: Operation) -> Result<Bytes, Failure> {
        match self.call(side, operation).await? {
            Answer::Bytes(bytes) if !bytes.is_empty() => Ok(bytes),
            _ => Err(Failure::File("it is shorter than its size".to_owned())),
        }
    }

    async fn visit(&mut self, path: &OsStr, options: &Options) -> Result<Option<Outcome>, Failure> {
        let before = self.baseline.get(path).copied().unwrap_or_default();
        let mut step = plan::decide(path, &self.listings, before, options.is_temporary);
        if matches!(step, Step::Send | Step::Fetch | Step::Conflict) && self.is_same(path).await? {
            step = Step::Unchanged;
        }
        let (from, outcome) = match step {
            Step::Unchanged => {
                self.baseline.insert(path.to_owned(), self.versions(path));
                return Ok(None);
            }
            _ if options.is_last && self.versions(path)[REMOTE] == before[REMOTE] => {
                return Ok(None);
            }
            Step::Send if options.is_last => return Ok(None),
            Step::Send => (LOCAL, Outcome::Sent),
            Step::Fetch => (REMOTE, Outcome::Fetched),
            Step::Removed => return Ok(Some(Outcome::LocalOnly)),
            Step::Conflict => return Ok(Some(Outcome::Conflict)),
            Step::Database => return Ok(Some(Outcome::Database)),
            Step::Unreadable => {
                return Err(Failure::File("the directory cannot be read".to_owned()));
            }
        };
        // The service may have removed the directories that a new file is in.
        let mut needed: Vec<_> = Path::new(path).ancestors().map(Path::as_os_str).collect();
        needed.retain(|own| *own == path || !self.listings[1 - from].contains_key(*own));
        while let Some(path) = needed.pop().filter(|_| !options.dry_run) {
            let copied = self.copy(path, from).await;
            if matches!(copied, Err(Failure::File(_))) {
                self.call(1 - from, Operation::Abort).await?;
            }
            copied?;
        }
        Ok(Some(outcome))
    }

    async fn is_same(&mut self, path: &OsStr) -> Result<bool, Failure> {
        let [Some(local), Some(remote)] = self.versions(path) else { return Ok(false) };
        Ok((local.kind, local.size) == (remote.kind, remote.size)
            && self.bytes(LOCAL, Operation::Hash(path.to_owned(), local)).await?
                == self.bytes(REMOTE, Operation::Hash(path.to_owned(), remote)).await?)
    }

    async fn copy(&mut self, path: &OsStr, from: usize) -> Result<(), Failure> {
        let invalid = || Failure::Session(broken(ErrorKind::InvalidData));
        let entry = *self.listings[from].get(path).ok_or_else(invalid)?;
        let (to, mut offset) = (1 - from, 0);
        let replaces = self.versions(path)[to];
        let version = loop {
            let bytes = match entry.version.size {
                0 => Bytes::new(),
                _ => {
                    self.bytes(from, Operation::Read(path.to_owned(), entry.version, offset))
                        .await?
                }
            };
            let piece = Piece { path: path.to_owned(), entry, replaces, offset, bytes };
            offset += piece.bytes.len() as u64;
            match self.call(to, Operation::Write(piece)).await? {
                Answer::Written(version) => break version,
                _ if offset >= entry.version.size => return Err(invalid()),
                _ => {}
            }
        };
        self.listings[to].insert(path.to_owned(), Entry { version, ..entry });
        self.baseline.insert(path.to_owned(), self.versions(path));
        Ok(())
    }

    /// Only a file that an exchange has seen on both sides is deleted.
    fn delete(&mut self, path: &OsStr, options: &Options) -> (Outcome, String) {
        let Some(&[Some(version), Some(_)]) = self.baseline.get(path).filter(|_| options.delete)
        else {
            return (Outcome::LocalOnly, String::new());
        };
        if !options.dry_run {
            if let Err(error) = self.local.remove(path, version) {
                return (Outcome::Failed, error.to_string());
            }
            self.baseline.remove(path);
        }
        (Outcome::Deleted, String::new())
    }
}
