//! Textual checks of the source code: the lengths of functions and files, where glommio and `unsafe` may be used, and
//! which constructs are forbidden.

#![allow(clippy::unwrap_used, reason = "a panic shows where the test failed")]

mod modules;
mod pages;

use std::fs;
use std::path::{Path, PathBuf};

// These limits count only lines of code, so that comments and blank lines never have to make room.
const FUNCTION_LINES_MAX: usize = 80;
const FILE_LINES_MAX: usize = 600;
const PROSE_CHARS_MAX: usize = 120;

/// One source file. Its path is relative to the workspace.
struct Source {
    path: String,
    text: String,
    /// The lines before the file's unit tests, with their one-based numbers.
    lines: Vec<(usize, String)>,
    is_test: bool,
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this crate is a member of a workspace")
        .to_path_buf()
}

fn sources() -> Vec<Source> {
    let root = workspace();
    let mut sources = Vec::new();
    for member in ["raft", "shard", "engine", "bench", "tests"] {
        collect(&root, &root.join(member), &mut sources);
    }
    assert!(sources.len() > 30, "only {} files found below {}", sources.len(), root.display());
    sources
}

fn collect(root: &Path, dir: &Path, into: &mut Vec<Source>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("readable").path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() && !path.ends_with("target") {
            collect(root, &path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).expect("source code is UTF-8");
            let path = path.strip_prefix(root).expect("found below it").to_string_lossy().into_owned();
            let in_test_dir =
                path.split('/').any(|part| part == "tests.rs" || part == "tests" || part == "benches");
            let is_test = in_test_dir
                && !path.starts_with("tests/src/")
                && !path.starts_with("tests/checker/src/")
                && !path.starts_with("tests/sim/src/");
            let all = text.lines().map(str::to_owned).enumerate().map(|(at, line)| (at + 1, line));
            // Unit tests are the last item of a file.
            let lines = all
                .take_while(|(_, line)| is_test || line != "#[cfg(test)]" || has_external_test_module(&text))
                .collect();
            into.push(Source { path, text, lines, is_test });
        }
    }
}

/// Whether `#[cfg(test)]` marks a module in another file, so that production code may follow it.
fn has_external_test_module(text: &str) -> bool {
    text.contains("#[cfg(test)]\nmod tests;")
}

/// Whether a line is neither blank nor a comment.
fn is_code(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with("//")
}

#[test]
fn files_are_short() {
    let long = |source: &Source| {
        let count = source.text.lines().filter(|line| is_code(line)).count();
        (count > FILE_LINES_MAX).then(|| format!("{}: {count} lines", source.path))
    };
    let long: Vec<String> = sources().iter().filter_map(long).collect();
    assert!(long.is_empty(), "at most {FILE_LINES_MAX} lines: {long:#?}");
}

/// Limits the width of comments, and of the documentation's lines outside tables and code blocks.
#[test]
fn comment_and_documentation_lines_fit_width_limit() {
    let mut wide = Vec::new();
    let mut check_width = |path: &str, at: usize, line: &str| {
        if line.chars().count() > PROSE_CHARS_MAX {
            wide.push(format!("{path}:{}", at + 1));
        }
    };
    for source in sources() {
        let is_prose = |line: &str| {
            let comment =
                line.trim_start().strip_prefix("//").map(|rest| rest.trim_start_matches(['/', '!', ' ']));
            comment.is_some_and(|text| !text.starts_with('|'))
        };
        let comments = source.text.lines().enumerate().filter(|(_, line)| is_prose(line));
        for (at, line) in comments {
            check_width(&source.path, at, line);
        }
    }
    for page in pages::pages() {
        let text = fs::read_to_string(&page).expect("a page is text");
        let mut in_code = false;
        for (at, line) in text.lines().enumerate() {
            in_code ^= line.trim_start().starts_with("```");
            if !in_code && !line.starts_with('|') {
                check_width(&page.to_string_lossy(), at, line);
            }
        }
    }
    assert!(wide.is_empty(), "at most {PROSE_CHARS_MAX} characters in a line: {wide:#?}");
}

#[test]
fn functions_are_short() {
    let mut long = Vec::new();
    for source in sources() {
        // rustfmt closes a function with a brace at the column of its `fn`.
        let mut open: Option<(usize, String, usize)> = None;
        for (number, line) in &source.lines {
            let trimmed = line.trim_start();
            let indent = line.len() - trimmed.len();
            let begins = [
                "fn ",
                "pub fn ",
                "pub(crate) fn ",
                "pub(super) fn ",
                "const fn ",
                "pub const fn ",
                "async fn ",
                "pub async fn ",
                "unsafe fn ",
            ];
            match &open {
                Some((at, name, column)) if indent == *column && trimmed.starts_with('}') => {
                    let body = &source.lines[at - 1..*number];
                    let lines = body.iter().filter(|(_, line)| is_code(line)).count();
                    if lines > FUNCTION_LINES_MAX {
                        long.push(format!("{}:{at}: {name} has {lines} lines", source.path));
                    }
                    open = None;
                }
                None if begins.iter().any(|begin| trimmed.starts_with(begin))
                    && !line.ends_with('}')
                    && !line.ends_with(';') =>
                {
                    open = Some((*number, trimmed.split('(').next().unwrap_or(trimmed).to_owned(), indent));
                }
                _ => {}
            }
        }
    }
    assert!(long.is_empty(), "at most {FUNCTION_LINES_MAX} lines: {long:#?}");
}

