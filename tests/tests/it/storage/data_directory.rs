//! A node keeps to the directory that it has opened, and stops if that is gone.

use crate::fixture::{
    GUARD, NamedCounters, drivers, eventually, holds, on_driver, side_by_side, small, temp_dir,
};
use floe::machine::Machines;
use floe::{Config, Engine};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Enough for several WAL segments and flushes.
const ROWS: u8 = 60;

fn open(dir: &Path, driver: &str) -> Engine {
    let config = Config { flush_log_bytes: 256 << 10, ..small(Config::embedded(dir)) };
    Engine::open_tuned(on_driver(config, driver)).unwrap()
}

fn fill(engine: &Engine) {
    for row in 0..ROWS {
        engine.client().put_blocking([row], vec![row; 20_000]).unwrap();
    }
}

fn assert_filled(dir: &Path) {
    let engine = open(dir, "auto");
    for row in 0..ROWS {
        assert_eq!(engine.client().get_blocking([row]).unwrap().unwrap(), vec![row; 20_000]);
    }
}

#[test]
fn directory_can_be_renamed_while_node_runs() {
    side_by_side(drivers(), |driver| {
        let parent = temp_dir();
        let [old, new] = ["old", "new"].map(|name| parent.path().join(name));
        let engine = open(&old, driver);
        fs::rename(&old, &new).unwrap();
        fill(&engine);
        engine.shutdown();
        assert!(!old.exists());
        assert_filled(&new);
    });
}

/// Runs a test of this file in a process of its own, with `dir` as its working directory.
fn run_alone(test: &str, dir: &Path) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("storage::data_directory::{test}"), "--ignored"]);
    let output = command.current_dir(dir).env("FLOE_TEST_ALONE", "1").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}

#[test]
fn relative_data_path_is_unaffected_by_working_directory_change() {
    let dir = temp_dir();
    run_alone("change_the_working_directory", dir.path());
    assert_filled(&dir.path().join("data"));
}

#[test]
#[ignore = "another test runs it in a process of its own"]
fn change_the_working_directory() {
    if std::env::var_os("FLOE_TEST_ALONE").is_some() {
        let engine = open(Path::new("data"), "auto");
        fs::create_dir("elsewhere").unwrap();
        std::env::set_current_dir("elsewhere").unwrap();
        fill(&engine);
    }
}

#[test]
fn dropping_engine_in_forked_child_does_not_affect_parent() {
    run_alone("drop_the_engine_in_a_child", temp_dir().path());
}

#[test]
#[ignore = "another test runs it in a process of its own"]
fn drop_the_engine_in_a_child() {
    if std::env::var_os("FLOE_TEST_ALONE").is_none() {
        return;
    }
    let engine = open(Path::new("data"), "auto");
    let mut status = -1;
    // SAFETY: the child only drops its copy of the engine, and exits without returning.
    unsafe {
        let child = libc::fork();
        if child == 0 {
            libc::alarm(20);
            drop(engine);
            libc::_exit(0);
        }
        libc::waitpid(child, &raw mut status, 0);
    }
    assert_eq!(status, 0);
    assert!(Engine::builder("data").open().unwrap_err().to_string().contains("in use"));
    fill(&engine);
}

#[test]
fn node_stops_acknowledging_writes_when_wal_or_directory_is_removed() {
    let faults: [fn(PathBuf); 3] = [
        |dir| eventually(|| fs::remove_dir_all(&dir)),
        |dir| eventually(|| fs::remove_dir_all(dir.join("wal"))),
        |dir| fs::rename(dir.join("wal"), dir.join("wal.old")).unwrap(),
    ];
    side_by_side(
        drivers().iter().flat_map(|driver| faults.map(|fault| (driver, fault))),
        |(driver, fault)| {
            let parent = temp_dir();
            let dir = parent.path().join("data");
            let engine = open(&dir, driver);
            let client = engine.client().with_timeout(GUARD / 10);
            eventually(|| client.put_blocking("a", "1"));
            fault(dir.clone());
            eventually(|| engine.failure().ok_or("the node has not noticed"));
            assert!(client.put_blocking("a", "2").is_err());
            assert!(engine.health()[0].text.contains("needs a restart"));
        },
    );
}

#[test]
fn node_stops_when_custom_machine_directory_is_moved() {
    let parent = temp_dir();
    let [old, new] = ["old", "new"].map(|name| parent.path().join(name));
    let open = |dir: &Path| {
        let machines = Machines::new(|_| NamedCounters::default()).with_files(dir.join("tally"));
        let builder = Engine::builder(dir).state_machine(machines.build());
        builder.set("flush_log_bytes", "64KiB").open().unwrap()
    };
    let engine = open(&old);
    let client = engine.client();
    let command = format!("a {}", "x".repeat(16 << 10));
    client.execute_blocking("a", &command).unwrap();
    fs::rename(&old, &new).unwrap();
    let acknowledged = 1 + (0..1000).take_while(|_| client.execute_blocking("a", &command).is_ok()).count();
    eventually(|| {
        holds(engine.failure(), |failure| {
            failure.as_ref().is_some_and(|reason| reason.contains("with_files"))
        })
    });
    engine.shutdown();

    assert!(!old.exists());
    let count = open(&new).client().query_blocking("a", "").unwrap();
    assert!(str::from_utf8(&count).unwrap().parse::<usize>().unwrap() >= acknowledged);
}
