//! The prefix of all keys that this process writes and reads. It is empty unless the cluster is somebody else's.

use bytes::Bytes;
use floe::KeyRange;
use std::borrow::Cow;
use std::sync::OnceLock;

static PREFIX: OnceLock<String> = OnceLock::new();

pub(super) fn set(prefix: String) {
    PREFIX.set(prefix).expect("a run visits one cluster");
}

pub fn get() -> &'static str {
    PREFIX.get().map_or("", String::as_str)
}

/// The key as the cluster has it.
#[inline]
pub fn before(key: &[u8]) -> Cow<'_, [u8]> {
    PREFIX.get().map_or(key.into(), |prefix| [prefix.as_bytes(), key].concat().into())
}

pub fn range() -> KeyRange {
    KeyRange::prefix(Bytes::from_static(get().as_bytes()))
}
