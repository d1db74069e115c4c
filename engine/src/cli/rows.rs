//! Converts between lines of TSV or NDJSON and key-value pairs, for `floe import` and `floe export`.

use super::records::COLUMNS_MAX;
use clap::ValueEnum;
pub use floe_core::key_text::{escape, unescape};
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt::{self, Write};
use std::path::Path;

/// The format of a file of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One row per line, columns separated by tabs.
    Tsv,
    /// One JSON object per line, or an array, whose columns are numbered.
    Ndjson,
}

impl Format {
    /// Detects the format from a file's extension: `.tsv`, `.ndjson` or `.jsonl`.
    pub fn of_file(file: &Path) -> Option<Self> {
        match file.extension()?.to_str()? {
            "tsv" => Some(Self::Tsv),
            "ndjson" | "jsonl" => Some(Self::Ndjson),
            _ => None,
        }
    }
}

/// A key and a value, borrowed from the line where possible.
pub type Row<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// Says which parts of a line are the key and the value.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The file's format.
    pub format: Format,
    /// The key's column number, starting at 1, or its field name.
    pub key: String,
    /// The value's column or field. With `None`, the value is the whole line without its trailing `\n`. A column
    /// never includes the `\r` of a `\r\n` line ending.
    pub value: Option<String>,
    /// Whether columns use the escapes `\t`, `\n`, `\r`, `\\` and `\xNN`.
    pub escaped: bool,
}

impl Shape {
    /// Checks that columns are given by number, if the format requires that.
    ///
    /// # Errors
    /// The message names the invalid column.
    pub fn check(&self) -> Result<(), String> {
        let columns = [Some(&self.key), self.value.as_ref()];
        match columns.into_iter().flatten().find(|column| column_number(column).is_none()) {
            Some(column) if self.format == Format::Tsv => Err(format!(
                "\"{column}\" is not a column of a TSV file: columns are numbered from 1; --header skips a first line \
                 with names"
            )),
            _ => Ok(()),
        }
    }

    /// Extracts the key and value from a line without its line ending.
    ///
    /// # Errors
    /// The message says what is wrong with the line.
    pub fn row<'a>(&self, line: &'a [u8]) -> Result<Row<'a>, String> {
        let (key, value) = match self.format {
            Format::Tsv => {
                (self.column(line, &self.key)?, self.value.as_ref().map(|at| self.column(line, at)))
            }
            Format::Ndjson => {
                let json = Json::parse(line, [&self.key].into_iter().chain(&self.value))?;
                let field = |name: &String| json.field(name).map(Cow::Owned);
                (field(&self.key)?, self.value.as_ref().map(field))
            }
        };
        Ok((key, value.transpose()?.unwrap_or(Cow::Borrowed(line))))
    }

    /// Extracts additional columns or fields from a line.
    ///
    /// # Errors
    /// The message says what is wrong with the line.
    pub fn cells<'a>(&self, line: &'a [u8], names: &[String]) -> Result<Vec<Cow<'a, [u8]>>, String> {
        if self.format == Format::Tsv {
            return names.iter().map(|name| self.column(line, name)).collect();
        }
        let json = Json::parse(line, names)?;
        names.iter().map(|name| json.field(name).map(Cow::Owned)).collect()
    }

    fn column<'a>(&self, line: &'a [u8], column: &str) -> Result<Cow<'a, [u8]>, String> {
        let at = column_number(column).ok_or("columns are numbered from 1")?;
        // Strip the `\r` of a `\r\n` line ending. A carriage return that is part of the data is escaped by
        // `escape`.
        let line = line.trim_suffix(b"\r");
        let mut columns = line.split(|&byte| byte == b'\t');
        let text = columns.nth(at - 1).ok_or_else(|| format!("it has no column {at}"))?;
        if self.escaped {
            unescape(text).map(Cow::Owned).map_err(|error| error.to_string())
        } else {
            Ok(Cow::Borrowed(text))
        }
    }
}

fn column_number(column: &str) -> Option<usize> {
    column.parse().ok().filter(|&number| number > 0)
}

/// Why a row with more than [`COLUMNS_MAX`] columns is rejected. The text follows the row's subject, such as "it".
pub fn too_many_columns() -> String {
    format!("has more than {COLUMNS_MAX} columns, which is the limit")
}

/// Whether a JSON row is an array.
pub fn is_json_array(text: &[u8]) -> bool {
    text.trim_ascii_start().starts_with(b"[")
}

