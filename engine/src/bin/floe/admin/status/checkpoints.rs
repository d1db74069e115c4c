//! The section of `floe status` about the checkpoints that a node holds for a backup.

use super::uptime;
use crate::output::counted;
use floe::HeldCheckpoints;
use serde_json::{Value, json};

pub fn text(node: u64, HeldCheckpoints { count, unused_for, dropped_in, .. }: HeldCheckpoints) -> String {
    let [unused_for, dropped_in] = [unused_for, dropped_in].map(|duration| uptime(duration.as_secs()));
    let count = counted(count, "checkpoint");
    format!(
        "node {node} holds {count} of an unfinished backup, last used {unused_for} ago; they are removed \
         when that backup ends, or in {dropped_in}\n"
    )
}

pub fn json(held: HeldCheckpoints) -> Value {
    json!({ "count": held.count, "unused_ms": held.unused_for.as_millis() as u64,
        "dropped_in_ms": held.dropped_in.as_millis() as u64 })
}
