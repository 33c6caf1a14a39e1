//! The reader of btrfs's streams as a function of bytes that asserts what must hold whatever the bytes
//! are. For the fuzzer and for tests; never part of a running node.

use super::stream::{self, COMMAND_MAX, Command, HEAD, Head, NEWEST, OPENING};
use crate::fs::path::check_path;

/// Reads a stream as a receiver does. The checksums are put right first: a peer that is up to no good does
/// that as well, and what lies behind them would hardly ever be reached.
///
/// # Panics
/// If anything is not as it must be.
pub fn read(input: &[u8]) {
    let Some((opening, rest)) = input.split_first_chunk::<OPENING>() else { return };
    let Ok(version) = stream::opening(opening) else { return };
    assert!((1..=NEWEST).contains(&version), "version {version}");
    let mut rest = rest.to_vec();
    let mut left = rest.as_mut_slice();
    while let Some(first) = left.first_chunk::<HEAD>().copied() {
        let Ok(head) = Head::decode(&first) else { return };
        assert!(head.len <= COMMAND_MAX, "{} bytes", head.len);
        let Some((whole, after)) = left.split_at_mut_checked(HEAD + head.len) else { return };
        let sum = stream::checksum(whole).to_le_bytes();
        let right = first[6..] == sum;
        assert!(right || head.command(version, whole).is_err(), "a wrong checksum is taken");
        whole[6..HEAD].copy_from_slice(&sum);
        let Ok(head) = whole.first_chunk().map_or(Err(""), Head::decode) else { return };
        match head.command(version, whole) {
            Ok(Command::End) => return,
            Ok(command) => check(&command, whole.len()),
            Err(why) => {
                assert!(!why.is_empty());
                return;
            }
        }
        left = after;
    }
}

/// No path leads out of the volume, and nothing is longer than what it came in.
fn check(command: &Command<'_>, len: usize) {
    let stays = |path: &[u8]| assert_eq!(check_path(path), Ok(()), "{command:?}");
    match *command {
        Command::MakeFile { path }
        | Command::MakeFolder { path }
        | Command::MakeNode { path, .. }
        | Command::Unlink { path }
        | Command::RemoveFolder { path }
        | Command::RemoveAttribute { path, .. }
        | Command::Punch { path, .. }
        | Command::Truncate { path, .. }
        | Command::SetMode { path, .. }
        | Command::SetFlags { path, .. } => stays(path),
        Command::SetOwner { path, uid, gid } => {
            stays(path);
            assert!(uid != u32::MAX && gid != u32::MAX);
        }
        Command::SetTimes { path, accessed, modified } => {
            stays(path);
            assert!(accessed.1 < 1_000_000_000 && modified.1 < 1_000_000_000);
        }
        // Where a symbolic link leads is nobody's affair: it is never followed.
        Command::Symlink { path, target } => {
            stays(path);
            assert!(target.len() < len);
        }
        Command::SetAttribute { path, name, value } => {
            stays(path);
            assert!(name.len() + value.len() < len);
        }
        Command::Write { path, data, .. } => {
            stays(path);
            assert!(data.len() < len);
        }
        Command::Rename { path, to } => [path, to].into_iter().for_each(stays),
        Command::Link { path, existing } => [path, existing].into_iter().for_each(stays),
        Command::Clone { path, from, .. } => [path, from].into_iter().for_each(stays),
        Command::Whole { .. } | Command::Incremental { .. } | Command::Nothing | Command::End => {}
    }
}

/// A stream of each version with every command that is known.
///
/// # Panics
/// Never: all of it is small.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let (eight, time, id) = ([7; 8], [1; 12], [5; 16]);
    let path = (15, &b"a/b"[..]);
    let commands: &[(u16, &[(u16, &[u8])])] = &[
        (1, &[path, (1, &id), (2, &eight)]),
        (2, &[path, (1, &id), (2, &eight), (20, &id), (21, &eight)]),
        (3, &[path, (3, &eight)]),
        (4, &[path]),
        (7, &[path, (5, &[0, 2, 0, 0, 0, 0, 0, 0]), (8, &eight)]),
        (8, &[path, (17, b"/where/ever")]),
        (9, &[path, (16, b"c")]),
        (10, &[path, (17, b"c")]),
        (11, &[path]),
        (12, &[path]),
        (13, &[path, (13, b"user.x"), (14, b"y")]),
        (14, &[path, (13, b"user.x")]),
        (15, &[path, (18, &eight), (19, b"content")]),
        (16, &[path, (18, &eight), (24, &eight), (20, &id), (22, b"c"), (23, &eight)]),
        (17, &[path, (4, &eight)]),
        (18, &[path, (5, &[0, 1, 0, 0, 0, 0, 0, 0])]),
        (19, &[path, (6, &[1, 0, 0, 0, 0, 0, 0, 0]), (7, &[1, 0, 0, 0, 0, 0, 0, 0])]),
        (20, &[path, (9, &time), (10, &time), (11, &time)]),
        (22, &[path, (18, &eight), (4, &eight)]),
        (23, &[path, (25, &[3, 0, 0, 0]), (18, &eight), (4, &eight)]),
        (24, &[path, (26, &eight)]),
        (21, &[]),
    ];
    let of_version = |version: u8| {
        let mut stream = b"btrfs-stream\0".to_vec();
        stream.extend([version, 0, 0, 0]);
        commands.iter().for_each(|(kind, all)| add(&mut stream, version, *kind, all));
        stream
    };
    (1..=2).map(of_version).collect()
}

fn add(stream: &mut Vec<u8>, version: u8, kind: u16, attributes: &[(u16, &[u8])]) {
    let mut body = Vec::new();
    for (of, content) in attributes {
        body.extend(of.to_le_bytes());
        // Data of version 2 has no length: it goes on to the end of its command.
        if version == 1 || *of != 19 {
            body.extend(u16::try_from(content.len()).unwrap_or(u16::MAX).to_le_bytes());
        }
        body.extend(*content);
    }
    let mut command = u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes().to_vec();
    command.extend(kind.to_le_bytes());
    command.extend([0; 4]);
    command.extend(body);
    let sum = stream::checksum(&command).to_le_bytes();
    command[6..HEAD].copy_from_slice(&sum);
    stream.extend(command);
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn every_command_is_known_and_mutations_break_nothing() {
        let mut random = StdRng::seed_from_u64(7);
        for seed in seeds() {
            let version = stream::opening(seed.first_chunk().expect("long")).expect("known");
            let (mut rest, mut commands) = (&seed[OPENING..], 0);
            while let Some(first) = rest.first_chunk::<HEAD>() {
                let head = Head::decode(first).expect("sound");
                let (whole, after) = rest.split_at(HEAD + head.len);
                head.command(version, whole).expect("known");
                (rest, commands) = (after, commands + 1);
            }
            assert_eq!(commands, 22);
            read(&seed);
            for _ in 0..5_000 {
                let mut mutated = seed.clone();
                for _ in 0..random.random_range(1..4) {
                    let at = random.random_range(0..mutated.len());
                    mutated[at] = random.random();
                }
                read(&mutated);
            }
        }
    }
}
