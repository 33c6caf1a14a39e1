//! Names: of the dataset that an operator gives us, and of our snapshots, which carry all that is
//! known of a snapshot. So a snapshot and what it means appear in one atomic step, many at once,
//! and a received one is complete the moment that it is there.
//!
//! ```text
//!   flocker-<volume, 8 digits>-<generation.counter>-<sequence>-<guid>-<parent>-<time>-<bytes>-<files>
//! ```
//!
//! The volume tells a volume's own snapshots from those that a clone took over from another.
//! Whatever else lies in a dataset is a person's, and is never touched.

use flocker_base::{Epoch, Head, VolumeId, WallTime};

use crate::model::{Guid, SnapshotInfo};

const PREFIX: &str = "flocker-";
const NO_PARENT: &str = "none";
/// Longest name of a snapshot with its dataset, in bytes, that every ZFS takes.
pub(crate) const NAME_MAX: usize = 255;

/// Checks a dataset's name as an operator gives it: `POOL/DATASET`, and deeper ones.
pub(crate) fn check_dataset(name: &str) -> Result<(), &'static str> {
    if !name.contains('/') {
        return Err("it is a pool: specify a dataset in it, such as 'tank/flocker'");
    }
    if name.len() > 64 {
        return Err("it is longer than 64 characters");
    }
    let good = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric())
            && part.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':'))
    };
    match name.split('/').all(good) {
        true => Ok(()),
        false => {
            Err("its components must contain only letters, digits, '-', '_', '.' and ':', and \
                begin with a letter or a digit")
        }
    }
}

/// The name of the snapshot within its dataset.
pub(crate) fn of_snapshot(info: &SnapshotInfo) -> String {
    let parent = info.parent.as_ref().map_or_else(|| NO_PARENT.to_owned(), hex);
    format!(
        "{}{}.{}-{}-{}-{parent}-{}-{}-{}",
        tag(info.volume),
        info.head.epoch.generation,
        info.head.epoch.counter,
        info.head.seq.0,
        hex(&info.guid),
        info.taken_at.as_millis(),
        info.bytes,
        info.files
    )
}

/// What the name says, if it is that of a snapshot of this volume.
pub(crate) fn read_snapshot(volume: VolumeId, name: &str) -> Option<SnapshotInfo> {
    let mut parts = name.strip_prefix(&tag(volume))?.split('-');
    let (generation, counter) = parts.next()?.split_once('.')?;
    let epoch = Epoch::new(generation.parse().ok()?, counter.parse().ok()?);
    let seq = parts.next()?.parse().ok()?;
    let guid = read_guid(parts.next()?)?;
    let parent = match parts.next()? {
        NO_PARENT => None,
        parent => Some(read_guid(parent)?),
    };
    let info = SnapshotInfo {
        volume,
        head: Head::new(epoch, seq),
        guid,
        parent,
        taken_at: WallTime::from_millis(parts.next()?.parse().ok()?),
        bytes: parts.next()?.parse().ok()?,
        files: parts.next()?.parse().ok()?,
    };
    // One spelling only: a name that reads well but is written otherwise is not ours.
    (parts.next().is_none() && of_snapshot(&info) == name).then_some(info)
}

/// Whether the snapshot is one of ours, of whatever volume.
pub(crate) fn is_ours(name: &str) -> bool {
    name.starts_with(PREFIX)
}

fn tag(volume: VolumeId) -> String {
    format!("{PREFIX}{}-", volume.short())
}

pub(crate) fn hex(guid: &Guid) -> String {
    guid.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn read_guid(text: &str) -> Option<Guid> {
    let digits = text.as_bytes();
    if digits.len() != 32 {
        return None;
    }
    let mut guid = [0; 16];
    for (byte, pair) in guid.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(guid)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V: VolumeId = VolumeId::from_bytes([7; 16]);

    fn info() -> SnapshotInfo {
        SnapshotInfo {
            volume: V,
            head: Head::new(Epoch::new(1, 23), 456),
            guid: [0xab; 16],
            parent: None,
            taken_at: WallTime::from_millis(1_700_000_000_000),
            bytes: 5,
            files: 6,
        }
    }

    #[test]
    fn a_name_says_all_of_a_snapshot() {
        let guid = "ab".repeat(16);
        let name = format!("flocker-07070707-1.23-456-{guid}-none-1700000000000-5-6");
        assert_eq!(of_snapshot(&info()), name);
        assert_eq!(read_snapshot(V, &name), Some(info()));
        let child = SnapshotInfo { parent: Some([1; 16]), ..info() };
        assert_eq!(read_snapshot(V, &of_snapshot(&child)), Some(child));
    }

    #[test]
    fn other_names_are_not_ours() {
        let name = of_snapshot(&info());
        assert_eq!(read_snapshot(VolumeId::from_bytes([8; 16]), &name), None);
        let others = [
            "daily".to_owned(),
            format!("{name}-7"),
            name.replace("-456-", "-+456-"),
            name.replace("-456-", "-0456-"),
            name.replace("ab", "AB"),
            name.replace("none", "None"),
            name.replace("ab", "é"),
        ];
        for other in others {
            assert_eq!(read_snapshot(V, &other), None, "{other}");
        }
    }

    #[test]
    fn an_operators_dataset_is_checked() {
        for good in ["tank/flocker", "tank/a/b-c_d.e:f"] {
            assert_eq!(check_dataset(good), Ok(()), "{good}");
        }
        let long = format!("tank/{}", "x".repeat(60));
        for bad in
            ["tank", "", "/", "tank/", "-o/x", "tank/-x", "tank/a@b", "tank/a b", "a/../b", &long]
        {
            assert!(check_dataset(bad).is_err(), "{bad}");
        }
    }
}