/// Calls `visit` with each field of a JSON object and its name, or with each element of an array. Nothing is kept, so
/// the memory does not depend on the number of fields.
///
/// # Errors
/// The text is neither an object nor an array. `visit` may have been called before that turns out.
pub fn visit_json<'a>(
    text: &'a [u8],
    visit: impl FnMut(Option<&str>, &'a RawValue),
) -> serde_json::Result<()> {
    let mut deserializer = serde_json::Deserializer::from_slice(text);
    match text.trim_ascii_start() {
        [b'[', ..] => deserializer.deserialize_seq(MemberVisitor(visit))?,
        // The parser's own message would quote the whole string.
        [b'"', ..] => return Err(Error::custom("it is a string")),
        _ => deserializer.deserialize_map(MemberVisitor(visit))?,
    }
    deserializer.end()
}

struct MemberVisitor<F>(F);

impl<'a, F: FnMut(Option<&str>, &'a RawValue)> Visitor<'a> for MemberVisitor<F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut fields: A) -> Result<(), A::Error> {
        while let Some((name, value)) = fields.next_entry::<String, _>()? {
            self.0(Some(&name), value);
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut elements: A) -> Result<(), A::Error> {
        while let Some(value) = elements.next_element()? {
            self.0(None, value);
        }
        Ok(())
    }
}

/// The requested fields of a JSON row. Their values are kept as raw text, so that numbers keep their exact digits.
struct Json<'a, 'n> {
    is_array: bool,
    fields: Vec<JsonField<'a, 'n>>,
}

struct JsonField<'a, 'n> {
    name: &'n str,
    /// The name as the number of an array's element.
    number: Option<usize>,
    value: Option<&'a RawValue>,
    /// The value of the field that has the name with the suffix `_hex`.
    hex: Option<&'a RawValue>,
}

impl<'a, 'n> Json<'a, 'n> {
    fn parse(text: &'a [u8], names: impl IntoIterator<Item = &'n String>) -> Result<Self, String> {
        let unseen =
            |name: &'n String| JsonField { name, number: column_number(name), value: None, hex: None };
        let mut fields = Vec::from_iter(names.into_iter().map(unseen));
        let mut count = 0;
        let visited = visit_json(text, |name, value| {
            count += 1;
            for field in &mut fields {
                match name {
                    None if field.number == Some(count) => field.value = Some(value),
                    Some(name) if name == field.name => field.value = Some(value),
                    Some(name) if name.strip_suffix("_hex") == Some(field.name) => field.hex = Some(value),
                    _ => {}
                }
            }
        });
        let is_array = is_json_array(text);
        if let Err(error) = visited {
            let kind = if is_array { "array" } else { "object" };
            return Err(format!("it is not a JSON {kind}: {}", describe_json_error(text, &error)));
        }
        if count > COLUMNS_MAX {
            return Err(format!("it {}", too_many_columns()));
        }
        Ok(Self { is_array, fields })
    }

    /// Returns a requested field by name, or an array element by number. Binary data is read from the field with the
    /// suffix `_hex`.
    fn field(&self, name: &str) -> Result<Vec<u8>, String> {
        let field = self.fields.iter().find(|field| field.name == name).expect("the field was requested");
        if self.is_array {
            let at = field.number.ok_or("it is an array, whose columns are numbered from 1")?;
            let found = field.value.ok_or_else(|| format!("it has no column {at}"))?;
            return text(found)?.ok_or_else(|| format!("its column {at} is null"));
        }
        if let Some(found) = field.value {
            return text(found)?.ok_or_else(|| format!("its field \"{name}\" is null"));
        }
        let hex = field.hex.ok_or_else(|| format!("it has no field \"{name}\""))?;
        let bytes = text(hex)?.and_then(|hex| from_hex(std::str::from_utf8(&hex).ok()?));
        bytes.ok_or_else(|| format!("its field \"{name}_hex\" is not hexadecimal"))
    }
}

/// Describes a JSON syntax error. It quotes the offending text, because the parser's line and column are relative
/// to the row rather than to the file.
fn describe_json_error(text: &[u8], error: &serde_json::Error) -> String {
    const SHOWN_MAX: usize = 20;
    let reason = error.to_string();
    let reason = reason.split(" at line ").next().unwrap_or_default();
    let line = text.split(|&byte| byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    match line.get(error.column().saturating_sub(1)..) {
        Some(rest) if !rest.is_empty() && !error.is_eof() => {
            let rest = &rest[..rest.len().min(4 * SHOWN_MAX)];
            let shown: String = String::from_utf8_lossy(rest).chars().take(SHOWN_MAX).collect();
            format!("{reason} at \"{}\"", escape(shown.as_bytes()))
        }
        _ => reason.into(),
    }
}

/// Returns the contents of a string, the raw JSON of any other value, or `None` for null.
fn text(value: &RawValue) -> Result<Option<Vec<u8>>, String> {
    match value.get() {
        "null" => Ok(None),
        quoted if quoted.starts_with('"') => {
            let text = serde_json::from_str(quoted).map(String::into_bytes);
            text.map(Some).map_err(|error| format!("it is not valid JSON: {error}"))
        }
        other => Ok(Some(other.into())),
    }
}

/// Decodes hexadecimal digits, two per byte.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    pairs.iter().map(|&[high, low]| Some((digit(high)? * 16 + digit(low)?) as u8)).collect()
}

