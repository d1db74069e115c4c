//! Files that are packed with gzip or zstd.
//!
//! Both formats have their checksum behind the data. So damage may show only after rows of it were imported, and the
//! error for it has a type of its own, [`Damaged`].

use flate2::bufread::GzDecoder;
use floe::cli::records::Damaged;
use std::io::{BufRead, Error, ErrorKind, Read};

/// The largest window that `zstd --long` writes: 2 GiB. Only a file that was packed so takes that much memory.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// How a file is packed.
#[derive(Clone, Copy)]
pub enum Packing {
    Gzip,
    Zstd { has_checksum: bool },
}

impl Packing {
    /// By the file's first bytes.
    pub fn of(mut head: &[u8]) -> Option<Self> {
        if head.starts_with(b"\x1f\x8b") {
            return Some(Self::Gzip);
        }
        // Skippable frames (RFC 8878, 3.1.2). `pzstd` writes one before each frame of data.
        while let [0x50..=0x5f, 0x2a, 0x4d, 0x18, a, b, c, d, rest @ ..] = head {
            match rest.get(u32::from_le_bytes([*a, *b, *c, *d]) as usize..) {
                Some(next) if next.len() > 4 => head = next,
                // The first frame of data lies behind the head: nothing is said against it.
                _ => return Some(Self::Zstd { has_checksum: true }),
            }
        }
        let descriptor = head.strip_prefix(b"\x28\xb5\x2f\xfd")?.first();
        Some(Self::Zstd { has_checksum: descriptor.is_none_or(|flags| flags & 0b100 != 0) })
    }

    /// In words.
    pub fn told(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd { has_checksum: true } => "zstd",
            Self::Zstd { has_checksum: false } => "zstd without a checksum",
        }
    }

    /// What is in the file.
    pub fn unpack(self, packed: Box<dyn BufRead>) -> std::io::Result<impl Read> {
        Ok(Unpacked(match self {
            Self::Gzip => Box::new(GzipMembers(Some(GzDecoder::new(packed)))),
            Self::Zstd { .. } => {
                let mut decoder = zstd::Decoder::with_buffer(packed)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        }))
    }
}

/// A decoder whose own errors are [`Damaged`]. Those of the disk stay as they are.
struct Unpacked(Box<dyn Read>);

impl Read for Unpacked {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(into).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => Error::new(ErrorKind::InvalidData, Damaged(error)),
        })
    }
}

/// All members of a gzip file; `None` after the last one. Tapes and `dd` fill a file's last block with zeros.
struct GzipMembers(Option<GzDecoder<Box<dyn BufRead>>>);

impl Read for GzipMembers {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let len = member.read(into)?;
            if len > 0 || into.is_empty() {
                return Ok(len);
            }
            let has_more = skip_zeros(member.get_mut())?;
            self.0 = self.0.take().filter(|_| has_more).map(|member| GzDecoder::new(member.into_inner()));
        }
        Ok(0)
    }
}

/// Tells whether something follows the zeros.
fn skip_zeros(reader: &mut impl BufRead) -> std::io::Result<bool> {
    loop {
        let bytes = reader.fill_buf()?;
        match bytes.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!bytes.is_empty()),
            zeros => reader.consume(zeros),
        }
    }
}