/// Returns the lines for which `is_bad` is true. Comments and unit tests are not checked.
fn offenders(is_bad: impl Fn(&Source, &str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources() {
        for (number, line) in &source.lines {
            let code = line.split("//").next().unwrap_or(line);
            if is_bad(&source, code) {
                found.push(format!("{}:{number}: {}", source.path, line.trim()));
            }
        }
    }
    found
}

#[test]
fn glommio_is_used_only_in_its_driver() {
    let found = offenders(|source, code| {
        let uses_glommio = code.contains("glommio::") || code.contains("use glommio");
        uses_glommio
            && !source.path.starts_with("engine/src/driver")
            && !source.path.starts_with("tests/tidy")
    });
    assert!(found.is_empty(), "glommio is imported outside of engine/src/driver: {found:#?}");
}

#[test]
fn unsafe_code_has_safety_comment() {
    let mut found = Vec::new();
    for source in sources().iter().filter(|source| !source.path.starts_with("tests/tidy")) {
        for (at, (number, line)) in source.lines.iter().enumerate() {
            let code = line.split("//").next().unwrap_or(line);
            if !code.contains("unsafe {") && !code.contains("unsafe impl") {
                continue;
            }
            // The comment may be of any length, but at most six lines of code may separate it from the block.
            let mut code_lines = 0;
            let mut before = source.lines[..at].iter().rev().take_while(|(_, line)| {
                code_lines += usize::from(is_code(line));
                code_lines <= 6
            });
            if !before.any(|(_, line)| line.contains("SAFETY:")) {
                found.push(format!("{}:{number}: {}", source.path, line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "a SAFETY: comment is missing: {found:#?}");
}

#[test]
fn todo_comments_name_an_issue() {
    let mut found = Vec::new();
    for source in sources().iter().filter(|source| !source.path.starts_with("tests/tidy")) {
        for (number, line) in &source.lines {
            let marks = ["TODO", "FIXME", "XXX"].iter().find_map(|mark| line.split_once(mark));
            // "TODO(#12): why" names an issue.
            if marks.is_some_and(|(_, rest)| !rest.starts_with("(#")) {
                found.push(format!("{}:{number}: {}", source.path, line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "no TODO without an issue: {found:#?}");
}

#[test]
fn raft_and_shard_are_deterministic() {
    let words = ["HashMap", "HashSet", "Instant", "SystemTime", "thread::spawn", "rand::"];
    let found = offenders(|source, code| {
        let is_pure = source.path.starts_with("raft/src/") || source.path.starts_with("shard/src/");
        is_pure && words.iter().any(|word| code.contains(word))
    });
    assert!(found.is_empty(), "raft and shard know no clock, thread or unordered map: {found:#?}");
}

/// Leases rely on `CLOCK_MONOTONIC_RAW`, because time services slew all other clocks.
#[test]
fn nodes_use_only_the_raw_monotonic_clock() {
    // This code uses clocks only for its own waits and measurements, and never passes the time to a core.
    let others = [
        "src/bin/",
        "src/client/remote/link.rs",
        "src/transport",
        "store/",
        "os/src/environment.rs",
        "examples/",
    ];
    let found = offenders(|source, code| {
        if source.is_test {
            return false;
        }
        let Some(path) = source.path.strip_prefix("engine/") else { return false };
        let is_exempt = others.iter().any(|other| path.starts_with(other));
        let uses_other_clock = code.contains("CLOCK_") && !code.contains("CLOCK_MONOTONIC_RAW");
        uses_other_clock || !is_exempt && ["Instant", "SystemTime"].iter().any(|clock| code.contains(clock))
    });
    assert!(found.is_empty(), "only `clock::now` tells a core the time: {found:#?}");
}

/// Otherwise a seed that runs the store would not replay exactly.
#[test]
fn store_gets_time_and_threads_from_environment() {
    let found = offenders(|source, code| {
        let calls = ["Instant::now", ".elapsed()", "UNIX_EPOCH", "thread::sleep", "thread::spawn"];
        let is_simulated =
            ["engine/store/", "engine/directory/"].iter().any(|dir| source.path.starts_with(dir));
        is_simulated && !source.is_test && calls.iter().any(|call| code.contains(call))
    });
    assert!(found.is_empty(), "use `floe_os::environment`: {found:#?}");
}

#[test]
fn planted_feature_is_never_enabled_by_default() {
    for member in [
        "raft",
        "shard",
        "engine",
        "engine/core",
        "engine/directory",
        "engine/store",
        "engine/wal",
        "tests/sim",
    ] {
        let manifest =
            fs::read_to_string(workspace().join(member).join("Cargo.toml")).expect("a member has a manifest");
        let defaults = manifest.lines().find(|line| line.trim_start().starts_with("default"));
        assert!(defaults.is_none_or(|line| !line.contains("planted")), "{member}: {defaults:?}");
    }
}
