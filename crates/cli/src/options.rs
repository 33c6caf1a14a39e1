//! Parses port ranges.

use std::ops::RangeInclusive;

/// Reads a range of ports such as `50000-50999`.
pub(crate) fn ports(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let port = |text: &str| text.parse().ok().filter(|port| *port != 0);
    let range = text.split_once('-').and_then(|(first, last)| Some(port(first)?..=port(last)?));
    range.filter(|range| !range.is_empty()).ok_or("expected a port range such as 50000-50999")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_ports_has_some() {
        assert_eq!(ports("50000-50999"), Ok(50_000..=50_999));
        assert_eq!(ports("7-7"), Ok(7..=7));
        for bad in ["", "7", "8-7", "0-7", "7-", "7-70000", "7-8-9"] {
            assert!(ports(bad).is_err(), "{bad}");
        }
    }
}
