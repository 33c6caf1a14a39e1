//! Parses sizes.

/// Reads a size such as `200G`: a whole number of KiB, MiB, GiB or TiB.
///
/// # Errors
/// What to write instead.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    let units = [('K', 10), ('M', 20), ('G', 30), ('T', 40)];
    let read = || {
        let (unit, shift) = units.into_iter().find(|(unit, _)| text.ends_with(*unit))?;
        let number: u64 = text.strip_suffix(unit)?.parse().ok()?;
        number.checked_mul(1 << shift).filter(|bytes| *bytes > 0)
    };
    read().ok_or_else(|| "expected a size with a unit, such as 512M, 200G or 4T".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(size("512M"), Ok(512 << 20));
        assert_eq!(size("4T"), Ok(4 << 40));
        for text in ["", "5", "G", "0G", "-1G", "1.5G", "5 G", "99999999999T", "5g"] {
            assert!(size(text).is_err(), "{text}");
        }
    }
}
