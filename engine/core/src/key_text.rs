//! The text form of binary keys, as used in commands, files, settings, certificates and messages. Printable UTF-8
//! stands for itself, and the escapes `\t`, `\n`, `\r`, `\\` and `\xNN` stand for all other bytes.

use floe_shard::KEY_BYTES_MAX;

/// Converts bytes to text, escaping tabs, line breaks, backslashes, control characters and invalid UTF-8.
pub fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\t' => out.push_str("\\t"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\\' => out.push_str("\\\\"),
                c if c.is_control() => {
                    for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                        escape_byte(&mut out, byte);
                    }
                }
                c => out.push(c),
            }
        }
        for &byte in chunk.invalid() {
            escape_byte(&mut out, byte);
        }
    }
    out
}

/// Formats a row as one tab-separated line of an export or a backup, including the newline.
pub fn tsv_line(key: &[u8], value: &[u8]) -> String {
    // Escape a leading U+FEFF, because at the start of a file it would be dropped as a byte-order mark.
    match key.strip_prefix("\u{feff}".as_bytes()) {
        Some(rest) => format!("\\xef\\xbb\\xbf{}\t{}\n", escape(rest), escape(value)),
        None => format!("{}\t{}\n", escape(key), escape(value)),
    }
}

fn escape_byte(out: &mut String, byte: u8) {
    let digit = |half: u8| char::from(b"0123456789abcdef"[usize::from(half)]);
    out.extend(['\\', 'x', digit(byte >> 4), digit(byte & 15)]);
}

/// Why a text has no binary form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EscapeError {
    #[error("it has a \\x without two hexadecimal digits")]
    IncompleteHex,
    #[error("it has a backslash that does not start a valid escape (\\t, \\n, \\r, \\\\, \\xNN)")]
    Unknown,
}

/// The inverse of [`escape`].
///
/// # Errors
/// Fails if a backslash does not start a valid escape.
pub fn unescape(text: &[u8]) -> Result<Vec<u8>, EscapeError> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.iter();
    while let Some(&byte) = rest.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        out.push(match rest.next() {
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b'\\') => b'\\',
            Some(b'x') => {
                let mut digit = || char::from(*rest.next()?).to_digit(16);
                let (high, low) = digit().zip(digit()).ok_or(EscapeError::IncompleteHex)?;
                (high * 16 + low) as u8
            }
            _ => return Err(EscapeError::Unknown),
        });
    }
    Ok(out)
}

/// Parses the text form of a key. Returns `None` if the key is empty or too long, or if the text has an invalid
/// escape.
pub fn parse(text: &str) -> Option<Vec<u8>> {
    unescape(text.as_bytes()).ok().filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()))
}
