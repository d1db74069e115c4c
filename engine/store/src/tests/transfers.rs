//! Snapshot transfers in which the leader's SSTables are copied to the follower unchanged.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::SystemTime;

use floe_shard::{Compacting, Export, FilePosition};
use tempfile::TempDir;

use super::file_calls::{Call, watch};
use super::*;
use crate::transfer::manifest::{Content, Manifest};
use crate::tree::CompactionStep;

const CHUNK: u64 = 4096;

struct Node {
    store: LsmStore,
    background: Option<BackgroundGuard>,
    dir: TempDir,
}

struct Offer {
    head: DumpHead,
    manifest: Bytes,
    export: Arc<dyn Export>,
}

impl Node {
    fn open(dir: TempDir) -> Self {
        let (stores, background) = stores(dir.path());
        Self { store: LsmStore::new(shard(), &stores), background: Some(background), dir }
    }

    fn empty() -> Self {
        Self::open(tempfile::tempdir().unwrap())
    }

    /// Returns a node with 100 rows in an SSTable, and 100 more in its memtable.
    fn leader() -> Self {
        let mut leader = Self::empty();
        let mut random = Random::new(1);
        for index in 1..=200 {
            put(
                &mut leader.store,
                index,
                &format!("k{index:03}"),
                &format!("{:?}", [0; 16].map(|_| random.below(u64::MAX))).repeat(3),
            );
            if index == 100 {
                saved(leader.store.flush(&head(index)).unwrap());
            }
        }
        leader
    }

    fn restart(self) -> Self {
        let Self { store, background, dir } = self;
        drop((store, background));
        Self::open(dir)
    }

    fn folder(&self) -> PathBuf {
        self.dir.path().join("store/in1")
    }

    fn offer(&mut self, head: DumpHead) -> Offer {
        let export = self.store.export().unwrap();
        let mut manifest = Vec::new();
        export.write_manifest(&mut manifest).unwrap();
        Offer { head, manifest: manifest.into(), export }
    }

    /// Pulls up to `budget` bytes, and subtracts them from it. If that completes the transfer, returns the snapshot
    /// body that refers to the new tree.
    fn pull(&mut self, offer: &Offer, budget: &mut u64) -> Result<Option<Bytes>, String> {
        let mut stage = self.store.stage();
        offer
            .manifest
            .chunks(5)
            .try_for_each(|part| stage.take(offer.manifest.slice_ref(part))().map(drop))?;
        loop {
            if let JobDone::Staged(body) = stage.finish(&offer.head)()? {
                return Ok(Some(body));
            }
            for (mut place, end) in stage.take_missing() {
                while place.offset < end {
                    let len @ 1.. = CHUNK.min(end - place.offset).min(*budget) else { return Ok(None) };
                    stage.take_file_chunks(vec![(place, offer.export.read(place, len as u32)?)])()?;
                    place.offset += len;
                    *budget -= len;
                }
            }
        }
    }

    fn install(&mut self, offer: &Offer) -> Result<Bytes, String> {
        let body = self.pull(offer, &mut (1 << 30))?.unwrap();
        self.store.restore(&body).unwrap();
        self.store.installed();
        Ok(body)
    }
}

impl Offer {
    fn decoded(&self) -> Manifest {
        Manifest::decode(&self.manifest).unwrap()
    }
}