/// Formats a row as a line, including the line ending.
pub fn line(format: Format, key: &[u8], value: &[u8]) -> String {
    match format {
        Format::Tsv => floe_core::key_text::tsv_line(key, value),
        Format::Ndjson => {
            let mut object = serde_json::Map::new();
            for (name, bytes) in [("key", key), ("value", value)] {
                match std::str::from_utf8(bytes) {
                    Ok(text) => object.insert(name.into(), text.into()),
                    Err(_) => object.insert(format!("{name}_hex"), hex(bytes).into()),
                };
            }
            format!("{}\n", Value::Object(object))
        }
    }
}

/// Encodes bytes as hexadecimal digits, two per byte.
pub fn hex(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        // Writing to a `String` cannot fail.
        let _ = write!(out, "{byte:02x}");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape(format: Format, key: &str, value: Option<&str>) -> Shape {
        Shape { format, key: key.into(), value: value.map(Into::into), escaped: true }
    }

    #[test]
    fn arbitrary_bytes_round_trip_through_a_line() {
        let all_bytes: Vec<u8> = (0..=255).chain("é\\x\t\n\"".bytes()).collect();
        for bytes in [b"plain".to_vec(), "ümlaut".into(), all_bytes] {
            for (format, key, value) in [(Format::Tsv, "1", "2"), (Format::Ndjson, "key", "value")] {
                let line = line(format, &bytes, &bytes);
                let (end, body) = line.as_bytes().split_last().expect("it isn't empty");
                assert!(*end == b'\n' && !body.iter().any(|byte| *byte < b' ' && *byte != b'\t'), "{line}");
                let row = shape(format, key, Some(value)).row(body);
                assert_eq!(row, Ok(((&bytes).into(), (&bytes).into())), "{line}");
            }
        }
    }

    #[test]
    fn without_a_value_column_the_whole_line_is_the_value() {
        let row = shape(Format::Tsv, "2", None).row(b"a\tb\tc");
        assert_eq!(row, Ok((b"b".into(), b"a\tb\tc".into())));
        let row = shape(Format::Tsv, "3", None).row(b"a\tb\tc\r");
        assert_eq!(row, Ok((b"c".into(), b"a\tb\tc\r".into())), "a CRLF must not become part of the key");
        let row = shape(Format::Ndjson, "id", None).row(b"{\"id\": 7}");
        assert_eq!(row, Ok((b"7".into(), b"{\"id\": 7}".into())));
    }

    #[test]
    fn json_numbers_and_nested_values_keep_their_exact_text() {
        let line =
            br#"{"id": 10000000000000000000001, "doc": {"b": 12.50, "a": [1e2,  -0]}, "name": "\u00e9"}"#;
        let field = |key, value| shape(Format::Ndjson, key, Some(value)).row(line).expect("it is a row");
        assert_eq!(
            field("id", "doc"),
            (b"10000000000000000000001".into(), br#"{"b": 12.50, "a": [1e2,  -0]}"#.into())
        );
        assert_eq!(field("name", "id").0, "é".as_bytes());
        let row = shape(Format::Ndjson, "2", Some("1")).row(br#" [1.0, "b"]"#);
        assert_eq!(row, Ok((b"b".into(), b"1.0".into())));
    }

    #[test]
    fn invalid_row_gives_an_error_that_names_the_problem() {
        let error = |shape: Shape, line: &[u8]| shape.row(line).expect_err("the row is invalid");
        assert!(error(shape(Format::Tsv, "3", None), b"a\tb").contains("no column 3"));
        assert!(error(shape(Format::Tsv, "1", None), b"a\\q\tb").contains("backslash"));
        assert!(error(shape(Format::Tsv, "1", None), b"a\\x+1\tb").contains("hexadecimal"));
        assert!(error(shape(Format::Ndjson, "id", None), b"{}").contains("no field \"id\""));
        assert!(error(shape(Format::Ndjson, "id", None), b"[").contains("not a JSON array"));
        assert!(error(shape(Format::Ndjson, "id", None), b"7").contains("not a JSON object"));
        let nan = error(shape(Format::Ndjson, "id", None), b"{\"id\": 7,\n\"n\": NaN, \"m\": 1}");
        assert_eq!(nan, "it is not a JSON object: expected value at \"NaN, \"m\": 1}\"");
        assert!(error(shape(Format::Ndjson, "id", None), b"[1]").contains("numbered"));
        assert!(error(shape(Format::Ndjson, "2", None), b"[1]").contains("no column 2"));
        assert!(shape(Format::Tsv, "name", None).check().is_err());
    }
}
