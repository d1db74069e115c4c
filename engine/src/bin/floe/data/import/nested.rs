//! Finds the rows in a JSON document that keeps them in a field, as GeoJSON does.
//!
//! [`NestedRows`] rewrites such a document as a plain array while it is read, so a document of any size needs little
//! memory. It keeps all line feeds, so that messages have the right line numbers.
//!
//! ```text
//! --rows features   {"type": "x", "features": [A, B]}   becomes   [A, B]
//! --rows .          {"a": A, "b": B}                    becomes   [{"key":"a","value": A},{"key":"b","value": B}]
//! ```

use floe::cli::json;
use floe::cli::records::RECORD_BYTES_MAX;
use std::io::{self, BufRead, Cursor, ErrorKind, Read};

/// The hint considers only this many fields of a document.
const HINT_FIELDS_MAX: usize = 4096;

/// What holds the rows.
#[derive(Clone, Copy)]
enum Container {
    Array,
    Object,
}

/// A reader of the rows in one field of a JSON document, or of each of a sequence of documents.
pub struct NestedRows<R> {
    text: R,
    field: String,
    path: Vec<String>,
    /// How many objects on the path are open, beginning with the document.
    entered: usize,
    rows: Option<Container>,
    has_found: bool,
    out: Cursor<Vec<u8>>,
}

impl<R: BufRead> NestedRows<R> {
    pub fn new(text: R, field: &str) -> Self {
        let path = field.split('.').filter(|name| !name.is_empty()).map(Into::into).collect();
        Self {
            text,
            field: field.into(),
            path,
            entered: 0,
            rows: None,
            has_found: false,
            out: Cursor::default(),
        }
    }

    /// Skips whitespace, which is kept only if `is_kept` or if it is a line feed. Returns the byte after it.
    fn peek(&mut self, is_kept: bool) -> io::Result<Option<u8>> {
        loop {
            match self.text.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => {
                    self.out.get_mut().extend((is_kept || byte == b'\n').then_some(byte));
                    self.text.consume(1);
                }
                next => return Ok(next),
            }
        }
    }

    /// Moves the next value to the output if `is_kept`, and otherwise only its line feeds.
    fn take_value(&mut self, is_kept: bool) -> io::Result<()> {
        self.peek(is_kept)?;
        let out = self.out.get_mut();
        let copied = json::copy_value(&mut self.text, |byte| {
            out.extend((is_kept || byte == b'\n').then_some(byte));
            (out.len() < RECORD_BYTES_MAX)
                .ok_or_else(|| io::Error::other("a row is longer than any row can be"))
        });
        copied.map_err(|error| match error.classify() {
            serde_json::error::Category::Io => error.into(),
            serde_json::error::Category::Eof => self.error("is in JSON that ends too early"),
            _ => self.error(&format!("is in invalid JSON: {}", json::describe(&error))),
        })
    }

    /// Takes the name of an object's member and the colon after it. Returns the name with its quotes.
    fn take_name(&mut self) -> io::Result<Vec<u8>> {
        let from = self.out.get_ref().len();
        self.take_value(true)?;
        let name = self.out.get_mut().split_off(from);
        (self.peek(false)? == Some(b':')).ok_or_else(|| self.error("is in invalid JSON: expected `:`"))?;
        self.text.consume(1);
        Ok(name)
    }

    /// Opens the next value on the path.
    fn enter(&mut self) -> io::Result<()> {
        let is_at_rows = self.entered == self.path.len();
        match self.peek(false)? {
            Some(b'[') if is_at_rows => self.rows = Some(Container::Array),
            Some(b'{') if is_at_rows => self.rows = Some(Container::Object),
            Some(b'{') => self.entered += 1,
            _ => return Err(self.error("is not an array or an object within objects")),
        }
        self.text.consume(1);
        self.has_found |= is_at_rows;
        self.out.get_mut().extend(is_at_rows.then_some(b'['));
        Ok(())
    }

    /// Converts one bracket, comma, row or other member. Returns false at the end of the input.
    fn advance(&mut self) -> io::Result<bool> {
        let is_in_document = self.entered > 0 || self.rows.is_some();
        match (self.peek(self.rows.is_some())?, self.rows) {
            (None, _) if is_in_document => return Err(self.error("is in JSON that ends too early")),
            (None, _) if !self.has_found => return Err(self.error("is not in the document")),
            (None, _) => return Ok(!self.out.get_ref().is_empty()),
            _ if !is_in_document => self.enter()?,
            (Some(b','), rows) => {
                self.text.consume(1);
                self.out.get_mut().extend(rows.map(|_| b','));
            }
            (Some(b']'), Some(Container::Array)) | (Some(b'}'), Some(Container::Object)) => {
                self.text.consume(1);
                self.out.get_mut().push(b']');
                self.rows = None;
            }
            (Some(b'}'), None) => {
                self.text.consume(1);
                self.entered -= 1;
            }
            (_, Some(Container::Array)) => self.take_value(true)?,
            (_, Some(Container::Object)) => {
                let name = self.take_name()?;
                self.out.get_mut().extend([b"{\"key\":", &name[..], b",\"value\":"].concat());
                self.take_value(true)?;
                self.out.get_mut().push(b'}');
            }
            (_, None) => {
                let name = serde_json::from_slice::<String>(&self.take_name()?);
                if name.is_ok_and(|name| name == self.path[self.entered - 1]) {
                    self.enter()?
                } else {
                    self.take_value(false)?
                }
            }
        }
        Ok(true)
    }

    fn error(&self, what: &str) -> io::Error {
        io::Error::new(ErrorKind::InvalidData, format!("the field \"{}\" of --rows {what}", self.field))
    }
}

impl<R: BufRead> Read for NestedRows<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.out.fill_buf()?.is_empty() {
            self.out.get_mut().clear();
            self.out.set_position(0);
            if !self.advance()? {
                break;
            }
        }
        self.out.read(into)
    }
}

/// Returns advice if `head` is the beginning of a JSON object that seems to contain rows.
pub fn hint(head: &[u8]) -> Option<String> {
    let mut document = NestedRows::new(head.trim_ascii_start().strip_prefix(b"{")?, "");
    // For each field of the document, its name and its value, which the end of `head` may cut off.
    let mut fields = Vec::new();
    while fields.len() < HINT_FIELDS_MAX
        && document.peek(false).ok()? == Some(b'"')
        && let Ok(Ok(name)) = document.take_name().map(|name| serde_json::from_slice::<String>(&name))
    {
        fields.push((name, document.text.trim_ascii_start()));
        if document.take_value(false).is_err() || document.peek(false).ok()? != Some(b',') {
            break;
        }
        document.text.consume(1);
    }

    let first_with = |outer: &[u8], inner: &[u8]| {
        let begins_so = |value: &[u8]| {
            let rest = value.strip_prefix(outer)?;
            // In an object, skip the first name.
            let rest = if outer == b"{" { rest.splitn(2, |byte| *byte == b':').nth(1)? } else { rest };
            Some(rest.trim_ascii_start().starts_with(inner))
        };
        fields.iter().find(|(_, value)| begins_so(value) == Some(true)).map(|(name, _)| name.as_str())
    };
    let is_keyed = fields.len() > 1 && fields.iter().all(|(_, value)| value.starts_with(b"{"));
    let field = first_with(b"[", b"{")
        .or(is_keyed.then_some("."))
        .or(first_with(b"[", b"["))
        .or(first_with(b"{", b"{"))?;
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
