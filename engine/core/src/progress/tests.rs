use super::*;
use crate::boot_record::tests::record;
use floe_shard::NodeId;
use floe_wal::disk::DiskCall;

const IDENTITY: FileIdentity = FileIdentity { inode: 5, born_at_ns: Some(77) };

/// A running node, and the contents of its file.
struct Node {
    record: BootRecord,
    progress: NodeProgress,
    slots: SlotPair,
    bytes: Vec<u8>,
}

impl Node {
    fn boot(mut record: BootRecord, previous: &[u8], found: FileIdentity) -> Self {
        let mut file = ProgressFile::load(&record, previous);
        if record.has_progress {
            file.check_identity(found);
        }
        record.boot_epoch += 1;
        record.has_progress = true;
        let file = file.into_next(&record);
        let mut bytes = file.encode_header(IDENTITY).to_vec();
        bytes.resize(file.file_bytes() as usize, 0);
        let progress = NodeProgress::default();
        progress.open(file);
        Self { record, slots: progress.node_slots(), progress, bytes }
    }

    fn new() -> Self {
        Self::boot(BootRecord { has_progress: false, ..record() }, &[], IDENTITY)
    }

    fn restart(&self) -> Self {
        Self::boot(self.record.clone(), &self.bytes, IDENTITY)
    }

    fn write(&mut self, call: DiskCall) -> usize {
        let DiskCall::Write { offset, data, .. } = call else { panic!("{call:?}") };
        data.encode_into(&mut self.bytes[offset as usize..][..data.len()]);
        offset as usize
    }

    /// Advances the tick. Returns it, and the offset of its slot.
    fn tick(&mut self) -> (Tick, usize) {
        self.progress.record_advance();
        let (value, tick) = self.progress.take_changes().expect("a WAL has advanced");
        let call = self.slots.write(&value);
        (tick, self.write(call))
    }
}

#[test]
fn only_a_directory_that_missed_a_tick_is_behind_it() {
    let mut node = Node::new();
    node.tick();
    let older = node.restart().restart();
    let (last, slot) = node.tick();
    assert!(older.progress.is_behind(last));
    assert!(!node.progress.is_behind(last) && !node.restart().restart().progress.is_behind(last));
    node.bytes[slot + 30] ^= 1;
    assert!(!node.restart().progress.is_behind(last), "damage to the newer slot is no rollback");
}

#[test]
fn idle_node_has_nothing_to_write() {
    let mut node = Node::new();
    let (tick, _) = node.tick();
    assert_eq!(node.progress.take_changes(), None);
    for is_new in [true, false] {
        node.progress.hear(NodeId(2), 20, tick);
        assert_eq!(node.progress.take_changes().map(|(_, own)| own), is_new.then_some(tick));
    }
}

#[test]
fn ticks_of_the_most_recent_peers_survive_restarts() {
    let mut node = Node::new();
    let tick = Tick { boot_epoch: 3, count: 9 };
    for peer in 0..1000 {
        node.progress.hear(NodeId(peer), 20, tick);
    }
    node.tick();
    let progress = node.restart().restart().progress;
    assert_eq!(progress.heard(NodeId(1000 - PEERS_MAX as u64), 20), tick);
    assert_eq!(progress.heard(NodeId(999), 21), Tick::default(), "that is another directory");
}

#[test]
fn directory_is_a_copy_if_its_file_is_another_one_or_is_lost() {
    let node = Node::new();
    let is_copy = |bytes, found| Node::boot(node.record.clone(), bytes, found).restart().progress.is_copy();
    assert!(!is_copy(&node.bytes, IDENTITY));
    assert!(!is_copy(&node.bytes, FileIdentity { born_at_ns: None, ..IDENTITY }));
    assert!(is_copy(&node.bytes, FileIdentity { born_at_ns: Some(78), ..IDENTITY }));
    assert!(is_copy(&node.bytes, FileIdentity { inode: 6, ..IDENTITY }));
    assert!(is_copy(&[], IDENTITY));
    let next = node.restart();
    assert!(!is_copy(&next.bytes, IDENTITY), "a boot may end before it has saved its record");
}

#[test]
fn file_is_ignored_after_the_previous_release_has_run() {
    let mut node = Node::new();
    let reached = StreamProgress { named: 9, durable: 70, durable_in: 8 };
    let call = node.progress.stream_slots(1).write(&reached.encode());
    node.write(call);
    assert_eq!(node.restart().restart().progress.stream(4), reached);

    node.record.has_progress = false;
    let progress = node.restart().progress;
    assert_eq!((progress.stream(4), progress.is_copy()), (StreamProgress::default(), false));
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "older.progress.is_behind(last)")]
fn planted_disregard_of_a_later_tick_is_found() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::LaterTickIgnored));
    only_a_directory_that_missed_a_tick_is_behind_it();
}
