//! Recognizes a compressed archive by its first bytes, and decompresses it as a stream.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::bufread::GzDecoder;

use super::BLOCK;
use crate::transfer::{Result, TransferError};

const BUFFER_BYTES: usize = 256 << 10;

/// The cause of a read error that is the fault of the compressed data.
#[derive(Debug, thiserror::Error)]
#[error("it cannot be decompressed: {0}")]
pub(crate) struct Corrupt(io::Error);

/// The tar archive in this input. Checksums are verified only if it is read to its end.
pub(super) fn decompress<'a>(input: &'a mut dyn BufRead) -> Result<Box<dyn BufRead + 'a>> {
    let mut start = Vec::new();
    Read::take(&mut *input, BLOCK as u64)
        .read_to_end(&mut start)
        .map_err(TransferError::reading)?;
    let whole = Cursor::new(start.clone()).chain(input);
    let unsupported = |advice: &str| Err(TransferError::Unsupported(advice.to_owned()));
    let decoder: Box<dyn Read + 'a> = match start[..] {
        _ if start.get(257..262) == Some(b"ustar") => return Ok(Box::new(whole)),
        [0x1f, 0x8b, ..] => Box::new(Gzip(Some(GzDecoder::new(whole)))),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(whole).map_err(TransferError::reading)?)
        }
        [0xfd, b'7', b'z', b'X', b'Z', ..] => return unsupported("pipe it through 'xz -dc'"),
        [b'B', b'Z', b'h', ..] => return unsupported("pipe it through 'bzip2 -dc'"),
        [b'P', b'K', 3, 4, ..] => return unsupported("unzip it, and import the directory"),
        _ => return Ok(Box::new(whole)),
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, Decoder(decoder))))
}

/// Tells a decoder's own errors from those of the file that it reads.
struct Decoder<R>(R);

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => io::Error::new(error.kind(), Corrupt(error)),
        })
    }
}

/// The members of a gzip file. Unlike `MultiGzDecoder`, it accepts the zeros with which bsdtar pads its output.
struct Gzip<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let length = member.read(buffer)?;
            if length > 0 || buffer.is_empty() {
                return Ok(length);
            }
            match member.get_mut().fill_buf()?.first().copied() {
                None => break,
                Some(0) => member.get_mut().consume(1),
                Some(_) => self.0 = self.0.take().map(|ended| GzDecoder::new(ended.into_inner())),
            }
        }
        Ok(0)
    }
}