fn flip_a_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    bytes[500] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The transfer is interrupted four times by a restart of the follower, and the leader then offers a newer manifest.
/// The bytes that were not yet transferred must be enough to complete it.
#[test]
fn resumed_transfer_resends_no_bytes_after_restarts_or_newer_manifest() {
    let mut leader = Node::leader();
    let mut follower = Node::empty();
    saved(leader.store.flush(&head(200)).unwrap());
    let first = leader.offer(head(200));
    let cuts = [1, 20_001, 30_000, 7];
    for mut budget in cuts {
        assert_eq!(follower.pull(&first, &mut budget), Ok(None));
        follower.store.unstage();
        follower = follower.restart();
        follower.background.as_ref().unwrap().keep_staged(|_| true);
    }
    put(&mut leader.store, 201, "k001", "newer");
    let second = leader.offer(head(201));
    let mut rest = second.decoded().files().map(|file| file.len).sum::<u64>() - cuts.iter().sum::<u64>();
    assert!(follower.pull(&second, &mut rest).unwrap().is_some());
    let body = follower.install(&second).unwrap();

    let mut follower = follower.restart();
    assert!(!follower.folder().exists());
    follower.store.restore(&body).unwrap();
    assert_eq!(follower.store.newer(), Some(head(201)));
    assert_eq!(saved(follower.store.dump()), saved(leader.store.dump()));
}

#[test]
fn export_writes_no_table_and_sends_state_as_of_its_offer() {
    let mut leader = Node::leader();
    let mut follower = Node::empty();
    let tables = leader.store.table_numbers();
    let offered = saved(leader.store.dump());
    let offer = leader.offer(head(200));
    assert_eq!(leader.store.table_numbers(), tables);
    put(&mut leader.store, 201, "k150", "later");
    saved(leader.store.flush(&head(201)).unwrap());
    leader.store.flush_ended();

    let mut all = offer.decoded().files().map(|file| file.len).sum::<u64>() - 5000;
    assert_eq!(follower.pull(&offer, &mut all), Ok(None));
    let mut follower = follower.restart();
    assert!(
        follower.pull(&offer, &mut 5000).unwrap().is_some(),
        "the transfer resumes within the unflushed rows"
    );
    follower.install(&offer).unwrap();
    assert!(saved(follower.store.dump()) == offered);
}

/// Applies random commands and flushes, some of which fail, and repeatedly transfers the shard to a new node. Each copy
/// must equal its source.
#[test]
fn transferred_shard_equals_source_for_random_memtable_contents() {
    let mut node = Node::leader();
    // No range delete reaches this row, so enough of the SSTable stays in use for the tree to be sent as files. The
    // value is random, because the share that is in use is estimated from compressed sizes.
    let mut noise = Random::new(2);
    let value = String::from_iter((0..200_000).map(|_| char::from(b' ' + noise.below(95) as u8)));
    put(&mut node.store, 201, "a", &value);
    saved(node.store.flush(&head(201)).unwrap());
    while node.store.compact(201) != Compacting::Done {
        node.store.compact_now();
    }

    let mut random = RandomWorkload(Random::new(1));
    for index in 202..3000 {
        apply(&mut node.store, index, &payload(&random.batch(index)));
        match random.below(300) {
            0 => _ = node.store.flush(&head(index)).map(saved),
            // A flush fails, and leaves its memtable sealed.
            1..4 => _ = node.store.flush(&head(index)),
            4 => {
                _ = apply(&mut node.store, index, &payload(WriteBatch::new().delete_range(random.key(), "")))
            }
            5..9 => {
                let offer = node.offer(head(index));
                let mut next = Node::empty();
                let Manifest { tree, unflushed } = offer.decoded();
                let read = |offset, len| {
                    offer.export.read(FilePosition { file: tree.tables.len(), offset }, len).unwrap()
                };
                let bytewise = Bytes::from_iter((0..unflushed.len.min(3000)).flat_map(|at| read(at, 1)));
                assert!(bytewise == read(0, bytewise.len() as u32), "at {index}");
                next.install(&offer).unwrap();
                assert!(saved(next.store.dump()) == saved(node.store.dump()), "at {index}");
                node = next;
            }
            _ => {}
        }
    }
}

