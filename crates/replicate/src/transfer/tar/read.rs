//! Reads a tar archive in the ustar, GNU or pax format. Owners are taken by their numbers.

use std::io::{self, BufRead, Write};

use ::tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::{ACLS, BLOCK, XATTR, acl, compression, padding};
use crate::file_tree::shown;
use crate::fs::xattr::{Attribute, LISTS};
use crate::transfer::records::{Encoder, damaged, read_data};
use crate::transfer::{Entry, Kind, Result, Sink as _, Totals, TransferError, portable};

/// The most bytes of extension headers for one entry.
const MAX_EXTENSION: u64 = 4 << 20;
/// The most data ranges of one sparse file.
const MAX_RANGES: usize = 4 << 20;

/// Sends the content of a tar archive, which may be compressed with gzip or zstd. The stream is completed only if
/// the whole archive is valid.
///
/// # Errors
/// If the archive is damaged or truncated, or has a path that leaves its root.
pub fn send_tar(input: &mut dyn BufRead, out: &mut dyn Write) -> Result<Totals> {
    let (mut out, mut extensions) = (Encoder::new(out), Extensions::default());
    let input = &mut *compression::decompress(input)?;
    let (mut global, mut is_empty) = (Extensions::default(), true);
    while let Some(header) = read_header(input)? {
        let size = header.entry_size().map_err(invalid)?;
        match header.entry_type().as_byte() {
            b'x' => extensions.add_pax(&extensions.read(input, size)?)?,
            b'g' => global.add_pax(&global.read(input, size)?)?,
            b'L' => extensions.add_name(b"path", extensions.read(input, size)?),
            b'K' => extensions.add_name(b"linkpath", extensions.read(input, size)?),
            // A volume label.
            b'V' => drop(extensions.read(input, size)?),
            _ => {
                let mut all = global.0.clone();
                all.append(&mut extensions.0);
                send_entry(input, &header, &Extensions(all), &mut out)?;
                is_empty = false;
            }
        }
    }
    if !extensions.0.is_empty() {
        return Err(damaged("an extension header has no entry"));
    }
    read_trailer(input)?;
    // A tar that finds none of its files writes only zeros. An empty directory has an entry.
    if is_empty {
        return Err(damaged("it has no entries"));
    }
    out.finish()
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to map_err")]
fn invalid(error: io::Error) -> TransferError {
    damaged(format!("a header is invalid: {}", shown(error.to_string().as_bytes())))
}

/// `None` at the block of zeros that ends the archive.
fn read_header(input: &mut dyn BufRead) -> Result<Option<Header>> {
    let mut header = Header::new_old();
    input.read_exact(header.as_mut_bytes()).map_err(TransferError::reading)?;
    if header.as_bytes() == &[0; BLOCK] {
        return Ok(None);
    }
    let stated = header.cksum().ok();
    header.set_cksum();
    if stated != header.cksum().ok() {
        return Err(damaged("a header has a wrong checksum, or this is not a tar archive"));
    }
    Ok(Some(header))
}

/// A second block of zeros must follow, and nothing but zeros after it. Otherwise a header was overwritten.
fn read_trailer(input: &mut dyn BufRead) -> Result<()> {
    let mut zeros = 0;
    loop {
        let rest = input.fill_buf().map_err(TransferError::reading)?;
        let length = rest.len();
        if length == 0 {
            return if zeros < BLOCK { Err(TransferError::Truncated) } else { Ok(()) };
        }
        if rest.iter().any(|byte| *byte != 0) {
            return Err(damaged("data follows its end marker"));
        }
        zeros = zeros.saturating_add(length);
        input.consume(length);
    }
}

fn skip_padding(input: &mut dyn BufRead, size: u64) -> Result<()> {
    input.read_exact(&mut [0; BLOCK][..padding(size)]).map_err(TransferError::reading)
}

/// The keys and values that precede a header. A later one overrides an earlier one.
#[derive(Default)]
struct Extensions(Vec<(Vec<u8>, Vec<u8>)>);

impl Extensions {
    fn read(&self, input: &mut dyn BufRead, size: u64) -> Result<Vec<u8>> {
        let held = crate::fs::xattr::weight(&self.0) as u64;
        let size_in_limit = Some(size).filter(|size| size.saturating_add(held) <= MAX_EXTENSION);
        let length = size_in_limit.and_then(|size| usize::try_from(size).ok());
        let mut data = vec![0; length.ok_or_else(|| damaged("an extension header is too large"))?];
        input.read_exact(&mut data).map_err(TransferError::reading)?;
        skip_padding(input, size).map(|()| data)
    }

    fn add_name(&mut self, key: &[u8], mut name: Vec<u8>) {
        name.truncate(name.iter().position(|byte| *byte == 0).unwrap_or(name.len()));
        self.0.push((key.to_vec(), name));
    }

    /// Each record is `LENGTH KEY=VALUE\n`, where the length counts itself.
    fn add_pax(&mut self, mut data: &[u8]) -> Result<()> {
        while !data.is_empty() {
            let mut parse = || {
                let digits = data.iter().position(|byte| *byte == b' ')?;
                let (record, rest) = data.split_at_checked(number(&data[..digits])?)?;
                let record = record.get(digits + 1..)?.strip_suffix(b"\n")?;
                let (key, value) = record.split_at(record.iter().position(|byte| *byte == b'=')?);
                data = rest;
                Some((key.to_vec(), value[1..].to_vec()))
            };
            self.0.push(parse().ok_or_else(|| damaged("a pax header is invalid"))?);
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.0.iter().rev().find(|(known, _)| known == key).map(|(_, value)| value.as_slice())
    }

    /// The number under this key, or else the header's.
    fn number<T: TryFrom<u64>>(&self, key: &str, of_header: io::Result<u64>) -> Result<T> {
        let value = match self.get(key.as_bytes()) {
            Some(text) => number(text),
            None => Some(of_header.map_err(invalid)?),
        };
        let value = value.and_then(|value| T::try_from(value).ok());
        value.ok_or_else(|| damaged(format!("an entry has an invalid {key}")))
    }

    fn modified(&self, header: &Header) -> Result<(i64, u32)> {
        let Some(text) = self.get(b"mtime") else {
            return Ok((header.mtime().map_err(invalid)?.cast_signed(), 0));
        };
        let parse = || {
            let text = str::from_utf8(text).ok()?;
            let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
            let (seconds, nanos): (i64, u32) =
                (whole.parse().ok()?, format!("{fraction:0<9.9}").parse().ok()?);
            Some(match nanos {
                1.. if whole.starts_with('-') => (seconds.checked_sub(1)?, 1_000_000_000 - nanos),
                _ => (seconds, nanos),
            })
        };
        parse().ok_or_else(|| damaged("an entry has an invalid mtime"))
    }

    fn attributes(&self, path: &[u8]) -> Result<Vec<Attribute>> {
        let named =
            self.0.iter().rev().filter_map(|(key, value)| {
                Some((unescape(key.strip_prefix(XATTR)?), value.clone()))
            });
        let mut all: Vec<Attribute> = named.collect();
        for (key, name) in ACLS.into_iter().zip(LISTS) {
            let text = self.get(key).filter(|text| !text.is_empty());
            if let Some(text) = text.filter(|_| all.iter().all(|(known, _)| known != name)) {
                let list = str::from_utf8(text).ok().and_then(acl::from_text).ok_or_else(|| {
                    damaged(format!(
                        "the access control list of '{}' is invalid or has no numeric ids; create \
                         the archive with --xattrs",
                        shown(path)
                    ))
                })?;
                all.push((name.to_vec(), list));
            }
        }
        Ok(portable(all))
    }
}

/// GNU tar escapes `=` and `%` in the name of an attribute.
fn unescape(mut name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    while let [first, rest @ ..] = name {
        let (byte, rest) = match name {
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            _ => (*first, rest),
        };
        plain.push(byte);
        name = rest;
    }
    plain
}

fn number<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    str::from_utf8(digits).ok()?.parse().ok()
}

/// Removes `.` and empty components. An absolute path stays as it is, and is refused later.
fn normalize(path: &[u8]) -> Vec<u8> {
    if path.starts_with(b"/") {
        return path.to_vec();
    }
    let parts = path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
    parts.collect::<Vec<_>>().join(&b'/')
}

fn send_entry(
    input: &mut dyn BufRead,
    header: &Header,
    extensions: &Extensions,
    out: &mut Encoder<'_>,
) -> Result<()> {
    let name = extensions.get(b"GNU.sparse.name").or_else(|| extensions.get(b"path"));
    let name = name.map_or_else(|| header.path_bytes(), Into::into);
    let target = extensions.get(b"linkpath").map(Into::into).or_else(|| header.link_name_bytes());
    let (path, target) = (normalize(&name), target.unwrap_or_default());
    let mut stored: u64 = extensions.number("size", header.entry_size())?;
    let mut ranges = Vec::new();
    let kind = match header.entry_type().as_byte() {
        b'0' | b'7' if name.ends_with(b"/") => Kind::Directory,
        b'0' | b'7' | b'S' => {
            let size;
            (size, ranges) = layout(input, header, extensions, &mut stored)?;
            Kind::File { size, patch: false }
        }
        b'1' => Kind::HardLink(normalize(&target)),
        b'2' => Kind::Symlink(target.into_owned()),
        kind @ (b'3' | b'4') => Kind::Device {
            block: kind == b'4',
            major: header.device_major().map_err(invalid)?.unwrap_or(0),
            minor: header.device_minor().map_err(invalid)?.unwrap_or(0),
        },
        b'5' => {
            require_full_dump(extensions.get(b"GNU.dumpdir").unwrap_or_default())?;
            Kind::Directory
        }
        b'D' => {
            require_full_dump(io::Read::take(&mut *input, stored))?;
            skip_padding(input, std::mem::take(&mut stored))?;
            Kind::Directory
        }
        b'6' => Kind::Fifo,
        other => {
            let (path, other) = (shown(&path), shown(&[other]));
            return Err(damaged(format!("'{path:.200}' has the unsupported type '{other}'")));
        }
    };
    let total = ranges.iter().try_fold(0_u64, |sum, (_, length)| sum.checked_add(*length));
    if total != Some(stored) {
        return Err(damaged(format!("'{:.200}' has a wrong size", shown(&path))));
    }
    out.entry(Entry {
        kind,
        mode: header.mode().map_err(invalid)? & 0o7777,
        uid: extensions.number("uid", header.uid())?,
        gid: extensions.number("gid", header.gid())?,
        modified: extensions.modified(header)?,
        attributes: extensions.attributes(&path)?,
        path,
    })?;
    for (offset, length) in ranges {
        let end = offset.saturating_add(length);
        read_data(input, offset, end, &mut |at, bytes| out.sparse_data(at, bytes))?;
    }
    skip_padding(input, stored)
}

/// Reads the list of names that `tar -g` stores with a directory. `N` marks a file that the archive lacks.
/// An import replaces all files, so an increment would leave only a part of the data.
fn require_full_dump(mut list: impl BufRead) -> Result<()> {
    while let Some(&mark) = list.fill_buf().map_err(TransferError::reading)?.first() {
        if mark == b'N' {
            let why = "it is incremental, and lacks files that it lists; extract all levels with \
                       'tar -G', and import the directory";
            return Err(TransferError::Unsupported(why.to_owned()));
        }
        list.skip_until(0).map_err(TransferError::reading)?;
    }
    Ok(())
}

/// A file's size, and the offset and length of each range that the archive has data for. A map that precedes
/// the data is taken off `stored`.
fn layout(
    input: &mut dyn BufRead,
    header: &Header,
    extensions: &Extensions,
    stored: &mut u64,
) -> Result<(u64, Vec<(u64, u64)>)> {
    let bad_map = || damaged("the map of a sparse file is invalid");
    let size =
        extensions.get(b"GNU.sparse.realsize").or_else(|| extensions.get(b"GNU.sparse.size"));
    let (size, numbers) = match (header.as_gnu(), size) {
        (Some(gnu), _) if header.entry_type().is_gnu_sparse() => {
            let (mut numbers, mut is_extended) = (Vec::new(), gnu.is_extended());
            add_ranges(&mut numbers, &gnu.sparse)?;
            while is_extended && numbers.len() <= 2 * MAX_RANGES {
                let mut next = GnuExtSparseHeader::new();
                input.read_exact(next.as_mut_bytes()).map_err(TransferError::reading)?;
                let before = numbers.len();
                add_ranges(&mut numbers, next.sparse())?;
                is_extended = next.is_extended() && numbers.len() > before;
            }
            (Some(gnu.real_size().map_err(invalid)?), Some(numbers))
        }
        (_, None) => return Ok((*stored, vec![(0, *stored)])),
        (_, Some(size)) if extensions.get(b"GNU.sparse.major").is_some() => {
            (number(size), read_map(input, stored)?)
        }
        (_, Some(size)) => {
            let keys: [&[u8]; 3] =
                [b"GNU.sparse.map", b"GNU.sparse.offset", b"GNU.sparse.numbytes"];
            let values = extensions.0.iter().filter(|(key, _)| keys.contains(&key.as_slice()));
            let values = values.flat_map(|(_, value)| value.split(|byte| *byte == b','));
            (number(size), values.map(number).collect())
        }
    };
    let (size, numbers) = size.zip(numbers).ok_or_else(bad_map)?;
    let ranges: Vec<(u64, u64)> =
        numbers.as_chunks().0.iter().map(|&[offset, length]| (offset, length)).collect();
    let end = ranges.iter().try_fold(0, |end, (offset, length)| {
        offset.checked_add(*length).filter(|_| *offset >= end)
    });
    let is_valid = ranges.len() <= MAX_RANGES && end.is_some_and(|end| end <= size);
    if is_valid { Ok((size, ranges)) } else { Err(bad_map()) }
}

fn add_ranges(numbers: &mut Vec<u64>, ranges: &[GnuSparseHeader]) -> Result<()> {
    for range in ranges.iter().filter(|range| !range.is_empty()) {
        numbers.extend([range.offset().map_err(invalid)?, range.length().map_err(invalid)?]);
    }
    Ok(())
}

/// Reads the map of format 1.0: the number of ranges, then their offsets and lengths, each on a line.
fn read_map(input: &mut dyn BufRead, stored: &mut u64) -> Result<Option<Vec<u64>>> {
    let mut used = 0;
    let mut next = || {
        let mut line = Vec::new();
        let read = io::Read::take(&mut *input, 21).read_until(b'\n', &mut line);
        used += read.map_err(TransferError::reading)? as u64;
        Ok::<_, TransferError>(line.strip_suffix(b"\n").and_then(number::<u64>))
    };
    let Some(count) = next()?.filter(|count| *count <= MAX_RANGES as u64) else { return Ok(None) };
    let numbers = (0..2 * count).map(|_| next()).collect::<Result<Option<Vec<u64>>>>()?;
    skip_padding(input, used)?;
    let Some(rest) = stored.checked_sub(used + padding(used) as u64) else { return Ok(None) };
    *stored = rest;
    Ok(numbers)
}
