//! Tests of `ModelStore`, the simulator's model of the durable store: its files outlive the process, and unreferenced
//! trees are removed.

use super::files::MachineFiles;
use super::model_store::ModelStore;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_raft::Mark;
use floe_shard::{
    COMMAND_HEAD_BYTES, CommandResult, Descriptor, Dump, DumpHead, JobDone, KeyRange, NodeId, StateMachine,
    WriteBatch, encode, pre_split,
};

fn head(index: u64) -> DumpHead {
    let descriptor: Descriptor = pre_split(&[NodeId(1)], 1, 1).remove(0);
    let membership = descriptor.membership();
    DumpHead { shard: descriptor.shard, mark: Mark::new(1, index), descriptor, membership }
}

fn start(files: &MachineFiles) -> ModelStore {
    ModelStore::new(head(0).shard, &files.open(1 << 20))
}

fn put(store: &mut ModelStore, index: u64) {
    let command = encode(WriteBatch::new().put("key", index.to_string()), 1)
        .expect("the command is within the size limits");
    let result = store.apply(Mark::new(1, index), &command[COMMAND_HEAD_BYTES..], &KeyRange::all());
    assert_eq!(result, CommandResult::Written);
}

fn written(snapshot: Box<dyn Dump>) -> Bytes {
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).expect("writing to memory cannot fail");
    bytes.into()
}

fn flushed(store: &mut ModelStore, index: u64) -> Bytes {
    written(store.flush(&head(index)).expect("the first flushes are not declined"))
}

#[test]
fn restart_finds_a_flush_newer_than_its_snapshot() {
    let files = MachineFiles::default();
    let mut store = start(&files);
    put(&mut store, 1);
    let named = flushed(&mut store, 1);
    put(&mut store, 2);
    flushed(&mut store, 2);
    let hash = store.state_hash();
    put(&mut store, 3);
    files.end(&mut Random::new(1));
    // A process that has ended can no longer change the files.
    flushed(&mut store, 3);
    let mut store = start(&files);
    store.restore(&named).expect("the tree is there");
    assert_eq!(store.newer().map(|head| head.mark.index), Some(2));
    assert_eq!(store.state_hash(), hash);
}

#[test]
fn staged_snapshot_is_removed_if_abandoned_and_replaces_the_state_if_installed() {
    let files = MachineFiles::default();
    let mut leader = start(&MachineFiles::default());
    put(&mut leader, 9);
    let whole = written(leader.dump());
    let mut store = start(&files);
    put(&mut store, 1);
    let named = flushed(&mut store, 1);
    let before = files.trees();
    let stage = |store: &mut ModelStore| {
        let mut stage = store.stage();
        let one = whole.slice(..9);
        let other = whole.slice(9..);
        for job in [stage.take(one), stage.take(other)] {
            assert_eq!(job(), Ok(JobDone::Done));
        }
        let Ok(JobDone::Staged(name)) = stage.finish(&head(9))() else {
            panic!("the snapshot is incomplete")
        };
        name
    };
    stage(&mut store);
    assert_eq!(files.trees().len(), 2);
    store.unstage();
    assert_eq!(files.trees(), before);

    let name = stage(&mut store);
    store.restore(&name).expect("it was staged");
    assert_eq!((store.state_hash(), store.newer()), (leader.state_hash(), None));
    assert_eq!(files.trees().len(), 2, "the WAL may still refer to the former tree");
    store.installed();
    assert_eq!(files.trees().len(), 1);
    assert!(store.restore(&named).is_err(), "the former tree was removed");
}
