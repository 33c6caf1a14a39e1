//! Gives a new volume what its container's image has at that place, and the owner and mode of it, so that
//! an image that runs as somebody else than root can write there. Docker itself does it, as for volumes of
//! its own: it copies when it makes a container, and this one never runs.
//!
//! Docker writes outside what the guard freezes, and may be cut short. So it fills a folder of its own
//! within the volume; once that is whole, this process, which the guard holds, moves all to its place:
//!
//! ```text
//!   .flocker-filling-START ── whole ──▶ .flocker-filled ── entry by entry ──▶ the volume's folder
//! ```
//!
//! Whoever starts the container next goes on from there, on another node too. A folder with anything else
//! in it is never touched.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bollard::Docker as Client;
use bollard::models::{
    ContainerCreateBody, HostConfig, Mount, MountType, MountVolumeOptions,
    MountVolumeOptionsDriverConfig,
};
use bollard::query_parameters::CreateContainerOptions;

use super::shim::Order;
use super::{create, remove, user, words};
use crate::layout::{make_like, open_directory};

/// How the folder's name begins that Docker fills. It ends with the start's own, for a Docker that was
/// given up may still write into that of another start.
const FILLING: &str = ".flocker-filling-";
/// What is whole, until all of it is in its place.
const FILLED: &str = ".flocker-filled";

/// What a volume's folder says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Nothing is in it but what was never whole.
    New,
    /// What it is to begin with is there, and not all of it in its place.
    Filled,
    /// It has begun.
    Used,
}

/// Fills a new folder with what the image has at `copy`, if that is given, and lets `user` write to it.
pub(super) async fn populate(
    client: &Client,
    order: &Order,
    folder: &Path,
    copy: Option<&str>,
    user: &str,
) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot populate {}: {error}", folder.display());
    match state(folder).map_err(failed)? {
        State::Used => return Ok(()),
        State::New if copy.is_none() && user::is_root(user) => return Ok(()),
        State::Filled => {}
        State::New => {
            let filling = begin(folder, &order.start).map_err(failed)?;
            have_filled(client, body(order, &filling, copy), &filling, user).await?;
            finish(&filling, folder).map_err(failed)?;
        }
    }
    move_in(folder).map_err(failed)
}

/// Whether nothing is to be filled in there.
///
/// # Errors
/// If the directory cannot be read.
pub fn is_used(folder: &Path) -> io::Result<bool> {
    Ok(state(folder)? == State::Used)
}

async fn have_filled(
    client: &Client,
    body: ContainerCreateBody,
    filling: &Path,
    user: &str,
) -> Result<(), String> {
    let failed = |error| {
        crate::withheld::log_to_stderr("Docker cannot populate the new volume", words(&error))
    };
    let made =
        client.create_container(None::<CreateContainerOptions>, body).await.map_err(failed)?;
    let given = user::give(client, &made.id, user, filling).await;
    // With it goes Docker's own name for the folder, not what is in it.
    remove(client, &made.id).await.map_err(failed)?;
    given.map_err(|error| {
        format!("cannot change the new volume's owner to the service's user: {error}")
    })
}

fn state(folder: &Path) -> io::Result<State> {
    // A link would be the service's own, and lead out of its volume.
    if fs::symlink_metadata(folder.join(FILLED)).is_ok_and(|found| found.is_dir()) {
        return Ok(State::Filled);
    }
    for entry in fs::read_dir(folder)? {
        if !is_filling(&entry?.file_name()) {
            return Ok(State::Used);
        }
    }
    Ok(State::New)
}

fn is_filling(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(FILLING.as_bytes())
}

/// Makes the folder for Docker, and takes away those of starts that were cut short.
fn begin(folder: &Path, start: &str) -> io::Result<PathBuf> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if is_filling(&entry.file_name()) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    let filling = folder.join(format!("{FILLING}{start}"));
    fs::create_dir(&filling)?;
    // The image may have nothing at that place: then the volume stays as it is.
    make_like(&filling, folder)?;
    Ok(filling)
}

