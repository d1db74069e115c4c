//! Fuzzes the parser of CSV and of the other record formats that `floe import` accepts.

use floe::cli::records::{Layout, Records, is_spaced, stray_quote};
use std::io::{BufRead, BufReader};

/// Parses the input in each layout. Lines and JSON values must parse the same with any buffer size, and CSV rows
/// must round-trip.
pub fn run(bytes: &[u8]) {
    for layout in [Layout::Lines, Layout::Values] {
        assert_eq!(read(bytes, layout), read(BufReader::with_capacity(3, bytes), layout), "buffers matter");
    }
    for separator in *b",\t" {
        let layout = Layout::Csv { separator, is_spaced: is_spaced(bytes, separator) };
        let Some((rows, len)) = read(bytes, layout) else { continue };
        assert_eq!(len, bytes.len() as u64, "a part of the text wasn't read");
        let quoted =
            rows.iter().map(|row| Vec::from_iter(row.iter().map(|cell| quote(cell))).join(&separator));
        let text = Vec::from_iter(quoted).join(&b"\r\n"[..]);
        assert_eq!(read(&text[..], layout), Some((rows, text.len() as u64)), "a row does not round-trip");
    }
}

type Row = Vec<Vec<u8>>;

/// Returns the non-blank rows and the number of bytes consumed. In layouts other than CSV, each row has one column.
fn read(text: impl BufRead, layout: Layout) -> Option<(Vec<Row>, u64)> {
    let mut records = Records::new(text, layout);
    let mut rows = Vec::new();
    while let Some(record) = records.next().ok()? {
        let mut row = vec![record.text.to_vec()];
        if let Layout::Csv { separator, is_spaced } = layout {
            assert!(stray_quote(record.text, separator, is_spaced).is_none_or(|at| at < record.text.len()));
            row = (0..record.width())
                .map(|at| record.cell(at).expect("it counts this column").into())
                .collect();
        }
        rows.extend((!record.is_blank()).then_some(row));
    }
    Some((rows, records.position().offset))
}

fn quote(cell: &[u8]) -> Vec<u8> {
    [b"\"", &Vec::from_iter(cell.split(|byte| *byte == b'"')).join(&b"\"\""[..])[..], b"\""].concat()
}

pub(super) fn examples() -> Vec<Vec<u8>> {
    [
        "id,name\r\n1,\"a,\r\n\"\"b\"\"\"\r\n\r\n2,\r\n",
        "id, name, n\n1, \"a\", 7\n2, , ",
        "\u{feff}a\t\"b\tc\"\n\t\n",
        "\u{feff}",
        "[{\"a\": \"]\\\"\"},\n[1, 2], 3]",
    ]
    .map(Vec::from)
    .into()
}
