//! Turns the input into plain text: decompressed, converted to UTF-8, and with line feeds as line endings. Known
//! formats that cannot be imported, such as XLSX, are rejected with advice on converting them.

use super::compression::Compression;
use super::nested::NestedRows;
use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_rw::DecodingReader;
use floe::cli::records::RECORD_BYTES_MAX;
use indicatif::ProgressBar;
use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Error, Read, Seek};
use std::path::Path;

/// The number of bytes inspected to detect the format.
const HEAD_BYTES: u64 = 64 << 10;
const BUFFER_BYTES: usize = 1 << 20;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The text of a file or of standard input.
pub struct Source {
    /// The beginning of the text.
    pub head: Bytes,
    /// Whether `head` is the entire text.
    pub is_whole: bool,
    /// A reader of the whole text, including `head`.
    pub text: Box<dyn BufRead>,
    /// The conversions that were applied, such as "gzip" or "UTF-16LE".
    pub conversions: Vec<&'static str>,
}

/// Whether the input is opened for the first time, and so still has to be verified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    First,
    Later,
}

/// Whether the input is a stream, such as a pipe, that can be read only once.
pub fn is_stream(path: &Path) -> bool {
    path == Path::new("-") || path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// Opens the input and reads its beginning. `encoding` applies to text without a byte-order mark. If it is `None`,
/// the bytes are used unchanged.
///
/// # Errors
/// Fails if the input cannot be read or is not text.
pub fn open(
    path: &Path,
    encoding: Option<&'static Encoding>,
    bar: &ProgressBar,
    pass: Pass,
) -> Result<Source, String> {
    let name = path.display();
    let raw: Box<dyn Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        let file = File::open(path).map_err(|error| format!("can't open {name}: {error}"))?;
        let found = file.metadata().map_err(|error| format!("can't read {name}: {error}"))?;
        if found.is_dir() {
            return Err(format!("{name} is a directory: import its files one by one"));
        }
        if found.is_file() {
            bar.set_length(found.len());
        }
        Box::new(file)
    };

    let fail = |error: Error| format!("can't read {name}: {error}");
    let mut source = Source::new(bar.wrap_read(raw)).map_err(fail)?;
    if let Some(compression) = Compression::detect(&source.head) {
        if pass == Pass::First {
            source.verify(path, compression).map_err(fail)?;
        }
        source = source.decompressed(compression).map_err(fail)?;
    }
    source = source.decoded(encoding).map_err(fail)?;
    if let Some(kind) = unsupported_format(&source.head) {
        return Err(format!("{name} is {kind}"));
    }
    // Only the first line counts, because a CSV export may have any bytes below its header.
    if encoding.is_none() && source.head.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte == 0) {
        return Err(format!(
            "{name} is not text: it has NUL bytes. If it is UTF-16 without a byte-order mark, specify --encoding \
             utf-16le. To import the bytes as they are, specify --encoding utf-8"
        ));
    }
    source.with_line_ends().map_err(fail)
}

impl Source {
    fn new(reader: impl Read + 'static) -> std::io::Result<Self> {
        let mut rest = BufReader::with_capacity(BUFFER_BYTES, reader);
        let mut head = Vec::new();
        rest.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        if !head.contains(&b'\n') {
            // Detection needs at least one complete row, and the first one may be long.
            rest.by_ref().take(RECORD_BYTES_MAX as u64).read_until(b'\n', &mut head)?;
        }
        let head = Bytes::from(head);
        let is_whole = rest.fill_buf()?.is_empty();
        let text = Box::new(Cursor::new(head.clone()).chain(rest));
        Ok(Self { head, is_whole, text, conversions: Vec::new() })
    }

    /// Doubles the length of `head`. Returns false if it is already the whole text, or longer than any row.
    pub fn extend_head(&mut self) -> std::io::Result<bool> {
        if self.is_whole || self.head.len() > RECORD_BYTES_MAX {
            return Ok(false);
        }
        let len = 2 * self.head.len() as u64;
        let mut rest = std::mem::replace(&mut self.text, Box::new(std::io::empty()));
        let mut head = Vec::new();
        rest.by_ref().take(len).read_to_end(&mut head)?;
        self.head = head.into();
        self.is_whole = rest.fill_buf()?.is_empty();
        self.text = Box::new(Cursor::new(self.head.clone()).chain(rest));
        Ok(true)
    }