/// What has this name is whole, also after the power went.
fn finish(filling: &Path, folder: &Path) -> io::Result<()> {
    rustix::fs::syncfs(fs::File::open(filling)?)?;
    fs::rename(filling, folder.join(FILLED))
}

/// May be cut short anywhere, and done again.
fn move_in(folder: &Path) -> io::Result<()> {
    let filled = folder.join(FILLED);
    make_like(folder, &filled)?;
    // Another container of the group may be running, and could replace the directory with a link.
    let source = open_directory(&filled)?;
    let entries = rustix::fs::Dir::read_from(&source)?.collect::<Result<Vec<_>, _>>()?;
    for entry in entries {
        // That container may also have written a file of this name. `.` and `..` exist too.
        let target = folder.join(OsStr::from_bytes(entry.file_name().to_bytes()));
        if fs::symlink_metadata(&target).is_err() {
            rustix::fs::renameat(&source, entry.file_name(), rustix::fs::CWD, target)?;
        }
    }
    fs::remove_dir_all(filled)
}

fn body(order: &Order, folder: &Path, copy: Option<&str>) -> ContainerCreateBody {
    let folder = folder.display().to_string();
    let options = [("type", "none"), ("o", "bind"), ("device", &folder)];
    let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let driver = MountVolumeOptionsDriverConfig {
        name: Some("local".to_owned()),
        options: Some(HashMap::from(options)),
    };
    let volume = MountVolumeOptions { driver_config: Some(driver), ..Default::default() };
    let mount = Mount {
        target: copy.map(str::to_owned),
        typ: Some(MountType::VOLUME),
        volume_options: Some(volume),
        ..Mount::default()
    };
    ContainerCreateBody {
        image: Some(order.container.spec.image.clone()),
        // Docker makes none without a command, and there may be none in the image.
        cmd: Some(vec!["none".to_owned()]),
        labels: Some(create::labels(order)),
        host_config: Some(HostConfig {
            mounts: copy.map(|_| vec![mount]),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that Docker would")]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).expect("a folder").flatten();
        let mut names: Vec<_> =
            entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    #[test]
    fn what_was_cut_short_is_done_again_from_where_it_was_whole() {
        let volume = tempfile::tempdir().expect("folder");
        let volume = volume.path();
        let cut_short = begin(volume, "one").expect("begins");
        fs::write(cut_short.join("half"), "").expect("writes");
        assert_eq!(state(volume).expect("looks"), State::New);

        let filling = begin(volume, "two").expect("begins");
        assert_eq!(names(volume), [".flocker-filling-two"]);
        fs::write(filling.join("a"), "").expect("writes");
        fs::create_dir(filling.join("b")).expect("makes");
        fs::set_permissions(&filling, fs::Permissions::from_mode(0o750)).expect("sets");
        finish(&filling, volume).expect("finishes");
        // The end comes when the first is in its place.
        fs::rename(volume.join(FILLED).join("a"), volume.join("a")).expect("moves");
        assert_eq!(state(volume).expect("looks"), State::Filled);

        move_in(volume).expect("moves");
        assert_eq!(names(volume), ["a", "b"]);
        let mode = fs::metadata(volume).expect("looks").permissions().mode();
        assert_eq!(mode & 0o777, 0o750);
        assert_eq!(state(volume).expect("looks"), State::Used);
    }

    #[test]
    fn a_volume_with_anything_in_it_has_begun() {
        let volume = tempfile::tempdir().expect("folder");
        assert_eq!(state(volume.path()).expect("looks"), State::New);
        fs::write(volume.path().join("x"), "").expect("writes");
        assert_eq!(state(volume.path()).expect("looks"), State::Used);
        begin(volume.path(), "late").expect("begins");
        assert_eq!(state(volume.path()).expect("looks"), State::Used, "and has so for ever");
        std::os::unix::fs::symlink("/", volume.path().join(FILLED)).expect("links");
        assert_eq!(state(volume.path()).expect("looks"), State::Used, "what a service made");
    }
}
