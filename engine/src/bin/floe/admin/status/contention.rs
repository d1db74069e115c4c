//! The section of `floe status` about contended keys, for which transactions have to queue.

use floe::ContendedKey;
use floe_core::key_text::escape;
use serde_json::{Value, json};
use std::cmp::Reverse;

const NAMED_MAX: usize = 5;

pub fn text<'a>(keys: impl Iterator<Item = &'a ContendedKey>) -> Option<String> {
    let mut keys = Vec::from_iter(keys);
    keys.sort_by_key(|contended| Reverse(contended.waits));
    let named = Vec::from_iter(
        keys.iter()
            .take(NAMED_MAX)
            .map(|contended| format!("\"{}\" ({})", escape(&contended.key), contended.waits)),
    );
    (!named.is_empty())
        .then(|| format!("most contended keys (waits in the last 5 to 10 s): {}\n", named.join(", ")))
}

pub fn json(keys: &[ContendedKey]) -> Value {
    keys.iter().map(|contended| json!({ "key": escape(&contended.key), "waits": contended.waits })).collect()
}