    /// Reduces a JSON document to the rows in one of its fields.
    pub fn nested_rows(mut self, field: &str) -> std::io::Result<Self> {
        let text = std::mem::replace(&mut self.text, Box::new(std::io::empty()));
        self.converted(NestedRows::new(text, field), "nested rows")
    }

    /// Replaces the source with `reader`, a conversion of it, and records the conversion's name.
    fn converted(self, reader: impl Read + 'static, name: &'static str) -> std::io::Result<Self> {
        let mut source = Self::new(reader)?;
        source.conversions = [self.conversions, vec![name]].concat();
        Ok(source)
    }

    /// Checks that all of the compressed input is intact. A stream is first copied to a temporary file, so that it can
    /// be read twice.
    fn verify(&mut self, path: &Path, compression: Compression) -> std::io::Result<()> {
        if !is_stream(path) {
            return compression.verify(Box::new(BufReader::new(File::open(path)?)));
        }
        let in_copy =
            |error: Error| Error::other(format!("copying it to a file in TMPDIR, to verify it: {error}"));
        let mut copy = tempfile::tempfile().map_err(in_copy)?;
        std::io::copy(&mut self.text, &mut copy).map_err(in_copy)?;
        copy.rewind()?;
        compression.verify(Box::new(BufReader::new(copy.try_clone()?)))?;
        copy.rewind()?;
        self.text = Box::new(BufReader::with_capacity(BUFFER_BYTES, copy));
        Ok(())
    }

    fn decompressed(mut self, compression: Compression) -> std::io::Result<Self> {
        let text = std::mem::replace(&mut self.text, Box::new(std::io::empty()));
        self.converted(compression.decompress(text)?, compression.description())
    }

    /// Converts the text to UTF-8 if a byte-order mark or the user names another encoding.
    fn decoded(mut self, requested: Option<&'static Encoding>) -> std::io::Result<Self> {
        let with_bom = Encoding::for_bom(&self.head).map(|(encoding, _)| encoding);
        if with_bom == Some(UTF_8) {
            self.text.consume(BYTE_ORDER_MARK.len());
            self.head = self.head.slice(BYTE_ORDER_MARK.len()..);
        }
        let Some(encoding) = with_bom.or(requested).filter(|encoding| *encoding != UTF_8) else {
            return Ok(self);
        };
        let text = std::mem::replace(&mut self.text, Box::new(std::io::empty()));
        self.converted(DecodingReader::new(text, encoding.new_decoder()), encoding.name())
    }

    fn with_line_ends(mut self) -> std::io::Result<Self> {
        // Spreadsheets that end rows with a carriage return still use line feeds inside quoted columns, so look
        // only at the unquoted parts.
        let unquoted =
            |byte| self.head.split(|byte| *byte == b'"').step_by(2).any(|part| part.contains(&byte));
        let has_returns =
            if self.head.contains(&b'\n') { unquoted(b'\r') } else { self.head.contains(&b'\r') };
        if unquoted(b'\n') || !has_returns {
            return Ok(self);
        }
        let text = std::mem::replace(&mut self.text, Box::new(std::io::empty()));
        self.converted(ReturnsToNewlines(text), "lines end with carriage returns")
    }
}

/// Describes input that cannot be imported, with advice. A row may begin with the letters of a magic number, so a
/// binary format counts only if the input is not text.
fn unsupported_format(head: &[u8]) -> Option<String> {
    // A TSV file from `floe export` may begin with any key.
    let is_row = head.split(|byte| *byte == b'\n').next()?.contains(&b'\t');
    if head.starts_with(b"```") && !is_row {
        return Some("a Markdown code block: remove its first and last lines".into());
    }
    let kind = infer::get(head)?;
    let is_text = !head.iter().take(1024).any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    let advice = match kind.extension() {
        "html" | "xml" | "pdf" | "rtf" if !is_row => "convert it to CSV, or to one JSON object per line",
        _ if is_text => return None,
        "zip" | "xlsx" | "ods" | "doc" => "unpack it, or if it is a spreadsheet such as XLSX, save it as CSV",
        _ => "unpack it, or convert it to CSV or to one JSON object per line",
    };
    Some(format!("a file of type {}: {advice}", kind.extension().to_uppercase()))
}

/// A reader that converts carriage returns to line feeds.
struct ReturnsToNewlines<R>(R);

