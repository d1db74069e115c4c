//! Decompresses gzip and zstd input.
//!
//! Both formats put the checksum after the data, so the import [verifies](Compression::verify) the whole input before
//! it writes a row.

use flate2::bufread::MultiGzDecoder;
use std::io::{BufRead, Error, ErrorKind, Read};

/// The largest window that `zstd --long` produces, which is 2 GiB. That much memory is used only for a file that
/// was compressed with such a window.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// A file's compression format.
#[derive(Clone, Copy)]
pub enum Compression {
    Gzip,
    Zstd,
}

impl Compression {
    /// Detects the compression from the file's first bytes.
    pub fn detect(head: &[u8]) -> Option<Self> {
        // `pzstd` begins with a skippable frame (RFC 8878, 3.1.2), and the frame after it may be beyond `head`.
        let is_zstd = infer::archive::is_zst(head) || head.starts_with(b"\x50\x2a\x4d\x18");
        is_zstd.then_some(Self::Zstd).or(infer::archive::is_gz(head).then_some(Self::Gzip))
    }

    /// A description for the user.
    pub fn description(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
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
            Self::Gzip => Box::new(MultiGzDecoder::new(compressed)),
            Self::Zstd => {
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