#[test]
fn transfer_of_unflushed_shard_merge_resurrects_no_row() {
    let mut leader = Node::leader();
    let mut right = Node::empty();
    let mut follower = Node::empty();
    let mut head = head(200);
    head.descriptor.range.end = "k090".into();
    head.descriptor.epoch.range = 2;
    leader.store.shrink(&head.descriptor.range);
    saved(leader.store.flush(&head).unwrap());
    put(&mut right.store, 300, "k095", "right");
    head.mark.index = 301;
    head.descriptor.range.end = "".into();
    head.descriptor.epoch.range = 3;
    let range = KeyRange { start: "k090".into(), end: "".into() };
    leader.store.merge(head.mark, &range, &saved(right.store.dump())).unwrap();

    follower.install(&leader.offer(head)).unwrap();
    let versions =
        Vec::from_iter(all_rows(&*follower.store.view().unwrap()).iter().map(|row| row.value.version));
    assert_eq!(versions, Vec::from_iter((1..90).chain([300])));
}

#[test]
fn mismatched_manifest_and_out_of_bounds_pull_are_rejected() {
    let mut leader = Node::leader();
    let offer = Offer { head: head(99), ..leader.offer(head(200)) };
    assert!(Node::empty().install(&offer).unwrap_err().contains("has offered"));
    for (file, offset) in [(2, 0), (1, 1 << 30), (0, 1 << 30), (0, u64::MAX)] {
        assert!(
            offer
                .export
                .read(FilePosition { file, offset }, 1)
                .unwrap_err()
                .contains("outside the offered files")
        );
    }
}

#[test]
fn export_defers_compaction_until_debt_is_urgent() {
    let mut leader = Node::leader();
    let offer = leader.offer(head(200));
    let tree_handle = leader.store.current_view().tree_handle.upgrade().unwrap();
    // This thread is the only one that compacts.
    drop(leader.background);
    let flushes = (201..300).position(|index| {
        put(&mut leader.store, index, "k001", "newer");
        saved(leader.store.flush(&head(index)).unwrap());
        tree_handle.compact().unwrap() != CompactionStep::Blocked
    });
    assert!((6..10).contains(&flushes.unwrap()));
    assert_eq!(tree_handle.compact(), Ok(CompactionStep::Blocked));
    Node::empty().install(&offer).unwrap();
    drop(offer);
    assert_ne!(tree_handle.compact(), Ok(CompactionStep::Blocked));
}

#[test]
fn truncated_or_corrupt_manifest_causes_no_panic() {
    let intact = Node::leader().offer(head(200)).manifest;
    for at in 0..intact.len() {
        let mut corrupted = intact.to_vec();
        corrupted[at] ^= 0xFF;
        for manifest in [&corrupted, &intact[..at]].into_iter().filter_map(Manifest::decode) {
            assert!(manifest.files().all(|file| file.len > 0 && file.len < 1 << 40), "byte {at}");
        }
    }
}

#[test]
fn leader_does_not_send_corrupt_table() {
    let mut leader = Node::leader();
    let offer = leader.offer(head(200));
    flip_a_bit(&leader.dir.path().join(format!("store/t1/tables/{}", offer.decoded().tree.tables[0].number)));
    assert!(Node::empty().install(&offer).unwrap_err().contains("is not sent"));
    assert!(leader.store.export().is_none());
}

#[test]
fn corrupt_downloaded_table_is_pulled_again() {
    let mut leader = Node::leader();
    let mut follower = Node::empty();
    let offer = leader.offer(head(200));
    assert_eq!(follower.pull(&offer, &mut 1000), Ok(None));
    flip_a_bit(&fs::read_dir(follower.folder()).unwrap().next().unwrap().unwrap().path());
    assert!(follower.install(&offer).unwrap_err().contains("pulled again"));
    follower.install(&offer).unwrap();
    assert_eq!(saved(follower.store.dump()), saved(leader.store.dump()));
}

