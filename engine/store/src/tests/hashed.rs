//! Compares the durable store with the memory store, under a workload that keeps its memtable hash-indexed for long
//! periods.

use super::*;

/// A store and its model, with the views that were taken of both.
struct StoreAndModel {
    store: LsmStore,
    model: MemoryStore,
    views: Vec<(Arc<dyn View>, Arc<dyn View>)>,
    random: Random,
    /// The number of distinct keys. `lengths` is the exclusive upper bound on the length of most values.
    keys: u64,
    lengths: u64,
    seed: u64,
}

/// Returns keys of many different lengths, some of which differ only in their trailing zeros.
fn key(number: u64) -> Vec<u8> {
    let mut key = format!("{:03}", number / 2).into_bytes();
    key.resize(3 + (number / 2 % 23 + number % 2) as usize, 0);
    key
}

impl StoreAndModel {
    fn key(&mut self) -> Vec<u8> {
        key(self.random.below(self.keys))
    }

    fn batch(&mut self, index: u64) -> WriteBatch {
        let mut batch = WriteBatch::new();
        match self.random.below(20) {
            0 => batch.if_absent(self.key()),
            1 => batch.if_version(self.key(), index.saturating_sub(self.random.below(self.keys))),
            _ => &mut batch,
        };
        for _ in 0..if self.random.below(8) == 0 { 1 + self.random.below(9) } else { 1 } {
            let key = self.key();
            let other = self.key();
            let value = |len: u64| Vec::from_iter((index..index + len).map(|byte| byte as u8));
            match self.random.below(1500) {
                0 if key != other => batch.delete_range(key.clone().min(other.clone()), key.max(other)),
                1 => batch.put(key, value(300)),
                2..150 => batch.delete(key),
                _ => batch.put(key, value(self.random.below(self.lengths))),
            };
        }
        batch
    }

    fn write(&mut self, index: u64) {
        let command = payload(&self.batch(index));
        let expected = self.model.apply(Mark::new(1, index), &command, &KeyRange::all());
        assert_eq!(apply(&mut self.store, index, &command).0, expected, "seed {}, {index}", self.seed);
    }

    fn take_views(&mut self) {
        self.views.push((self.store.view().unwrap(), self.model.view().unwrap()));
    }

    /// Compares a random held view with the model's, using gets and optionally a scan, and then drops it.
    fn check_a_view(&mut self, scans: bool) {
        let at = self.random.index(self.views.len());
        let (view, model) = self.views.swap_remove(at);
        for key in (0..self.keys).map(key) {
            assert_eq!(view.get(&key), model.get(&key), "seed {}: {key:?}", self.seed);
        }
        if scans {
            let start = self.key().into();
            let end = if self.random.below(2) == 0 { self.key() } else { Vec::new() };
            let reverse = self.random.below(2) == 0;
            let query =
                Query::Scan { start, end: end.into(), limit: 0, bytes_max: 1 << 20, reverse, view: None };
            let all = KeyRange::all();
            assert_eq!(view.read(&query, &all), model.read(&query, &all), "seed {}: {query:?}", self.seed);
        }
    }

    /// Splits off a child that covers all keys, and holds a view of it.
    fn split(&mut self, index: u64) {
        let mut child = self.store.split(ShardId(2), &KeyRange::all()).unwrap();
        if self.random.below(2) == 0 {
            saved(child.flush(&head(index)).unwrap());
            child.flush_ended();
        }
        self.views.push((child.view().unwrap(), self.model.view().unwrap()));
    }

    /// Restarts the store from a checkpoint, if it can take one.
    fn restart(&mut self, index: u64, stores: &Arc<Stores>) {
        if let Some(snapshot) = self.store.checkpoint(&head(index)).map(saved) {
            self.store = LsmStore::new(shard(), stores);
            self.store.restore(&snapshot).unwrap();
        }
    }
}

/// Runs one seed, and samples the memtable now and then. Returns the number of samples in which all its rows were
/// hash-indexed, and the number in which only some were.
fn run(seed: u64) -> (u64, u64) {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = stores(dir.path());
    // Stop background compaction, so that a tree can be reopened.
    drop(background);
    let store = LsmStore::new(shard(), &stores);
    let model = MemoryStore::new();
    let random = Random::new(seed);
    let keys = [20, 50, 90, 130][seed as usize % 4];
    let lengths = [1, 9, 150][seed as usize % 3];
    let mut pair = StoreAndModel { store, model, views: Vec::new(), random, keys, lengths, seed };
    let mut all_hashed = 0;
    let mut some_hashed = 0;
    for index in 1..3_000 {
        pair.write(index);
        match pair.random.below(1000) {
            0..25 if pair.views.len() < 3 => pair.take_views(),
            25..70 if !pair.views.is_empty() => pair.check_a_view(false),
            70..73 if !pair.views.is_empty() => pair.check_a_view(true),
            73..76 => {
                pair.store.flush(&head(index)).map(saved);
                pair.store.flush_ended();
            }
            76 => drop(pair.store.flush(&head(index))),
            77 => pair.split(index),
            78..80 => pair.restart(index, &stores),
            80..100 => {
                let active = pair.store.current_view().active;
                all_hashed += u64::from(active.hashed().is_some() && active.rows().is_empty());
                some_hashed += u64::from(active.hashed().is_some() && !active.rows().is_empty());
            }
            _ => {}
        }
    }
    pair.take_views();
    while !pair.views.is_empty() {
        pair.check_a_view(true);
    }
    (all_hashed, some_hashed)
}

#[test]
fn hashed_memtable_and_its_views_match_memory_store() {
    let mut all_hashed = 0;
    let mut some_hashed = 0;
    for seed in 0..12 {
        let (all, some) = run(seed);
        all_hashed += all;
        some_hashed += some;
    }
    assert!(
        all_hashed > 100 && some_hashed > 100,
        "{all_hashed} samples were fully hashed, {some_hashed} partly"
    );
}
