//! Checks that a core's event loop keeps running while the file system's journal waits for a stalled disk.

use crate::faults::loop_disk::{LoopDisk, with_mounts};
use crate::fixture::{GUARD, retry_until};
use floe::{Config, Engine};
use std::process::Command;
use std::time::Duration;

fn await_that(what: &str, mut condition: impl FnMut() -> bool) {
    retry_until(GUARD, Duration::from_millis(5), || condition().ok_or(what));
}

#[test]
fn core_keeps_running_while_file_system_journal_is_stalled() {
    with_mounts(|dir| {
        let disk = LoopDisk::create(&dir.join("disk"), 256).unwrap();
        let engine = Engine::open(Config::embedded(disk.path().join("node"))).unwrap();
        let client = engine.client().with_timeout(GUARD);
        for _ in 0..200 {
            client.put("a", "1").wait().unwrap();
        }
        // The journal's open transaction contains both the segment's new modification time and this file. Syncing the
        // file commits both.
        let marker = disk.path().join("marker");
        std::fs::write(&marker, "").unwrap();
        let stall = disk.stall();
        // The journal may have committed before the stall, so update the file's modification time before syncing it.
        let mut sync =
            Command::new("sh").args(["-c", r#": > "$0"; exec sync "$0""#]).arg(&marker).spawn().unwrap();
        let stat = format!("/proc/{}/stat", sync.id());
        await_that("the sync waits", || std::fs::read_to_string(&stat).unwrap().contains(") D "));
        let mut puts = Vec::new();
        let before = engine.metrics().turns;
        await_that("the core turns", || {
            puts.push(client.put("a", "3"));
            engine.metrics().turns > before + 100
        });
        drop(stall);
        assert!(sync.wait().unwrap().success());
        await_that("writes resume", || client.put("a", "4").wait().is_ok());
    });
}
