//! Tests that a panic on a core ends the process. The test reruns itself as a child process to observe that.

use super::*;

/// A script that panics on the first request.
struct Panicking;

impl Script for Panicking {
    fn step(&mut self, _now: Nanos, inputs: &mut Vec<Input>, _effects: &mut Effects) {
        for input in inputs.drain(..) {
            assert!(!matches!(input, Input::Request { .. }), "an invariant is broken");
        }
    }
}

const CHILD: &str = "FLOE_TEST_PANICKING_CHILD";

pub fn core_panic_aborts_the_process_with_a_report(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if std::env::var_os(CHILD).is_some() {
        let node = start(dir.path(), Options::of(driver), Panicking);
        node.post(write_request(b"x")).wait(Nanos::MAX);
        std::thread::sleep(HANG_TIMEOUT);
        return;
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let name = format!("{driver:?}::core_panic_aborts_the_process_with_a_report").to_lowercase();
    child.args(["--exact", &name, "--nocapture"]);
    let output = child.env(CHILD, "1").output().unwrap();
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(report.contains("an invariant is broken") && report.contains("core n1/c0 panicked"), "{report}");
}
