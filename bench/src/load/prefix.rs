//! The prefix of all keys that this process reads and writes. It is empty unless the benchmark runs against an
//! existing cluster (`--endpoints`), where it keeps the benchmark's rows apart from the application's.

use bytes::Bytes;
use floe::KeyRange;
use std::borrow::Cow;
use std::sync::OnceLock;

static PREFIX: OnceLock<String> = OnceLock::new();

pub(super) fn set(prefix: String) {
    PREFIX.set(prefix).expect("the prefix is set only once per run");
}

pub fn get() -> &'static str {
    PREFIX.get().map_or("", String::as_str)
}

/// Prepends the prefix to a key.
#[inline]
pub fn before(key: &[u8]) -> Cow<'_, [u8]> {
    PREFIX.get().map_or(key.into(), |prefix| [prefix.as_bytes(), key].concat().into())
}

pub fn range() -> KeyRange {
    KeyRange::prefix(Bytes::from_static(get().as_bytes()))
}
