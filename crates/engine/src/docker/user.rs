//! Gives a new volume to the user that its container runs as.

use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bollard::Docker as Client;
use bollard::query_parameters::DownloadFromContainerOptions;
use futures_util::StreamExt as _;

/// The most that is read of an image's `/etc/passwd` or `/etc/group`.
const MAX_TABLE_BYTES: usize = 1 << 20;

/// Changes the owner of a directory that only root could write to. `user` is `USER[:GROUP]`, by name or
/// number; names are looked up in the created container `id`.
pub(super) async fn give(
    client: &Client,
    id: &str,
    user: &str,
    directory: &Path,
) -> io::Result<()> {
    let directory = crate::layout::open_directory(directory)?;
    let found = directory.metadata()?;
    if is_root(user) || found.uid() != 0 || found.mode() & 0o002 != 0 {
        return Ok(());
    }
    let (users, groups) =
        (table(client, id, "/etc/passwd").await, table(client, id, "/etc/group").await);
    // Docker refuses to start a container with an unknown user, and says so.
    let Some((uid, gid)) = resolve(user, &users, &groups) else { return Ok(()) };
    std::os::unix::fs::fchown(directory, Some(uid), gid)
}

pub(super) fn is_root(user: &str) -> bool {
    matches!(user.split(':').next(), None | Some("" | "0" | "root"))
}

/// A file of the container; empty if it has none.
async fn table(client: &Client, id: &str, path: &str) -> String {
    let options = DownloadFromContainerOptions { path: path.to_owned() };
    let mut pieces = Box::pin(client.download_from_container(id, Some(options)));
    let mut archive = Vec::new();
    while let Some(Ok(piece)) = pieces.next().await.filter(|_| archive.len() < MAX_TABLE_BYTES) {
        archive.extend_from_slice(&piece);
    }
    let read = || {
        let (mut archive, mut text) = (tar::Archive::new(&archive[..]), String::new());
        archive.entries().ok()?.next()?.ok()?.read_to_string(&mut text).ok()?;
        Some(text)
    };
    read().unwrap_or_default()
}

fn resolve(user: &str, users: &str, groups: &str) -> Option<(u32, Option<u32>)> {
    let field = |table: &str, key: &str, index: usize| {
        let rows = table.lines().map(|line| line.split(':').collect::<Vec<_>>());
        let mut rows = rows.filter(|row| row.first() == Some(&key) || row.get(2) == Some(&key));
        rows.next()?.get(index)?.parse::<u32>().ok()
    };
    let (user, group) =
        user.split_once(':').map_or((user, None), |(user, group)| (user, Some(group)));
    let uid = user.parse().ok().or_else(|| field(users, user, 2))?;
    let gid = match group {
        Some(group) => group.parse().ok().or_else(|| field(groups, group, 2)),
        None => field(users, user, 3),
    };
    Some((uid, gid))
}

#[cfg(test)]
mod tests {
    #[test]
    fn users_and_groups_are_found_by_name_or_number() {
        let (users, groups) =
            ("root:x:0:0::/:/bin/sh\napp:x:100:101::/:/bin/sh\n", "staff:x:50:\n");
        for (user, expected) in [
            ("app", Some((100, Some(101)))),
            ("100", Some((100, Some(101)))),
            ("app:staff", Some((100, Some(50)))),
            ("1000", Some((1000, None))),
            ("1000:7", Some((1000, Some(7)))),
            ("nobody", None),
        ] {
            assert_eq!(super::resolve(user, users, groups), expected, "{user}");
        }
    }
}
