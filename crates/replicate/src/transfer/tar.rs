//! Converts between tar archives and record streams.
//!
//! The `tar` crate encodes headers. Its reader is not used: it takes a truncated archive for a whole one,
//! reads extension headers of any size into memory, and knows neither binary attributes nor the sparse files
//! of the pax format.

mod acl;
mod compression;
mod read;
mod write;

pub(super) use compression::Corrupt;
pub use read::send_tar;
pub use write::write_tar;

const BLOCK: usize = 512;
/// The pax key of an extended attribute begins with this.
const XATTR: &[u8] = b"SCHILY.xattr.";
/// The pax keys of the access control lists, in the order of [`crate::fs::xattr::LISTS`].
const ACLS: [&[u8]; 2] = [b"SCHILY.acl.access", b"SCHILY.acl.default"];

/// The bytes that follow so much data up to the next block.
fn padding(size: u64) -> usize {
    usize::try_from(size.wrapping_neg() % BLOCK as u64).unwrap_or(0)
}
