//! Streams that no honest sender makes: nothing outside the volume is read or written, nothing of
//! them is ever shown, and the next honest stream is taken.

use super::*;
use crate::btrfs::incoming::Chain;
use crate::btrfs::stream::HEAD;

/// A stream made by hand, with checksums that are right.
struct Forged {
    bytes: Vec<u8>,
    chain: Chain,
}

const PATH: u16 = 15;
const TARGET: u16 = 17;

impl Forged {
    fn whole() -> Self {
        let mut forged =
            Self { bytes: b"btrfs-stream\0\x01\0\0\0".to_vec(), chain: Chain::default() };
        forged.add(1, &[(PATH, b"x"), (1, &[5; 16]), (2, &[0; 8])]);
        forged
    }

    fn add(&mut self, kind: u16, attributes: &[(u16, &[u8])]) {
        let mut body = Vec::new();
        for (of, content) in attributes {
            body.extend(of.to_le_bytes());
            body.extend(u16::try_from(content.len()).expect("short").to_le_bytes());
            body.extend(*content);
        }
        let mut command = u32::try_from(body.len()).expect("short").to_le_bytes().to_vec();
        command.extend(kind.to_le_bytes());
        command.extend([0; 4]);
        command.extend(body);
        let checksum = !crc32c::crc32c_append(!0, &command);
        command[6..HEAD].copy_from_slice(&checksum.to_le_bytes());
        self.chain.add(command.first_chunk().expect("a head"));
        self.bytes.extend(command);
    }

    fn finish(mut self) -> Vec<u8> {
        self.add(21, &[]);
        self.bytes.extend(self.chain.bytes());
        self.bytes
    }
}

/// An honest header, and a replica without the volume.
fn offer(disk: &Disk) -> (StreamHeader, Node, PathBuf) {
    let (master, live) = Node::master(disk, "master");
    fs::write(live.join("a"), "x").expect("write");
    master.take(1).expect("first");
    (master.stream(None).0, Node::new(disk, "replica"), live)
}

#[test]
fn no_command_reaches_out_of_the_volume() {
    let disk = Disk::new(256);
    let (header, replica, _live) = offer(&disk);
    let secret = disk.path().join("secret");
    fs::write(&secret, "secret").expect("write");
    let outside = secret.to_str().expect("text").as_bytes().to_vec();
    let climbing = b"../../../../secret".to_vec();
    let (offset, eight) = ([0; 8], 8_u64.to_le_bytes());
    let mode = 0o777_u64.to_le_bytes();
    let times = [7; 12];
    for way in [outside.as_slice(), &climbing] {
        // Straight, through a link that the stream makes, and through a linked folder.
        let folder = way.strip_suffix(b"secret").expect("its folder");
        for (link, to, path) in
            [(None, way, way), (Some(b"l"), way, &b"l"[..]), (Some(b"l"), folder, &b"l/secret"[..])]
        {
            let commands: [(u16, Vec<(u16, &[u8])>); 9] = [
                (15, vec![(PATH, path), (18, &offset), (19, b"overwritten")]),
                (17, vec![(PATH, path), (4, &offset)]),
                (23, vec![(PATH, path), (25, &[3, 0, 0, 0]), (18, &offset), (4, &eight)]),
                (18, vec![(PATH, path), (5, &mode)]),
                (19, vec![(PATH, path), (6, &eight), (7, &eight)]),
                (20, vec![(PATH, path), (11, &times), (10, &times), (9, &times)]),
                (13, vec![(PATH, path), (13, b"user.x"), (14, b"y")]),
                (10, vec![(PATH, b"stolen"), (TARGET, path)]),
                (9, vec![(PATH, path), (16, b"stolen")]),
            ];
            for (kind, attributes) in commands {
                let mut forged = Forged::whole();
                if let Some(link) = link {
                    forged.add(8, &[(PATH, link), (3, &offset), (TARGET, to)]);
                }
                forged.add(kind, &attributes);
                let bytes = forged.finish();
                let before = fs::metadata(&secret).expect("stat");
                // On the link itself some of this is honest.
                let taken = replica.backend.receive(&header, 0, &mut bytes.as_slice());
                if taken.is_ok() {
                    assert!(link.is_some() && path == b"l", "{kind} on {path:?}");
                    let stolen = snapshot(&replica, 1).join("stolen");
                    assert!(fs::symlink_metadata(stolen).map_or(true, |meta| meta.is_symlink()));
                    replica.backend.destroy(V, &crate::Destroy::Everything).expect("destroy");
                }
                let after = fs::metadata(&secret).expect("stat");
                assert_eq!(
                    (before.mode(), before.uid(), before.ctime_nsec(), before.nlink()),
                    (after.mode(), after.uid(), after.ctime_nsec(), after.nlink()),
                    "{kind} on {path:?}"
                );
                assert_eq!(read(&disk.path(), "secret"), b"secret");
            }
        }
    }
}

