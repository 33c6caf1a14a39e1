//! Writes a tar archive in the pax format, as `tar --numeric-owner --xattrs --acls -C ROOT -c .` would.
//! Holes are written as zeros.

use std::io::{self, BufRead, Read as _, Write};

use ::tar::{EntryType, Header};

use super::{ACLS, BLOCK, XATTR, acl, padding};
use crate::fs::xattr::LISTS;
use crate::transfer::records::{damaged, decode};
use crate::transfer::{Entry, Kind, Result, Sink, Totals, TransferError};

/// The largest size and id that the octal fields of a header hold.
const MAX_SIZE: u64 = 0o777_7777_7777;
const MAX_ID: u64 = 0o777_7777;

/// Writes a record stream as a tar archive. The archive gets its end marker only if the stream is whole.
/// A root that is a single file is called `name`.
///
/// # Errors
/// If the stream is invalid, or the archive cannot be written.
pub fn write_tar(input: &mut dyn BufRead, name: &str, out: &mut dyn Write) -> Result<Totals> {
    let mut writer = Writer { out, name, size: 0, position: 0 };
    let totals = decode(input, &mut writer)?;
    let ended = writer.end_file().and_then(|()| writer.zeros(2 * BLOCK as u64));
    ended.and_then(|()| writer.out.flush()).map_err(TransferError::Stream)?;
    Ok(totals)
}

struct Writer<'a> {
    out: &'a mut dyn Write,
    name: &'a str,
    /// The size of the current file, and how much of it has been written.
    size: u64,
    position: u64,
}

impl Sink for Writer<'_> {
    fn entry(&mut self, entry: Entry) -> Result<()> {
        if matches!(entry.kind, Kind::File { patch: true, .. }) {
            return Err(damaged("an archive cannot hold a partial file"));
        }
        self.end_file().and_then(|()| self.header(&entry)).map_err(TransferError::Stream)
    }

    fn data(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        let written = self.zeros(offset - self.position).and_then(|()| self.out.write_all(bytes));
        self.position = offset + bytes.len() as u64;
        written.map_err(TransferError::Stream)
    }

    fn remove(&mut self, _path: &[u8]) -> Result<()> {
        Err(damaged("an archive cannot hold a removal"))
    }
}

impl Writer<'_> {
    fn zeros(&mut self, count: u64) -> io::Result<()> {
        io::copy(&mut io::repeat(0).take(count), self.out).map(drop)
    }

    fn end_file(&mut self) -> io::Result<()> {
        let rest = self.size - self.position + padding(self.size) as u64;
        (self.size, self.position) = (0, 0);
        self.zeros(rest)
    }

    fn header(&mut self, entry: &Entry) -> io::Result<()> {
        let (mut header, mut pax) = (Header::new_ustar(), Vec::new());
        let mut path = [b"./", entry.path.as_slice()].concat();
        let (kind, target) = match &entry.kind {
            Kind::Directory => {
                path.extend((!entry.path.is_empty()).then_some(b'/'));
                (EntryType::Directory, Vec::new())
            }
            Kind::File { size, .. } => {
                path.extend(self.name.bytes().filter(|_| entry.path.is_empty()));
                self.size = *size;
                (EntryType::Regular, Vec::new())
            }
            Kind::Symlink(target) => (EntryType::Symlink, target.clone()),
            Kind::HardLink(target) => (EntryType::Link, [b"./", target.as_slice()].concat()),
            Kind::Fifo => (EntryType::Fifo, Vec::new()),
            Kind::Device { block, major, minor } => {
                header.set_device_major(*major)?;
                header.set_device_minor(*minor)?;
                (if *block { EntryType::Block } else { EntryType::Char }, Vec::new())
            }
        };
        set_text(&mut header.as_old_mut().name, &path, b"path", &mut pax);
        set_text(&mut header.as_old_mut().linkname, &target, b"linkpath", &mut pax);
        let mut fitted = |key: &str, value: u64, limit: u64| {
            if value > limit {
                add(&mut pax, key.as_bytes(), value.to_string().as_bytes());
            }
            value
        };
        header.set_size(fitted("size", self.size, MAX_SIZE));
        header.set_uid(fitted("uid", entry.uid.into(), MAX_ID));
        header.set_gid(fitted("gid", entry.gid.into(), MAX_ID));
        let seconds = u64::try_from(entry.modified.0).ok().filter(|seconds| *seconds <= MAX_SIZE);
        header.set_mtime(seconds.unwrap_or(0));
        if seconds.is_none() || entry.modified.1 > 0 {
            add(&mut pax, b"mtime", time(entry.modified).as_bytes());
        }
        add_attributes(&mut pax, entry);
        header.set_entry_type(kind);
        header.set_mode(entry.mode);
        header.set_cksum();
        self.extension(&pax)?;
        self.out.write_all(header.as_bytes())
    }

    fn extension(&mut self, pax: &[u8]) -> io::Result<()> {
        if pax.is_empty() {
            return Ok(());
        }
        let mut header = Header::new_ustar();
        header.set_path("PaxHeader")?;
        header.set_entry_type(EntryType::XHeader);
        header.set_mode(0o644);
        header.set_size(pax.len() as u64);
        header.set_cksum();
        self.out.write_all(header.as_bytes())?;
        self.out.write_all(pax)?;
        self.zeros(padding(pax.len() as u64) as u64)
    }
}

/// Fills a field of the header, and adds a pax record if the text does not fit.
fn set_text(field: &mut [u8], text: &[u8], key: &[u8], pax: &mut Vec<u8>) {
    let length = text.len().min(field.len());
    field[..length].copy_from_slice(&text[..length]);
    if length < text.len() {
        add(pax, key, text);
    }
}

fn time((seconds, nanos): (i64, u32)) -> String {
    match nanos {
        1.. if seconds < 0 => format!("-{}.{:09}", -(seconds + 1), 1_000_000_000 - nanos),
        _ => format!("{seconds}.{nanos:09}"),
    }
}

fn add_attributes(pax: &mut Vec<u8>, entry: &Entry) {
    for (name, value) in &entry.attributes {
        let list = LISTS.iter().zip(ACLS).find(|(list, _)| *list == name);
        if let Some((key, text)) = list.and_then(|(_, key)| Some((key, acl::to_text(value)?))) {
            add(pax, key, text.as_bytes());
            continue;
        }
        let mut key = XATTR.to_vec();
        for byte in name {
            match byte {
                b'=' => key.extend(b"%3D"),
                b'%' => key.extend(b"%25"),
                _ => key.push(*byte),
            }
        }
        add(pax, &key, value);
    }
}

/// Appends `LENGTH KEY=VALUE\n`, where the length counts its own digits.
fn add(pax: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + 3;
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    pax.extend([length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat());
}
