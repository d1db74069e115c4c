//! A model test with rows of all shapes: values from 0 bytes to several MB, long keys, and keys that are prefixes of
//! each other. The table format and the prefix setting change while it runs, and every flush and compaction crashes at
//! each of its file calls.

use super::*;

/// Returns a key that consists of a row's name and a version of up to three bytes.
fn key(random: &mut Random) -> Vec<u8> {
    let mut key = name(random);
    key.extend((0..random.below(4)).map(|_| [0, b'1', b'7', 0xFF][random.index(4)]));
    key
}

/// Some names are prefixes of others, and some differ only after thousands of bytes.
fn name(random: &mut Random) -> Vec<u8> {
    let number = random.below(40);
    let padding = [0, 0, 1, 70, 300, 5000][number as usize % 6];
    [&b"r"[..], &vec![b'-'; padding], number.to_string().as_bytes()].concat()
}

fn batch(random: &mut Random, index: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    let noise = Vec::from_iter((0..4099).map(|_| random.below(256) as u8));
    let value = |len: usize| Vec::from_iter(noise.iter().copied().cycle().take(len));
    for _ in 0..40 {
        let len_max = [1, 10, 200, 200, 3000, 40_000][random.index(6)];
        match random.below(40) {
            0 => batch.delete_range(name(random), "r9"),
            1..8 => batch.delete(key(random)),
            _ => batch.put(key(random), value(random.index(len_max))),
        };
    }
    if index.is_multiple_of(5) {
        batch.put(key(random), value(random.index(3 << 20)));
    }
    batch
}

fn compare_reads(store: &LsmStore, model: &MemoryStore, random: &mut Random, when: &str) {
    for _ in 0..100 {
        let get = Query::Get { key: key(random).into() };
        assert!(read(store, &get) == model.read(&get, &KeyRange::all()), "{when}: {get:?}");

        let mut prefix = key(random);
        prefix.truncate(prefix.len() - random.index(2));
        let KeyRange { start, end } = KeyRange::prefix(prefix.into());
        let reverse = random.percent(50);
        let mut scan = Query::Scan { start, end, limit: 0, bytes_max: 1 << 30, reverse, view: None };
        let mut expected = rows(model.read(&scan, &KeyRange::all()));
        assert!(rows(read(store, &scan)) == expected, "{when}: {scan:?}");

        scan.set_keys_only();
        for row in &mut expected {
            row.value.value.clear();
        }
        assert!(rows(read(store, &scan)) == expected, "{when}: {scan:?}");
    }
}

fn run(seed: u64) {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let node = dir.path().join("node");
    let mut flushed = FlushedStore::new(&node, |_| ());
    let mut model = MemoryStore::new();
    let mut random = Random::new(seed);
    // The model lacks the rows that the store starts with.
    let mut next = WriteBatch::new();
    next.delete_range("k", "l");

    for index in FLUSHES + 1..FLUSHES + 13 {
        let when = format!("seed {seed}, command {index}");
        let table_bytes = [16 << 10, 100 << 10, 64 << 20][random.index(3)];
        let settings =
            Compaction { key_version_bytes: random.index(4), table_bytes, ..Compaction::default() };
        flushed.stores.tune(&LsmSettings { cache_bytes: 1, ..LsmSettings::default() }, settings);

        let command = payload(&std::mem::replace(&mut next, batch(&mut random, index)));
        model.apply(Mark::new(1, index), &command, &KeyRange::all());
        assert_eq!(apply(&mut flushed.store, index, &command).0, CommandResult::Written);
        flushed.rows.insert(index, all_rows(&*model.view().unwrap()));

        let flush: Operation =
            |flushed| flushed.flush(*flushed.rows.keys().last().unwrap()).map_err(|error| error.to_string());
        flushed.survive_crashes(&node, synced(&node), flush, &when);
        flushed.store.flush_ended();
        compare_reads(&flushed.store, &model, &mut random, &when);
        flushed.survive_crashes(&node, synced(&node), |flushed| flushed.store.try_compact().map(drop), &when);
        compare_reads(&flushed.store, &model, &mut random, &when);
    }
}

#[test]
fn rows_of_any_shape_survive_a_crash_at_every_step_under_any_prefix_setting() {
    for seed in 0..std::env::var("TREE_SEEDS").map_or(3, |seeds| seeds.parse().unwrap()) {
        run(seed);
    }
}
