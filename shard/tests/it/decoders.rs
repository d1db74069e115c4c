//! Fuzzes the decoders of data from disks and peers, using corrupted bytes with valid checksums. No decoder may panic,
//! or allocate more memory than the size of its input justifies.

use crate::allocator::LARGEST;
use crate::{S1, fill, small_logs};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use floe_shard::*;
use std::cell::Cell;

/// splitmix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        ((z ^ (z >> 27)) % n as u64) as usize
    }

    /// Corrupts a few bytes, often with boundary values, or truncates the input.
    fn corrupt(&mut self, intact: &[u8]) -> Vec<u8> {
        let mut bytes = intact.to_vec();
        for _ in 0..=self.below(3) {
            let at = self.below(bytes.len());
            match self.below(4) {
                0 => bytes[at] ^= 1 << self.below(8),
                1 => bytes[at] = self.below(256) as u8,
                2 if at + 4 <= bytes.len() => {
                    let edge = [0, 1, 8, 9, u32::MAX, u32::MAX - 7, 1 << 31][self.below(7)];
                    bytes[at..at + 4].copy_from_slice(&edge.to_le_bytes());
                }
                _ if self.below(20) == 0 => bytes.truncate(at.max(1)),
                _ => {}
            }
        }
        bytes
    }
}

/// Runs a decoder on 100,000 corrupted inputs, and returns how many it accepted.
fn fuzz(intact: &[u8], reseal: impl Fn(&mut Vec<u8>), accepts: impl Fn(Bytes) -> bool) -> usize {
    let mut random = Random(intact.len() as u64);
    let mut accepted = 0;
    for _ in 0..100_000 {
        let mut bytes = random.corrupt(intact);
        reseal(&mut bytes);
        let len = bytes.len();
        let input = Bytes::from(bytes);
        LARGEST.set(0);
        accepted += usize::from(accepts(input));
        let largest = LARGEST.get();
        assert!(largest <= 16 * len + 4096, "{largest} bytes were allocated to decode {len}");
    }
    accepted
}

fn descriptor() -> Descriptor {
    pre_split(&[NodeId(1), NodeId(2), NodeId(3)], 4, 3).remove(1)
}

#[test]
fn corrupt_descriptors_decode_without_panic_or_large_allocation() {
    let accepted = fuzz(&descriptor().encode(), |_| {}, |bytes| Descriptor::decode(&bytes).is_ok());
    assert!((10_000..90_000).contains(&accepted), "{accepted} inputs were accepted");
}

#[test]
fn corrupt_commands_decode_without_panic_or_large_allocation() {
    let mut batch = WriteBatch::new();
    batch.if_absent("lock").put("lock", "me").delete("queue/7").put("a", vec![7; 100]);
    let command = encode(&batch, 1).unwrap();
    let store = MemoryStore::new();
    let range = KeyRange { start: Bytes::new(), end: Bytes::new() };
    let accepts = |bytes: Bytes| match split_head(&bytes) {
        Some((_, payload)) => store.check(payload, &range).is_ok(),
        None => false,
    };
    let accepted = fuzz(&command, |_| {}, accepts);
    assert!((1_000..90_000).contains(&accepted), "{accepted} inputs were accepted");
}

/// Returns the latest snapshot of a shard that has a few rows.
fn snapshot() -> Bytes {
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 80);
    cluster.run_until("a snapshot", |cluster| !cluster.nodes[leader].snapshots.is_empty());
    cluster.nodes[leader].snapshots.last_key_value().expect("a snapshot was saved").1.clone()
}

#[test]
fn corrupt_snapshots_restore_without_panic_or_large_allocation() {
    let intact = snapshot();
    // Corrupt only the beginning, which has the lengths and the first rows. The rest consists mostly of values.
    let front = intact.slice(..intact.len().min(1500));
    let with_rest = |bytes: &[u8]| {
        let mut whole = bytes.to_vec();
        whole.extend_from_slice(intact.get(bytes.len()..).unwrap_or_default());
        whole
    };
    let reseal = |bytes: &mut Vec<u8>| {
        *bytes = with_rest(bytes);
        let footer = bytes.len() - 8;
        let crc = checksum(CrcAlgorithm::Crc64Nvme, &bytes[..footer]);
        bytes[footer..].copy_from_slice(&crc.to_le_bytes());
    };
    let opened = Cell::new(0);
    let restored = Cell::new(0);
    let accepts = |bytes: Bytes| {
        let Ok((_, body)) = open_snapshot(&bytes) else { return false };
        opened.set(opened.get() + 1);
        let is_restored = MemoryStore::new().restore(&body).is_ok();
        restored.set(restored.get() + u32::from(is_restored));
        true
    };
    fuzz(&front, reseal, accepts);
    assert!(opened.get() > 10_000 && restored.get() > 1_000, "{opened:?} opened, {restored:?} restored");
}
