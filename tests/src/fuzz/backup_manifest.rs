//! Fuzzes the manifest of a complete or unfinished backup, without its checksum line.

use floe::backup::Manifest;
use std::path::Path;

fn parse(bytes: &[u8]) -> Option<Manifest> {
    Manifest::parse(Path::new("monday"), bytes)
}

/// Checks that a manifest round-trips, because a resumed backup rewrites the manifest that it has read. One of format 1
/// is only ever read.
pub fn run(bytes: &[u8]) {
    let Some(manifest) = parse(bytes).filter(|_| !bytes.starts_with(b"floe backup 1")) else { return };
    assert_eq!(parse(manifest.text().as_bytes()), Some(manifest), "a manifest changed when it was written");
}

pub(super) fn examples() -> Vec<Vec<u8>> {
    let shards =
        "pin\ta\tg\\xff\tfalse\t5\tdisk=ssd\nshard\t1\ta\tg\\xff\t7\t1\t20\nshard\t4\tg\\xff\t\t9\t2\t21\n";
    let news = "moment\t1800000000\nsplitting\t536870912\t0\t3600\nautomatic\tg\\xff\n";
    let all = [
        "floe backup 1\nbackup\tc0ffee\t\t\n".into(),
        format!("floe backup 1\nbackup\tc0ffee\ta\t\n{shards}file\t2\t30\t00000000000000ab\n"),
        format!("floe backup 2\nbackup\tc0ffee\ta\t\n{news}{shards}file\t2\t30\tab\t7\nfile\t0\t9\tcd\t0\n"),
    ];
    for text in all.iter() {
        assert!(parse(text.as_bytes()).is_some(), "{text}");
    }
    all.map(String::into_bytes).into()
}
