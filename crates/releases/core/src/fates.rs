//! What a way back does with each volume. Rollbacks, restores and clones all decide by this rule. Pure.

pub use flocker_protocol::releases::{Fate, VolumeFate};

/// What a restore point or a backup has of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saved {
    Available,
    /// It had the volume, but that data cannot be reached now.
    Lost,
    /// The volume is newer.
    Nothing,
}

/// `exists` says whether the destination has the volume now, and `is_mounted` whether a returning service uses it.
/// A volume has no fate if nothing has it, and nothing needs it.
pub const fn fate(saved: Saved, exists: bool, is_mounted: bool) -> Option<Fate> {
    match (saved, exists, is_mounted) {
        (Saved::Available, ..) => Some(Fate::SetBack),
        (Saved::Lost, false, _) | (Saved::Lost, _, true) => Some(Fate::Missing),
        (Saved::Lost | Saved::Nothing, true, _) => Some(Fate::Kept),
        (Saved::Nothing, false, true) => Some(Fate::CreatedEmpty),
        (Saved::Nothing, false, false) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_data_is_replaced_only_by_saved_data() {
        for is_mounted in [false, true] {
            assert_eq!(fate(Saved::Nothing, true, is_mounted), Some(Fate::Kept));
            assert_eq!(fate(Saved::Available, true, is_mounted), Some(Fate::SetBack));
        }
    }

    #[test]
    fn a_service_never_gets_other_data_in_place_of_lost_data() {
        for exists in [false, true] {
            assert_eq!(fate(Saved::Lost, exists, true), Some(Fate::Missing));
        }
        assert_eq!(fate(Saved::Lost, true, false), Some(Fate::Kept));
    }
}
