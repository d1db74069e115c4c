//! Takes one JSON value at a time from a reader, so that a document of any size needs little memory.

use serde::de::{Deserialize, IgnoredAny};
use std::io::{self, BufRead, Read};

/// Passes each byte of the next value to `copy`, and consumes nothing after it. The reader must be at the value's first
/// byte. An error of `copy` ends the parsing.
///
/// # Errors
/// The value is invalid, or cannot be read.
pub fn copy_value(text: &mut impl BufRead, copy: impl FnMut(u8) -> io::Result<()>) -> serde_json::Result<()> {
    let is_number = matches!(text.fill_buf().map_err(serde_json::Error::io)?, [b'-' | b'0'..=b'9', ..]);
    let mut reader = Lookahead { text, copy, last: None };
    IgnoredAny::deserialize(&mut serde_json::Deserializer::from_reader(&mut reader))?;
    // The parser finds the end of a number by reading the byte after it.
    if is_number { Ok(()) } else { reader.consume_last().map_err(serde_json::Error::io) }
}

/// Describes an error of [`copy_value`] without its position, which counts from the start of the value.
pub fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(cause, _)| cause).to_owned()
}

/// A reader that consumes each byte only when the next one is requested.
struct Lookahead<'a, R, F> {
    text: &'a mut R,
    copy: F,
    last: Option<u8>,
}

impl<R: BufRead, F: FnMut(u8) -> io::Result<()>> Lookahead<'_, R, F> {
    fn consume_last(&mut self) -> io::Result<()> {
        let Some(byte) = self.last.take() else { return Ok(()) };
        self.text.consume(1);
        (self.copy)(byte)
    }
}

impl<R: BufRead, F: FnMut(u8) -> io::Result<()>> Read for Lookahead<'_, R, F> {
    #[inline]
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.consume_last()?;
        let (Some(into), Some(&byte)) = (into.first_mut(), self.text.fill_buf()?.first()) else {
            return Ok(0);
        };
        *into = byte;
        self.last = Some(byte);
        Ok(1)
    }
}