#[test]
fn a_stream_takes_no_room_that_it_has_no_content_for() {
    let disk = Disk::new(256);
    let (header, replica, _live) = offer(&disk);
    let (offset, len) = ([0; 8], (100_u64 << 20).to_le_bytes());
    for (mode, is_taken) in [(0_u32, false), (1, false), (16, false), (3, true)] {
        let mut forged = Forged::whole();
        forged.add(3, &[(PATH, b"file"), (3, &offset)]);
        forged.add(23, &[(PATH, b"file"), (25, &mode.to_le_bytes()), (18, &offset), (4, &len)]);
        let taken = replica.backend.receive(&header, 0, &mut forged.finish().as_slice());
        assert_eq!(taken.is_ok(), is_taken, "{mode}: {taken:?}");
    }
}

#[test]
fn a_device_or_a_fifo_that_a_stream_makes_is_never_opened() {
    let disk = Disk::new(256);
    let (header, replica, _live) = offer(&disk);
    let (offset, none) = ([0; 8], [0; 8]);
    // Opening the fifo to write would block for ever; the device is the system's memory.
    let device = (1_u64 << 8 | 1).to_le_bytes();
    for (kind, mode, device) in [(6, 0o010_600_u64, none), (5, 0o020_600, device)] {
        let mut forged = Forged::whole();
        let mode = mode.to_le_bytes();
        forged.add(kind, &[(PATH, b"node"), (3, &offset), (8, &device), (5, &mode)]);
        forged.add(15, &[(PATH, b"node"), (18, &offset), (19, b"content")]);
        let refused = replica.backend.receive(&header, 0, &mut forged.finish().as_slice());
        assert!(matches!(refused, Err(BackendError::BadStream { .. })), "{refused:?}");
    }
}

#[test]
fn a_flipped_bit_anywhere_is_noticed_and_nothing_is_shown() {
    let disk = Disk::new(512);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    fs::write(live.join("a"), "first").expect("write");
    master.take(1).expect("first");
    let (header, bytes) = master.stream(None);
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    fs::write(live.join("a"), "second").expect("write");
    fs::write(live.join("b"), "other").expect("write");
    master.take(2).expect("second");
    let (header, bytes) = master.stream(Some([1; 16]));
    for at in (0..bytes.len()).step_by(11) {
        let mut bad = bytes.clone();
        bad[at] ^= 1 << (at % 8);
        let refused = replica.backend.receive(&header, 0, &mut bad.as_slice());
        // A flipped length may make the stream look cut short.
        assert!(
            matches!(refused, Err(BackendError::BadStream { .. } | BackendError::Cut { .. })),
            "byte {at}: {refused:?}"
        );
        assert_eq!(replica.newest(), Some([1; 16]));
    }
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("the good one is taken");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

#[test]
fn a_stream_that_comes_out_otherwise_the_second_time_is_noticed() {
    let disk = Disk::new(256);
    let (header, replica, live) = offer(&disk);
    let mut forged = Forged::whole();
    forged.add(3, &[(PATH, b"forged"), (3, &[0; 8])]);
    let cut = replica.backend.receive(&header, 0, &mut forged.bytes.as_slice());
    assert!(matches!(cut, Err(BackendError::Cut { .. })), "{cut:?}");
    let offset = replica.backend.received(&header).expect("received");
    assert_eq!(offset, forged.bytes.len() as u64);
    // The rest is of another stream, whose beginning was as long.
    let mut other = Forged::whole();
    other.add(3, &[(PATH, b"forgot"), (3, &[0; 8])]);
    let rest = other.finish().split_off(forged.bytes.len());
    let refused = replica.backend.receive(&header, offset, &mut rest.as_slice());
    assert!(matches!(refused, Err(BackendError::BadStream { .. })), "{refused:?}");
    assert_eq!(replica.backend.received(&header).expect("received"), 0, "it is begun anew");
    drop(live);
}
