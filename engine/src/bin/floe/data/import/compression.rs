//! Decompresses gzip and zstd input.
//!
//! Both formats put the checksum after the data, so the import [verifies](Compression::verify) the whole input before
//! it writes a row.

use flate2::bufread::GzDecoder;
use std::io::{BufRead, Error, ErrorKind, Read};

/// The largest window that `zstd --long` produces, which is 2 GiB. That much memory is used only for a file that
/// was compressed with such a window.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// A file's compression format.
#[derive(Clone, Copy)]
pub enum Compression {
    Gzip,
    Zstd { has_checksum: bool },
}

impl Compression {
    /// Detects the compression from the file's first bytes.
    pub fn detect(mut head: &[u8]) -> Option<Self> {
        if head.starts_with(b"\x1f\x8b") {
            return Some(Self::Gzip);
        }
        // Skippable frames (RFC 8878, 3.1.2). `pzstd` writes one before each frame of data.
        while let [0x50..=0x5f, 0x2a, 0x4d, 0x18, a, b, c, d, rest @ ..] = head {
            match rest.get(u32::from_le_bytes([*a, *b, *c, *d]) as usize..) {
                Some(next) if next.len() > 4 => head = next,
                // The first data frame is beyond `head`, so assume that it has a checksum and do not warn.
                _ => return Some(Self::Zstd { has_checksum: true }),
            }
        }
        let descriptor = head.strip_prefix(b"\x28\xb5\x2f\xfd")?.first();
        Some(Self::Zstd { has_checksum: descriptor.is_none_or(|flags| flags & 0b100 != 0) })
    }

    /// A description for the user.
    pub fn description(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd { has_checksum: true } => "zstd",
            Self::Zstd { has_checksum: false } => "zstd without a checksum",
        }
    }

    /// Decompresses everything, to check it.
    ///
    /// # Errors
    /// The data is corrupt or truncated, or cannot be read.
    pub fn verify(self, compressed: Box<dyn BufRead>) -> std::io::Result<()> {
        std::io::copy(&mut self.decompress(compressed)?, &mut std::io::sink()).map(drop)
    }

    /// Returns a reader of the decompressed data.
    pub fn decompress(self, compressed: Box<dyn BufRead>) -> std::io::Result<impl Read> {
        Ok(Decompressed(match self {
            Self::Gzip => Box::new(GzipMembers(Some(GzDecoder::new(compressed)))),
            Self::Zstd { .. } => {
                let mut decoder = zstd::Decoder::with_buffer(compressed)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        }))
    }
}

/// Wraps a decoder to explain its errors. I/O errors are passed on unchanged.
struct Decompressed(Box<dyn Read>);

impl Read for Decompressed {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(into).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => Error::new(
                ErrorKind::InvalidData,
                format!("its compressed data is corrupt or truncated ({error})"),
            ),
        })
    }
}

/// Reads all members of a gzip file, and holds `None` after the last one. It skips the zero padding that tapes and
/// `dd` add to a file's last block.
struct GzipMembers(Option<GzDecoder<Box<dyn BufRead>>>);

impl Read for GzipMembers {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let len = member.read(into)?;
            if len > 0 || into.is_empty() {
                return Ok(len);
            }
            let has_more = skip_zeros(member.get_mut())?;
            let finished = self.0.take();
            if has_more {
                self.0 = finished.map(|member| GzDecoder::new(member.into_inner()));
            }
        }
        Ok(0)
    }
}

/// Skips zero bytes, and returns whether any data follows them.
fn skip_zeros(reader: &mut impl BufRead) -> std::io::Result<bool> {
    loop {
        let bytes = reader.fill_buf()?;
        match bytes.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!bytes.is_empty()),
            zeros => reader.consume(zeros),
        }
    }
}
