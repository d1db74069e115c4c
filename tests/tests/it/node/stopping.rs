//! Processes end when they are told to, whatever they are waiting for.

use crate::cli::cluster_commands::node;
use crate::fixture::{Process, eventually, floe, holds, side_by_side, temp_dir};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

#[test]
fn node_with_hung_file_call_exits_on_second_signal_or_stop_timeout() {
    side_by_side([1, 2], |signals| {
        // Reading a FIFO hangs like a disk, for as long as its writer stays silent.
        let dir = temp_dir();
        let file = dir.path().join("node.toml");
        mkfifoat(CWD, &file, Mode::RWXU).unwrap();
        let process = Process::start(floe().arg("node").arg("--config").arg(&file).stderr(Stdio::null()));
        let _writer =
            eventually(|| open(&file, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()));

        let begun = Instant::now();
        process.signal("TERM");
        if signals == 2 {
            std::thread::sleep(Duration::from_secs(3));
            process.signal("TERM");
        }
        assert_eq!(process.wait_with_output().1.code(), Some(2));
        assert_eq!(begun.elapsed() < Duration::from_secs(25), signals == 2);
    });
}

#[test]
fn watch_command_exits_when_its_output_is_closed() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let mut watch = floe().args(["watch", "--endpoints", &address]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("caught_up")));
    // Let the command print all that it has to say.
    std::thread::sleep(Duration::from_secs(1));
    drop(lines);
    eventually(|| holds(watch.try_wait().unwrap(), Option::is_some));
    assert!(watch.wait().unwrap().success());
}
