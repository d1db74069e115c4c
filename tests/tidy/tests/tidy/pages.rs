//! Checks the documentation: no link is dead, and the manual's summary lists every page.

use super::workspace;
use std::path::{Path, PathBuf};

/// Returns the pages of the manual and the main Markdown files outside it.
pub fn pages() -> Vec<PathBuf> {
    let root = workspace();
    let mut pages: Vec<_> = [
        "README.md",
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "bench/results/README.md",
        "tests/sim/README.md",
    ]
    .map(|page| root.join(page))
    .into();
    pages.extend(pages_below(&root.join("docs/src")));
    assert!(pages.len() > 8, "{pages:?}");
    pages
}

fn pages_below(dir: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pages.extend(pages_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages
}

/// Returns the targets of all `[text](target)` links outside code.
fn links(text: &str) -> Vec<String> {
    let mut links = Vec::new();
    let mut in_code = false;
    for line in text.lines() {
        in_code ^= line.trim_start().starts_with("```");
        if in_code {
            continue;
        }
        // Every second piece between backticks is code.
        for piece in line.split('`').step_by(2) {
            let targets = piece.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
            links.extend(targets.map(|(target, _)| target.to_owned()));
        }
    }
    links
}

/// Returns a heading's anchor, as the usual Markdown renderers generate it.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().chars();
    let kept = kept.filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect()
}

fn is_dead(page: &Path, link: &str) -> bool {
    if link.contains("://") || link.starts_with("mailto:") {
        return false;
    }
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_path_buf() } else { page.parent().unwrap().join(file) };
    if !target.exists() {
        return true;
    }
    !fragment.is_empty() && {
        let text = std::fs::read_to_string(target).unwrap();
        !text.lines().any(|line| line.starts_with('#') && anchor(line) == fragment)
    }
}

#[test]
fn documentation_has_no_dead_links() {
    let mut dead = Vec::new();
    let mut count = 0;
    for page in pages() {
        for link in links(&std::fs::read_to_string(&page).unwrap()) {
            count += 1;
            if is_dead(&page, &link) {
                dead.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(dead.is_empty(), "{dead:#?}");
    assert!(count > 20, "only {count} links were found");
}

/// The built book has only the files below docs/src, so any other relative link would be dead there.
#[test]
fn manual_links_only_to_its_own_files() {
    let manual = workspace().join("docs/src").canonicalize().unwrap();
    for page in pages_below(&manual) {
        for link in links(&std::fs::read_to_string(&page).unwrap()) {
            let file = link.split('#').next().unwrap();
            let target = page.parent().unwrap().join(file).canonicalize();
            assert!(target.is_err() || target.unwrap().starts_with(&manual), "{}: {link}", page.display());
        }
    }
}

#[test]
fn link_checker_detects_dead_links() {
    let page = workspace().join("docs/src/operating.md");
    assert_eq!(links("[a](b.md) `[c](d)` [e](f#g)\n```\n[h](i)\n```\n[j](k)"), ["b.md", "f#g", "k"]);
    for (link, dead) in [
        ("tuning.md", false),
        ("#monitoring", false),
        ("promises.md#what-is-promised", false),
        ("https://example.com/none", false),
        ("nowhere.md", true),
        ("#no-such-heading", true),
        ("tuning.md#no-such-heading", true),
    ] {
        assert_eq!(is_dead(&page, link), dead, "{link}");
    }
}

#[test]
fn summary_lists_every_manual_page() {
    let guide = workspace().join("docs/src");
    let summary = std::fs::read_to_string(guide.join("SUMMARY.md")).unwrap();
    for page in pages_below(&guide) {
        let name = page.strip_prefix(&guide).unwrap().to_str().unwrap();
        assert!(
            name == "SUMMARY.md" || summary.contains(&format!("({name})")),
            "{name} is not in the summary"
        );
    }
}

#[test]
fn every_rust_block_is_a_doc_test() {
    let included = std::fs::read_to_string(workspace().join("tests/src/lib.rs")).unwrap();
    for page in pages() {
        let text = std::fs::read_to_string(&page).unwrap();
        let name = page.strip_prefix(workspace()).unwrap().display();
        for fence in text.lines().filter(|line| line.trim_start().starts_with("```rust")) {
            assert!(!fence.contains("ignore"), "{name} has a block that isn't compiled");
            assert!(included.contains(&format!("../{name}\")")), "tests/src/lib.rs doesn't include {name}");
        }
    }
}
