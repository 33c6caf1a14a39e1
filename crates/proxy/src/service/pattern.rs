//! What the repetitions of a long poll have in common. Pure. Nodes exchange these values, so the way they are computed
//! is part of the wire format.

use ring::digest::{Context, SHA256};

/// A hash of a request's method and path, without the parts that contain a digit, such as a cursor or an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pattern(pub(crate) u64);

/// A Bloom filter of patterns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PatternFilter(pub(crate) u64);

impl Pattern {
    pub(crate) fn of(line: &[u8]) -> Self {
        let mut digest = Context::new(&SHA256);
        for part in line.split_inclusive(|byte| matches!(byte, b'/' | b'.')) {
            digest.update(if part.iter().any(u8::is_ascii_digit) { b"*" } else { part });
        }
        let start = digest.finish().as_ref().first_chunk().copied();
        Self(u64::from_be_bytes(start.unwrap_or_default()))
    }

    const fn bits(self) -> u64 {
        (1 << (self.0 % 64)) | (1 << (self.0 / 64 % 64)) | (1 << (self.0 / 4096 % 64))
    }
}

impl PatternFilter {
    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) const fn insert(&mut self, pattern: Pattern) {
        self.0 |= pattern.bits();
    }

    pub(crate) const fn may_contain(self, pattern: Pattern) -> bool {
        self.0 & pattern.bits() == pattern.bits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parts_with_a_digit_may_differ() {
        let mut filter = PatternFilter::default();
        filter.insert(Pattern::of(b"GET /rooms/7/after/a1f.json"));
        for (line, expected) in [
            ("GET /rooms/12/after/9.json", true),
            ("PUT /rooms/7/after/a1f.json", false),
            ("GET /rooms/7/after/a1f.png", false),
            ("GET /rooms/all/after/a1f.json", false),
            ("GET /rooms/7", false),
        ] {
            assert_eq!(filter.may_contain(Pattern::of(line.as_bytes())), expected, "{line}");
        }
    }
}
