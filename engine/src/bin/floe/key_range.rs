//! The parser for key ranges on the command line, which all commands share.
//!
//! An empty argument is usually a shell variable that isn't set. As a bound it would mean "no bound", so that
//! `--prefix "$UNSET"` selects the whole cluster. Each command therefore states what an empty bound may do
//! ([`EmptyBound`]), and those that can destroy data require `--all` instead.

use crate::bytes::ByteEncoding;
use clap::Args;
use floe::{Bytes, KeyRange};
use std::ffi::OsString;

/// How a command treats a bound that was given as an empty argument.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EmptyBound {
    /// The range is unbounded on that side.
    Allow,
    /// The command fails.
    Reject,
}

/// A range as it was typed. Without any argument it contains all keys.
#[derive(Args, Default)]
pub struct RangeArgs {
    #[command(flatten)]
    pub encoding: ByteEncoding,
    /// Select the keys with this prefix.
    #[arg(long, conflicts_with_all = ["start", "end"], allow_negative_numbers = true)]
    pub prefix: Option<OsString>,
    /// The first key of the range.
    #[arg(long, allow_negative_numbers = true)]
    pub start: Option<OsString>,
    /// The first key after the range.
    #[arg(long, allow_negative_numbers = true)]
    pub end: Option<OsString>,
}

impl RangeArgs {
    /// The range of `floe ttl` and `floe pin`, whose argument is a prefix, or the first key if there is an `--end`.
    pub fn positional(encoding: ByteEncoding, first: Option<OsString>, end: Option<OsString>) -> Self {
        match end {
            Some(_) => Self { encoding, prefix: None, start: first, end },
            None => Self { encoding, prefix: first, start: None, end },
        }
    }

    /// Parses the range without any safeguard. It may be empty, which is harmless for a command that only reads.
    ///
    /// # Errors
    /// A bound isn't hexadecimal although `--hex` was given.
    pub fn parse_unchecked(self) -> Result<KeyRange, String> {
        let key =
            |text: Option<OsString>| self.encoding.decode_key(text.unwrap_or_default()).map(Bytes::from);
        Ok(match self.prefix {
            Some(_) => KeyRange::prefix(key(self.prefix)?),
            None => KeyRange { start: key(self.start)?, end: key(self.end)? },
        })
    }

    /// Parses a range that must contain at least one key. `empty_start` also applies to an empty prefix.
    ///
    /// # Errors
    /// A bound is malformed or rejected, or the range is empty.
    pub fn parse(self, empty_start: EmptyBound, empty_end: EmptyBound) -> Result<KeyRange, String> {
        let bounds = [
            (&self.prefix, empty_start, "the prefix is empty, so the range contains every key"),
            (&self.start, empty_start, "the first key is empty, so the range has no lower bound"),
            (&self.end, empty_end, "--end is empty, so the range has no upper bound"),
        ];
        for (text, policy, effect) in bounds {
            if policy == EmptyBound::Reject && text.as_ref().is_some_and(|text| text.is_empty()) {
                return Err(format!("{effect}. Is a shell variable unset? To select every key, use --all"));
            }
        }
        let range = self.parse_unchecked()?;
        if !range.contains(&range.start) {
            return Err("the range is empty: --end must be greater than its first key".into());
        }
        Ok(range)
    }
}
