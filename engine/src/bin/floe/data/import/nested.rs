//! Finds the rows in a JSON document that keeps them in a field, as GeoJSON does.
//!
//! [`NestedRows`] rewrites such a document as a plain array while it is read, so a document of any size needs little
//! memory. It keeps all line feeds, so that messages have the right line numbers.
//!
//! ```text
//! --rows features   {"type": "x", "features": [A, B]}   becomes   [A, B]
//! --rows .          {"a": A, "b": B}                    becomes   [{"key":"a","value": A},{"key":"b","value": B}]
//! ```

use std::io::{self, BufRead, ErrorKind, Read};

/// A name is cut off after this many bytes, because none that long is looked for.
const NAME_BYTES_MAX: usize = 1024;
/// The hint considers only this many fields of a document.
const HINT_FIELDS_MAX: usize = 4096;
/// The input is converted in pieces of this size, because the result may be several times as long.
const PIECE_BYTES: usize = 64 << 10;

/// Follows the structure of JSON without validating it.
#[derive(Default)]
struct Lexer {
    /// The number of open arrays and objects.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// The last string, without its quotes.
    string: Vec<u8>,
}

impl Lexer {
    /// Consumes a byte. Returns whether it is neither whitespace nor the rest of a string that has begun.
    fn is_token(&mut self, byte: u8) -> bool {
        if self.is_in_string {
            self.is_in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            if self.is_in_string && self.string.len() < NAME_BYTES_MAX {
                self.string.push(byte);
            }
            return false;
        }
        match byte {
            b'"' => {
                self.is_in_string = true;
                self.string.clear();
            }
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        !byte.is_ascii_whitespace()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScannerState {
    /// Looking for the next name of the path.
    Searching,
    /// The next token begins a value on the path.
    BeforeValue,
    InArray,
    /// In an object of rows, before the name of one.
    BeforeName,
    /// In an object of rows, after the start of one.
    InMember,
}

/// A reader of the rows in one field of a JSON document, or of each of a sequence of documents.
pub struct NestedRows<R> {
    text: R,
    field: String,
    path: Vec<String>,
    lexer: Lexer,
    state: ScannerState,
    /// How many objects on the path are open, beginning with the document.
    entered: usize,
    has_found: bool,
    out: Vec<u8>,
    /// The number of bytes of `out` that have been consumed.
    at: usize,
}

impl<R: BufRead> NestedRows<R> {
    pub fn new(text: R, field: &str) -> Self {
        Self {
            text,
            field: field.into(),
            path: field.split('.').filter(|name| !name.is_empty()).map(Into::into).collect(),
            lexer: Lexer::default(),
            state: ScannerState::BeforeValue,
            entered: 0,
            has_found: false,
            out: Vec::new(),
            at: 0,
        }
    }

    fn convert(&mut self, byte: u8) -> io::Result<()> {
        // The depth that the byte is at, if it is not a bracket.
        let depth = self.lexer.depth;
        let is_token = self.lexer.is_token(byte);
        let is_in_rows = !matches!(self.state, ScannerState::Searching | ScannerState::BeforeValue);
        if !is_token || is_in_rows && depth > self.entered + 1 {
            if is_in_rows || byte == b'\n' {
                self.out.push(byte);
            }
            return Ok(());
        }

        let is_at_rows = self.entered == self.path.len();
        let (out, state): (&[u8], _) = match (self.state, byte) {
            (ScannerState::BeforeValue, b'[') if is_at_rows => (b"[", ScannerState::InArray),
            (ScannerState::BeforeValue, b'{') if is_at_rows => (b"[", ScannerState::BeforeName),
            (ScannerState::BeforeValue, b'{') => {
                self.entered += 1;
                (b"", ScannerState::Searching)
            }
            (ScannerState::BeforeValue, _) => {
                return Err(self.error("is not an array or an object within objects"));
            }
            (ScannerState::Searching, b':') if depth == self.entered && self.is_next_name() => {
                (b"", ScannerState::BeforeValue)
            }
            (ScannerState::Searching, b'}') if depth == self.entered => {
                self.entered -= 1;
                (b"", self.state_after_value())
            }
            (ScannerState::Searching, _) => (b"", ScannerState::Searching),
            (ScannerState::InArray, b']') | (ScannerState::BeforeName, b'}') => {
                (b"]", self.state_after_value())
            }
            (ScannerState::BeforeName, b'"') => (b"{\"key\":\"", ScannerState::InMember),
            (ScannerState::InMember, b':') => (b",\"value\":", ScannerState::InMember),
            (ScannerState::InMember, b',') => (b"},", ScannerState::BeforeName),
            (ScannerState::InMember, b'}') => (b"}]", self.state_after_value()),
            (state, _) => (&[byte], state),
        };
        self.has_found |= is_in_rows;
        self.out.extend_from_slice(out);
        self.state = state;
        Ok(())
    }

    fn is_next_name(&self) -> bool {
        self.path[self.entered - 1].as_bytes() == self.lexer.string
    }

    /// The state after an object on the path or the rows have ended. Another document may follow.
    fn state_after_value(&self) -> ScannerState {
        if self.entered == 0 { ScannerState::BeforeValue } else { ScannerState::Searching }
    }

    fn error(&self, what: &str) -> io::Error {
        io::Error::new(ErrorKind::InvalidData, format!("the field \"{}\" of --rows {what}", self.field))
    }
}

impl<R: BufRead> Read for NestedRows<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.at == self.out.len() {
            self.out.clear();
            self.at = 0;
            let bytes = self.text.fill_buf()?;
            let bytes = bytes[..bytes.len().min(PIECE_BYTES)].to_vec();
            self.text.consume(bytes.len());
            if bytes.is_empty() {
                if self.lexer.depth > 0 {
                    return Err(self.error("is in JSON that ends too early"));
                }
                if !self.has_found {
                    return Err(self.error("is not in the document"));
                }
                return Ok(0);
            }
            for byte in bytes {
                self.convert(byte)?;
            }
        }
        let len = into.len().min(self.out.len() - self.at);
        into[..len].copy_from_slice(&self.out[self.at..][..len]);
        self.at += len;
        Ok(len)
    }
}

/// Returns advice if `head` is the beginning of a JSON object that seems to contain rows.
pub fn hint(head: &[u8]) -> Option<String> {
    head.trim_ascii_start().strip_prefix(b"{")?;
    // For each field of the document, its name and the first tokens of its value.
    let mut fields: Vec<(String, Vec<u8>)> = Vec::new();
    let mut lexer = Lexer::default();
    for &byte in head {
        if !lexer.is_token(byte) {
            continue;
        }
        match fields.last_mut() {
            _ if lexer.depth == 0 => break,
            _ if lexer.depth == 1 && byte == b':' => {
                if fields.len() == HINT_FIELDS_MAX {
                    break;
                }
                fields.push((String::from_utf8_lossy(&lexer.string).into(), Vec::new()));
            }
            Some((_, tokens)) if tokens.len() < 4 => tokens.push(byte),
            _ => {}
        }
    }

    let first_with = |start: &[u8]| {
        fields.iter().find(|(_, tokens)| tokens.starts_with(start)).map(|(name, _)| name.as_str())
    };
    let is_keyed = fields.len() > 1 && fields.iter().all(|(_, tokens)| tokens.starts_with(b"{"));
    let field =
        first_with(b"[{").or(is_keyed.then_some(".")).or(first_with(b"[[")).or(first_with(b"{\":{"))?;
    Some(format!("to import the rows within it, add --rows {field}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::BufReader;

    fn rows(field: &str, text: &str) -> Result<String, String> {
        // Read byte by byte, so that every token is cut at some point.
        let mut rows = NestedRows::new(BufReader::with_capacity(1, text.as_bytes()), field);
        io::read_to_string(&mut rows).map_err(|error| error.to_string())
    }

    #[test]
    fn the_rows_of_a_field_become_an_array() {
        for (field, text, expected) in [
            (
                "r",
                r#"{"a": {"r": [0]}, "b": "r", "r": [{"x": "]\""}, [1]], "z": 1}"#,
                r#"[{"x": "]\""}, [1]]"#,
            ),
            ("a.r", "{\"r\": 1,\n\"a\": {\"r\": [1,\n2]}\n}", "\n[1,\n2]\n"),
            ("r", "{\"r\": [1]}\n{\"other\": 1}\n{\"r\": [2]}", "[1]\n\n[2]"),
            (
                ".",
                r#"{"a":{"x":1,"y":2},"b":"}"}"#,
                r#"[{"key":"a","value":{"x":1,"y":2}},{"key":"b","value":"}"}]"#,
            ),
            ("r", r#"{"r": {}}"#, "[]"),
        ] {
            assert_eq!(rows(field, text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_document_without_the_rows_is_an_error() {
        for (text, error) in [
            (r#"{"a": {"r": []}}"#, "is not in the document"),
            ("", "is not in the document"),
            (r#"{"r": 7}"#, "is not an array"),
            ("a,b\n", "is not an array"),
            (r#"{"r": [1], "z": "#, "ends too early"),
        ] {
            assert!(rows("r", text).unwrap_err().contains(error), "{text}");
        }
    }

    #[test]
    fn the_field_with_the_rows_is_suggested() {
        let field =
            |text: &str| hint(text.as_bytes()).map(|hint| hint.rsplit(' ').next().unwrap().to_owned());
        assert_eq!(field(r#"{"bbox": [1, 2], "features": [ {"id""#).unwrap(), "features");
        assert_eq!(field(r#"{"a": {"x": 1}, "b": {"x": 2}}"#).unwrap(), ".");
        assert_eq!(field(r#"{"count": 2, "by_id": {"a": {}, "b": {}}}"#).unwrap(), "by_id");
        assert_eq!(field(r#"{"id": 1, "tags": ["a"], "place": {"x": 1}}"#), None);
    }
}
