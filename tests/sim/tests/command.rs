//! Tests of the `sim` command as users and CI jobs run it: the summary, hashes, replay and shrinking.

use std::assert_matches;
use std::process::Command;

/// Runs `sim`, and returns its exit status and standard output.
fn sim(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output().expect("sim runs");
    (output.status.code(), String::from_utf8(output.stdout).expect("UTF-8"))
}

#[test]
fn json_summary_has_counts_times_and_faults() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("summary.json");
    let (status, text) = sim(&["--seeds", "3..5", "--ops", "40", "--json", path.to_str().expect("UTF-8")]);
    assert_eq!(status, Some(0), "{text}");
    let summary = std::fs::read_to_string(&path).expect("it was written");
    let summary: serde_json::Value = serde_json::from_str(&summary).expect("JSON");
    assert_eq!((&summary["seeds"], &summary["passed"]), (&2.into(), &2.into()), "{summary}");
    assert_eq!(summary["failed"], serde_json::json!([]));
    let simulated = summary["simulated_seconds"].as_f64().expect("a number");
    let cpu = summary["cpu_seconds"].as_f64().expect("a number");
    assert!(simulated > 0.1 && cpu > 0.0 && cpu < 100.0, "{summary}");
    let faults = summary["faults"].as_object().expect("by kind");
    let struck: u64 = faults.values().filter_map(serde_json::Value::as_u64).sum();
    assert!(struck >= 40 && faults.keys().all(|kind| !kind.contains('/')), "{faults:?}");
}

#[test]
fn seed_has_the_same_hash_in_every_process() {
    let hashes = || sim(&["--seeds", "7..9", "--ops", "40", "--hashes"]);
    let (status, text) = hashes();
    assert_eq!(status, Some(0), "{text}");
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    assert_matches!(
        lines[..],
        [a, b] if a.starts_with("7 ") && b.starts_with("8 ") && a[2..] != b[2..],
        "{text}"
    );
    let (status, text) = sim(&["--seeds", "7..9", "--ops", "40", "--twice"]);
    assert_eq!(status, Some(0), "{text}");
    assert!(text.contains("2 of 2 seeds had the same hash in two processes"), "{text}");
}

#[test]
fn coverage_check_with_splits_ignores_faults_that_are_never_drawn() {
    let missed = |options: &[&str]| {
        let (_, text) = sim(&[&["--seeds", "1..2", "--ops", "40", "--coverage", "1000"], options].concat());
        let missed = text.split_once("hit fewer than").expect("one seed cannot reach the coverage").1;
        ["(Kill, ", "(BitRot, "].map(|kind| missed.contains(kind))
    };
    assert_eq!((missed(&[]), missed(&["--splits"])), ([true, true], [true, false]));
}

/// The store hashes keys with a seed that differs between processes, which must not change a run.
#[test]
fn the_real_store_has_the_same_hashes_in_every_process() {
    let (status, text) = sim(&["--store", "true", "--seeds", "0..4", "--ops", "400", "--twice"]);
    assert_eq!(status, Some(0), "{text}");
    assert!(text.contains("4 of 4 seeds had the same hash in two processes"), "{text}");
}

#[test]
fn only_the_chosen_faults_strike() {
    let report = |faults: &str| {
        let (status, text) = sim(&["--seed", "11", "--ops", "60", "--only-faults", faults]);
        assert_eq!(status, Some(0), "{text}");
        let json = &text[text.find('{').expect("a report")..=text.rfind('}').expect("its end")];
        let report: serde_json::Value = serde_json::from_str(json).expect("JSON");
        report["faults"]
            .as_object()
            .expect("by kind")
            .values()
            .filter_map(|hits| hits["strikes"].as_u64())
            .sum::<u64>()
    };
    assert_eq!((report("none"), report("0,1")), (0, 2));
}

#[test]
fn minimise_fails_on_a_passing_seed() {
    let (status, text) = sim(&["--minimise", "1", "--ops", "20"]);
    assert_eq!(status, Some(1));
    assert!(text.contains("seed 1 passes"), "{text}");
}

#[test]
fn check_random_gets_every_verdict_right() {
    let (status, text) = sim(&["check-random", "--histories", "10"]);
    assert_eq!(status, Some(0), "{text}");
    assert!(text.contains("judged right: 10, wrong: 0, unknown after 60 s: 0"), "{text}");
}

/// Shrinks the first seed that finds a planted bug. The printed replay command must then violate the same property as
/// the original run.
#[cfg(feature = "planted")]
#[test]
fn a_planted_bug_is_shrunk_and_replayed() {
    let bug = ["--bug", "VoteGivenTwice"];
    let failing = (0..200)
        .map(|seed: u32| seed.to_string())
        .find(|seed| sim(&[&["--seed", seed], &bug[..]].concat()).0 == Some(1));
    let seed = failing.expect("the bug is found");
    let (status, text) = sim(&[&["--minimise", &seed, "--minimise-runs", "100"], &bug[..]].concat());
    assert_eq!(status, Some(0), "{text}");
    let count = |line: &str| line.trim().split(' ').next().and_then(|count| count.parse::<u64>().ok());
    let after = |word: &str| text.lines().skip_while(|line| *line != word).nth(1).and_then(count);
    assert!(after("to").expect("a count") < after("from").expect("a count"), "{text}");
    let replay = text.lines().find_map(|line| line.strip_prefix("replay: ")).expect("how to replay");
    let flags: Vec<&str> =
        replay.split(" -- ").nth(1).expect("flags").split(' ').filter(|flag| *flag != "--trace").collect();
    let (status, again) = sim(&flags);
    assert_eq!(status, Some(1), "{again}");
    let property = text.lines().last().and_then(|line| line.split(':').next()).expect("what fails");
    assert!(again.contains(&format!("FAILED: {property}:")), "{property}: {again}");
}

#[test]
fn the_explorer_has_the_same_hashes_in_every_process() {
    let (status, text) = sim(&["--explore", "--seeds", "0..20", "--twice"]);
    assert_eq!(status, Some(0), "{text}");
    assert!(text.contains("20 of 20 seeds had the same hash in two processes"), "{text}");
    assert_eq!(sim(&["--explore", "--merges"]).0, Some(2), "a cluster's options do not apply");
}

#[cfg(feature = "planted")]
#[test]
fn a_scenario_is_shrunk_and_replayed() {
    let bug = ["--explore", "--bug", "AbortAfterDoubt"];
    let (_, text) = sim(&[&["--seeds", "0..2000", "--jobs", "1"], &bug[..]].concat());
    let seed =
        text.lines().find_map(|line| line.strip_prefix("seed ")?.split(' ').next()).expect("it is found");
    let (status, text) = sim(&[&["--minimise", seed], &bug[..]].concat());
    assert_eq!(status, Some(0), "{text}");
    let numbered = |text: &str| text.lines().filter(|line| line.contains(" ms  #")).count();
    let (_, whole) = sim(&[&["--seed", seed, "--trace"], &bug[..]].concat());
    assert!((1..numbered(&whole)).contains(&numbered(&text)) && text.contains(" gets Commit "), "{text}");

    let replay = text.lines().find_map(|line| line.strip_prefix("replay: ")).expect("how to replay");
    let (status, again) = sim(&Vec::from_iter(replay.split(" -- ").nth(1).expect("flags").split(' ')));
    assert_eq!(status, Some(1), "{again}");
    let steps =
        |text: &str| Vec::from_iter(text.lines().filter(|line| line.contains(" ms  ")).map(String::from));
    assert_eq!(steps(&text), steps(&again));
}