impl<R: Read> Read for ReturnsToNewlines<R> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let len = self.0.read(into)?;
        for byte in into[..len].iter_mut().filter(|byte| **byte == b'\r') {
            *byte = b'\n';
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn read(
        bytes: &[u8],
        encoding: Option<&'static Encoding>,
    ) -> Result<(String, Vec<&'static str>), String> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        let mut source = open(file.path(), encoding, &ProgressBar::hidden(), Pass::First)?;
        let mut text = String::new();
        source.text.read_to_string(&mut text).map_err(|error| error.to_string())?;
        assert!(
            text.as_bytes().starts_with(&source.head) && source.is_whole == (text.len() == source.head.len())
        );
        Ok((text, source.conversions))
    }

    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn every_encoding_and_compression_is_converted_to_utf_8() {
        let text: String = (0..20_000).map(|row| format!("{row}\tÄpfel €\n")).collect();
        let with_bom = format!("\u{feff}{text}");
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&utf_16(&with_bom, u16::to_le_bytes)).unwrap();
        let windows = encoding_rs::WINDOWS_1252.encode(&text).0.into_owned();
        for (bytes, encoding, conversions) in [
            (text.clone().into_bytes(), None, &[][..]),
            (with_bom.clone().into_bytes(), None, &[]),
            (utf_16(&with_bom, u16::to_be_bytes), None, &["UTF-16BE"]),
            (utf_16(&text, u16::to_le_bytes), Some(encoding_rs::UTF_16LE), &["UTF-16LE"]),
            (windows, Some(encoding_rs::WINDOWS_1252), &["windows-1252"]),
            (gzip.finish().unwrap(), None, &["gzip", "UTF-16LE"]),
            (zstd::encode_all(text.as_bytes(), 1).unwrap(), None, &["zstd"]),
            (text.replace('\n', "\r").into_bytes(), None, &["lines end with carriage returns"]),
        ] {
            assert_eq!(read(&bytes, encoding), Ok((text.clone(), conversions.to_vec())));
        }
    }

    #[test]
    fn multi_frame_and_long_window_files_are_decompressed() {
        let gzip = |text: &str| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(text.as_bytes()).unwrap();
            encoder.finish().unwrap()
        };
        let zstd = |text: &str, window_log| {
            let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
            encoder.include_checksum(true).unwrap();
            encoder.window_log(window_log).unwrap();
            encoder.write_all(text.as_bytes()).unwrap();
            encoder.finish().unwrap()
        };
        let parallel = |text: &str| {
            let frame = zstd(text, 20);
            [&b"\x50\x2a\x4d\x18\x04\0\0\0"[..], &(frame.len() as u32).to_le_bytes(), &frame].concat()
        };
        let first = "a\t1\n";
        let second = "b\t2\n";
        let both = "a\t1\nb\t2\n";
        for (name, bytes, conversions) in [
            ("two members", [gzip(first), gzip(second)].concat(), "gzip"),
            ("pzstd", [parallel(first), parallel(second)].concat(), "zstd"),
            ("--long=31", zstd(both, 31), "zstd"),
        ] {
            assert_eq!(read(&bytes, None), Ok((both.into(), vec![conversions])), "{name}");
        }
        let more = [gzip(first), second.repeat(9).into()].concat();
        assert!(
            read(&more, None).is_err_and(|reason| reason.contains("corrupt")),
            "uncompressed rows follow"
        );
    }

    #[test]
    fn unsupported_formats_are_rejected_and_named_in_the_error() {
        for (bytes, named) in [
            (&b"PK\x03\x04 and more"[..], "XLSX"),
            (b"SQLite format 3\0\x01", "SQLITE"),
            (b"%PDF-1.7", "PDF"),
            (b"BZh91AY&SY\x7c\xa5\xdc\x5b\x00\x00", "BZ2"),
            (&[&[0; 257][..], b"ustar  \0"].concat(), "TAR"),
            (b"\n<HTML><body>", "HTML"),
            (b"ab\0\xff\xfe\0\x01", "not text"),
            (&utf_16("a\t1\n", u16::to_le_bytes), "--encoding utf-16le"),
        ] {
            assert!(read(bytes, None).is_err_and(|reason| reason.contains(named)), "{named}");
        }
        let keys = b"\0\0\0\x07\tseven\n";
        assert!(read(keys, Some(UTF_8)).is_ok(), "binary keys of an older export");
        assert!(read(b"BZh\ta key like a magic number\n", None).is_ok());
        let truncated = [&utf_16("\u{feff}a", u16::to_le_bytes)[..], &[7]].concat();
        assert!(read(&truncated, None).is_err_and(|reason| reason.contains("malformed")));
    }
}
