//! Exchanges between two directories.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use flocker_api::ApiError;

use super::driver::{Exchange, Options, Remote};
use super::plan::{Baseline, Step};
use super::tree::{Role, Tree};
use super::*;

#[async_trait]
impl Remote for Tree {
    async fn call(&mut self, operation: Operation) -> Result<Answer, ApiError> {
        Ok(self.apply(operation))
    }
}

/// Has the trees `here` and `there`.
struct Pair(tempfile::TempDir, Baseline);

impl Pair {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap(), Baseline::new())
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &str, time: u64) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        flocker_base::durable::write_plain(&path, text.as_bytes(), 0o644).unwrap();
        File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(time)).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_else(|_| "missing".to_owned())
    }

    async fn open(&self) -> Exchange {
        let mut remote = Tree::new(self.path("there"), Role::Volume, "test");
        remote.mounted.push(String::new());
        Exchange::open(Tree::new(self.path("here"), Role::Local, "test"), Box::new(remote))
            .await
            .unwrap()
    }

    async fn run(&mut self, mut exchange: Exchange, options: Options) -> String {
        let mut lines = Vec::new();
        exchange.baseline.clone_from(&self.1);
        exchange
            .run(&options, &mut |path, outcome, _| {
                lines.push(format!("{outcome:?} {}", path.display()));
            })
            .await
            .unwrap();
        self.1.clone_from(&exchange.baseline);
        lines.join(", ")
    }

    async fn sync(&mut self) -> String {
        self.run(self.open().await, Options::default()).await
    }
}

#[tokio::test]
async fn files_go_both_ways_and_a_consumed_one_is_not_sent_again() {
    let (mut pair, large) = (Pair::new(), "0123456".repeat(300_000));
    pair.write("here/in/scan", &large, 1);
    pair.write("there/out/empty", "", 1);
    symlink("/nowhere", pair.path("there/link")).unwrap();
    let planned =
        pair.run(pair.open().await, Options { dry_run: true, ..Options::default() }).await;
    assert_eq!(planned, "Sent in/scan, Fetched link, Fetched out/empty");
    assert_eq!(pair.sync().await, planned);
    assert!(pair.read("there/in/scan") == large && pair.path("here/link").is_symlink());
    assert_eq!(pair.sync().await, "");

    fs::remove_dir_all(pair.path("there/in"))
        .and(fs::remove_dir_all(pair.path("here/out")))
        .unwrap();
    pair.write("here/in/next", "next", 1);
    assert_eq!(pair.sync().await, "Sent in/next, Fetched out/empty, LocalOnly in/scan");
    let delete = Options { delete: true, ..Options::default() };
    assert_eq!(pair.run(pair.open().await, delete).await, "Deleted in/scan");
    assert_eq!([pair.read("here/in/scan"), pair.read("here/in/next")], ["missing", "next"]);
}

#[tokio::test]
async fn only_an_unchanged_file_is_replaced_and_never_by_an_older_one() {
    for (here, there, expected, contents) in [
        (("new", 6), ("old", 5), "Sent f", ["new", "new"]),
        (("old", 5), ("new", 6), "Fetched f", ["new", "new"]),
        (("one", 7), ("two", 6), "Conflict f", ["one", "two"]),
        (("new", 7), ("new", 6), "", ["new", "new"]),
        (("old", 5), ("rolled back", 4), "Conflict f", ["old", "rolled back"]),
        (("restored", 4), ("old", 5), "Conflict f", ["restored", "old"]),
    ] {
        let mut pair = Pair::new();
        pair.write("here/f", "old", 5);
        pair.sync().await;
        pair.write("here/f", here.0, here.1);
        pair.write("there/f", there.0, there.1);
        assert_eq!(pair.sync().await, expected);
        pair.sync().await;
        assert_eq!([pair.read("here/f"), pair.read("there/f")], contents);
    }
}

#[tokio::test]
async fn what_the_service_does_after_the_listing_is_not_overwritten_or_followed() {
    let mut pair = Pair::new();
    pair.write("here/d/old", "", 1);
    pair.sync().await;
    pair.write("here/f", "mine", 2);
    pair.write("here/d/new", "mine", 2);
    let exchange = pair.open().await;
    pair.write("there/f", "theirs", 1);
    fs::rename(pair.path("there/d"), pair.path("outside")).unwrap();
    symlink("../outside", pair.path("there/d")).unwrap();
    assert_eq!(pair.run(exchange, Options::default()).await, "Failed d/new, Failed f");
    assert_eq!([pair.read("there/f"), pair.read("outside/new")], ["theirs", "missing"]);
    assert_eq!(fs::read_dir(pair.path("there")).unwrap().count(), 2);
}

#[tokio::test]
async fn databases_are_left_alone() {
    let mut pair = Pair::new();
    pair.write("there/closed.db", "rows", 1);
    assert_eq!(pair.sync().await, "Fetched closed.db");
    for path in
        ["there/pg/PG_VERSION", "here/pg/stale", "there/app", "there/app-wal", "here/closed.db"]
    {
        pair.write(path, "other", 2);
    }
    assert_eq!(
        pair.sync().await,
        "Database app, Database app-wal, Database closed.db, Database pg"
    );
    assert_eq!([pair.read("there/pg/stale"), pair.read("there/closed.db")], ["missing", "rows"]);
    let has_changed = |path| Tree::new(pair.path(path), Role::Volume, "").has_changed(0, 100);
    assert_eq!([has_changed("there"), has_changed("there/pg")], [Some(true), Some(false)]);
    assert_eq!(Tree::new(pair.path("there"), Role::Volume, "").has_changed(i64::MAX, 2), None);
}

#[tokio::test]
async fn a_mounted_file_keeps_its_inode() {
    let mut pair = Pair::new();
    pair.write("there", "longer", 1);
    pair.sync().await;
    let inode = pair.path("there").metadata().unwrap().ino();
    pair.write("here", "new", 2);
    pair.sync().await;
    assert_eq!(
        (pair.read("there").as_str(), pair.path("there").metadata().unwrap().ino()),
        ("new", inode)
    );
}

#[test]
fn a_first_exchange_compares_with_the_time_of_the_deployment() {
    let cases = [
        ("consumed", 1, None, Step::Removed),
        ("added", 6, None, Step::Send),
        ("added/moved-with-it", 1, None, Step::Send),
        ("edited", 6, Some(1), Step::Send),
        ("stale", 1, Some(6), Step::Fetch),
        ("both", 7, Some(6), Step::Conflict),
        ("unrelated", 2, Some(1), Step::Conflict),
        ("", 6, Some(6), Step::Unchanged),
    ];
    let entry = |time| {
        let version = Version { kind: Kind::File, size: 1, modified_ns: time };
        Entry { version, changed_ns: time, mode: 0, owner: (0, 0) }
    };
    let listings: [Listing; 2] = [
        cases.iter().map(|case| (case.0.into(), entry(case.1))).collect(),
        cases.iter().filter_map(|case| Some((case.0.into(), entry(case.2?)))).collect(),
    ];
    let baseline = plan::infer(&listings, 5);
    for (path, .., expected) in cases {
        let before = baseline.get(&OsString::from(path)).copied().unwrap_or_default();
        assert_eq!(plan::decide(path.as_ref(), &listings, before, false), expected, "{path}");
    }
}
