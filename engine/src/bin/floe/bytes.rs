//! Keys and values on the command line and on a terminal: one rule for all commands.
//!
//! Keys and values are any bytes, but a command line and a terminal hold text. So bytes that aren't plain text are
//! printed as escapes (\t, \n, \r, \\, \xNN), and a key on the command line may be written with these escapes. A value
//! on the command line is taken as it is.

use clap::Args;
use floe::rows::{escape, from_hex, hex, unescape};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// How keys and values are written.
#[derive(Args, Clone, Copy, Default)]
pub struct Form {
    /// Take and print keys and values as they are: a backslash stands for itself, and nothing is printed as an escape.
    #[arg(long)]
    pub raw: bool,
    /// Take and print keys and values as hexadecimal digits, two per byte.
    #[arg(long, conflicts_with = "raw")]
    pub hex: bool,
}

impl Form {
    /// The key that an argument stands for.
    ///
    /// # Errors
    /// The argument isn't hexadecimal.
    pub fn key(self, argument: OsString) -> Result<Vec<u8>, String> {
        if self.raw || self.hex { self.value(argument) } else { Ok(key(argument)) }
    }

    /// The value that an argument stands for.
    ///
    /// # Errors
    /// The argument isn't hexadecimal.
    pub fn value(self, argument: OsString) -> Result<Vec<u8>, String> {
        let bytes = argument.into_vec();
        if !self.hex {
            return Ok(bytes);
        }
        let found = std::str::from_utf8(&bytes).ok().and_then(from_hex);
        found.ok_or_else(|| {
            format!("\"{}\" isn't hexadecimal: write two digits per byte, as in 0a1f", escape(&bytes))
        })
    }

    /// What is printed for a key or a value.
    pub fn write(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            Self { raw: true, .. } => bytes.to_vec(),
            Self { hex: true, .. } => hex(bytes).into_bytes(),
            _ => escape(bytes).into_bytes(),
        }
    }
}

/// The key that an argument stands for, with escapes replaced by their bytes. If a backslash begins no escape, the
/// whole argument is taken as it is.
fn key(argument: OsString) -> Vec<u8> {
    let bytes = argument.into_vec();
    unescape(&bytes).unwrap_or(bytes)
}
