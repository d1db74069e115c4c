//! Checks how many threads and how much disk space an empty embedded engine uses. The test counts the threads of its
//! process, which is why it has its own binary.

#![allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files")]
#![allow(clippy::unwrap_used, reason = "a test that can't continue says where")]

use floe::{Config, Engine};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// The names of this process's threads, excluding the kernel's io_uring workers.
fn threads() -> Vec<String> {
    let all = fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = all.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
    names.filter(|name| !name.starts_with("iou-")).collect()
}

fn bytes_below(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_below(&entry.path())).sum(),
        Err(_) => fs::metadata(path).unwrap().len(),
    }
}

#[test]
fn empty_engine_stays_within_5_threads_and_4_mib_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let own = threads().len();
    for start in 0..6 {
        let engine = Engine::open(Config::embedded(dir.path())).unwrap();
        assert_eq!(engine.client().get_blocking("none").unwrap(), None);
        // Threads that were only needed for startup exit once they are idle.
        let until = Instant::now() + Duration::from_secs(60);
        while threads().len() > own + 5 {
            assert!(Instant::now() < until, "{:?}", threads());
            std::thread::sleep(Duration::from_millis(50));
        }
        engine.shutdown();
        let bytes = bytes_below(dir.path());
        assert!(bytes <= 4 << 20, "{bytes} bytes after start {start}");
    }
}
