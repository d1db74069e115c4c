//! The encoding of keys and values in arguments and output, shared by all commands.
//!
//! Keys and values are arbitrary bytes, but command lines and terminals handle text. Bytes that are not plain text
//! are therefore printed as escapes (`\t`, `\n`, `\r`, `\\`, `\xNN`). A key argument may use the same escapes,
//! whereas a value argument is taken literally.

use clap::Args;
use floe::cli::rows::{escape, from_hex, hex, unescape};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// How keys and values are written.
#[derive(Args, Clone, Copy, Default)]
pub struct ByteEncoding {
    /// Read and print keys and values verbatim, without interpreting or producing backslash escapes.
    #[arg(long)]
    pub raw: bool,
    /// Read and print keys and values as hexadecimal digits, two per byte.
    #[arg(long, conflicts_with = "raw")]
    pub hex: bool,
}

impl ByteEncoding {
    /// Decodes a key argument.
    ///
    /// # Errors
    /// Fails if `--hex` is set and the argument is not hexadecimal.
    pub fn decode_key(self, argument: OsString) -> Result<Vec<u8>, String> {
        if self.raw || self.hex { self.decode_value(argument) } else { Ok(unescape_key(argument)) }
    }

    /// Decodes a value argument.
    ///
    /// # Errors
    /// Fails if `--hex` is set and the argument is not hexadecimal.
    pub fn decode_value(self, argument: OsString) -> Result<Vec<u8>, String> {
        let bytes = argument.into_vec();
        if !self.hex {
            return Ok(bytes);
        }
        let found = std::str::from_utf8(&bytes).ok().and_then(from_hex);
        found.ok_or_else(|| {
            format!("\"{}\" isn't hexadecimal: write two digits per byte, as in 0a1f", escape(&bytes))
        })
    }

    /// Encodes a key or a value for output.
    pub fn encode(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            Self { raw: true, .. } => bytes.to_vec(),
            Self { hex: true, .. } => hex(bytes).into_bytes(),
            _ => escape(bytes).into_bytes(),
        }
    }
}

/// Unescapes a key argument. If it contains an invalid escape, the whole argument is taken literally.
fn unescape_key(argument: OsString) -> Vec<u8> {
    let bytes = argument.into_vec();
    unescape(&bytes).unwrap_or(bytes)
}
