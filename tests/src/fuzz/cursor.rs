//! Fuzzes the text form of a watch cursor.

use floe::watch::Cursor;

fn with_checksum(body: &str) -> String {
    format!("{body}.{:016x}", floe_os::sys::crc64(body.as_bytes()))
}

/// Parses the input twice: once with its checksum fixed up, and once unchanged.
pub fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes).into_owned();
    for text in [with_checksum(text.rsplit_once('.').map_or(&text, |parts| parts.0)), text] {
        if let Ok(cursor) = text.parse::<Cursor>() {
            assert_eq!(cursor.to_string().parse(), Ok(cursor), "the value does not round-trip");
        }
    }
}

pub(super) fn examples() -> Vec<Vec<u8>> {
    let texts = ["floe1.0..-", "floe1.f10e.7a.61-7.6200ff-.63-e8d4a51000"].map(with_checksum);
    assert!(texts.iter().all(|text| text.parse::<Cursor>().is_ok()));
    texts.map(String::into_bytes).into()
}