#[test]
fn transfer_resumes_after_any_io_error_and_discards_file_whose_sync_failed() {
    let mut leader = Node::leader();
    for fails_at in 1.. {
        let offer = leader.offer(head(200));
        let mut follower = Node::empty();
        let mut was_sync = None;
        // Stop the background threads, so that no other thread makes file calls.
        follower.background = None;
        let fail = |call: &Call| {
            (call.number == fails_at).then(|| {
                was_sync = Some(call.is_sync);
                libc::EIO
            })
        };
        let Some(pulled) = watch(|| follower.pull(&offer, &mut (1 << 30)), fail) else { return };
        let Some(was_sync) = was_sync else { return assert!(pulled.is_ok() && fails_at > 100) };
        if was_sync {
            let mut staged = fs::read_dir(follower.folder()).unwrap().flatten();
            assert!(
                pulled.is_err() && staged.all(|entry| entry.path().extension().is_none()),
                "call {fails_at}"
            );
        }
        follower.install(&offer).unwrap();
        assert!(saved(follower.store.dump()) == saved(leader.store.dump()), "call {fails_at}");
    }
}

/// A power failure can undo the rename of a complete file, although the installed tree already has a link to it.
#[test]
fn transfer_does_not_write_to_partial_file_that_is_an_installed_table() {
    let mut leader = Node::leader();
    let mut follower = Node::empty();
    let offer = leader.offer(head(200));
    let Content { len, checksum } = offer.decoded().tree.tables[0].content;
    let installed = follower.dir.path().join("installed");
    fs::write(&installed, offer.export.read(FilePosition { file: 0, offset: 0 }, len as u32).unwrap())
        .unwrap();
    File::open(&installed).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    fs::create_dir(follower.folder()).unwrap();
    fs::hard_link(&installed, follower.folder().join(format!("{checksum:032x}.part"))).unwrap();

    follower.install(&offer).unwrap();
    assert_eq!(fs::metadata(&installed).unwrap().modified().unwrap(), SystemTime::UNIX_EPOCH);
    assert_eq!(saved(follower.store.dump()), saved(leader.store.dump()));
}

#[test]
fn download_does_not_start_without_space_for_all_files() {
    let mut offer = Node::leader().offer(head(200));
    let mut huge = offer.decoded();
    huge.tree.tables[0].content.len = 1 << 39;
    huge.tree.tables = huge.tree.tables.repeat(4096);
    offer.manifest = huge.encode().into();
    assert!(Node::empty().pull(&offer, &mut 0).unwrap_err().contains("no room"));
}

#[test]
fn received_tree_is_trimmed_to_shard_range() {
    let mut leader = Node::leader();
    let mut follower = Node::empty();
    let mut head = head(200);
    head.descriptor.range.end = "k080".into();
    head.descriptor.epoch.range = 2;
    leader.store.shrink(&head.descriptor.range);
    follower.install(&leader.offer(head)).unwrap();
    assert_eq!(saved(follower.store.dump()).len(), saved(leader.store.dump()).len());
}

#[test]
fn startup_removes_staged_tables_of_destroyed_replica() {
    let mut leader = Node::leader();
    let mut follower = Node::empty();
    assert_eq!(follower.pull(&leader.offer(head(200)), &mut 1000), Ok(None));
    let follower = follower.restart();
    assert!(follower.folder().exists());
    follower.background.as_ref().unwrap().keep_staged(|_| false);
    assert!(!follower.restart().folder().exists());
}

#[test]
#[cfg(feature = "planted")]
fn transfer_tests_detect_planted_bugs() {
    use floe_raft::Bug;
    let hunts: [(Bug, fn()); 5] = [
        (Bug::RotSent, leader_does_not_send_corrupt_table),
        (Bug::TableNotChecked, corrupt_downloaded_table_is_pulled_again),
        (Bug::RoomNotChecked, download_does_not_start_without_space_for_all_files),
        (Bug::ForeignRowsReceived, received_tree_is_trimmed_to_shard_range),
        (Bug::StagedTablesKept, startup_removes_staged_tables_of_destroyed_replica),
    ];
    for (bug, test) in hunts {
        Bug::plant(Some(bug));
        assert!(std::panic::catch_unwind(test).is_err(), "{bug:?} was not detected");
    }
}
