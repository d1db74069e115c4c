//! A node that fails to open leaves no core running, so the application can safely try again.
//!
//! The test uses up the file descriptors of its process, which is why it has a binary of its own.

#![allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files")]
#![allow(clippy::unwrap_used, reason = "a test that can't continue says where")]

use floe::{Engine, OpenError};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::{self, File};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// The threads of this process that run a core. Their names look like `floe-n1-c0`.
fn running_cores() -> Vec<String> {
    let threads = fs::read_dir("/proc/self/task").unwrap();
    // A thread may exit while the directory is being read.
    let names = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with("floe-n1-c")).collect()
}

/// Opens files until only `spare` descriptors are left.
fn use_up_descriptors(spare: usize) -> Vec<File> {
    let mut files = Vec::from_iter(std::iter::from_fn(|| File::open("/dev/null").ok()));
    files.truncate(files.len() - spare);
    files
}

/// Opens a node with more and more spare descriptors, so that the open fails at each of its steps in turn.
#[test]
fn running_out_of_descriptors_at_any_step_leaves_no_core_running() {
    setrlimit(Resource::Nofile, Rlimit { current: Some(512), ..getrlimit(Resource::Nofile) }).unwrap();
    let dir = tempfile::tempdir().unwrap();
    // Which step fails depends on timing, because a core's first steps need a descriptor only briefly. But each core
    // keeps at least one, so with many cores, several attempts must fail between the first core and the last.
    let open = || Engine::builder(dir.path()).set("cores", 10).open();
    open().unwrap().shutdown();

    let mut failed_spawns = 0;
    for spare in 0.. {
        let files = use_up_descriptors(spare);
        let (finish, finished) = mpsc::channel::<()>();
        // Once all cores run, they wait for descriptors instead of failing, so the shortage has to end at some point.
        let shortage = thread::spawn(move || {
            _ = finished.recv_timeout(Duration::from_secs(5));
            drop(files);
        });
        let opened = open();
        drop(finish);
        shortage.join().unwrap();
        let Err(error) = opened else { break };
        failed_spawns += usize::from(matches!(error, OpenError::Spawn(_)));
        // The kernel may still list a thread for a moment after it has been joined.
        let deadline = Instant::now() + Duration::from_secs(60);
        while !running_cores().is_empty() {
            assert!(Instant::now() < deadline, "{:?} still run after: {error}", running_cores());
            thread::sleep(Duration::from_millis(10));
        }
    }
    assert!(failed_spawns >= 2, "no attempt failed after the first core had started");
}
