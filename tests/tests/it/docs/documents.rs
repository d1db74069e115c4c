//! Checks that the settings named in the manual exist, and that the examples run and match their listings.

use crate::fixture::{artifact, floe, temp_dir};
use std::path::{Path, PathBuf};
use std::process::Command;

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
}

/// Returns the names in backticks from the first column of each table on a page of the manual.
pub fn named_in_table(page: &str) -> impl Iterator<Item = String> {
    let text = std::fs::read_to_string(workspace().join("docs/src").join(page)).unwrap();
    let cells = text.lines().filter_map(|line| Some(line.strip_prefix("| ")?.split_once(" |")?.0.to_owned()));
    let names: Vec<_> = cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>())
        .collect();
    assert!(names.len() > 4, "{page}: {names:?}");
    names.into_iter()
}

#[test]
fn settings_named_in_tuning_guide_exist() {
    let printed = floe().arg("config").output().unwrap();
    let printed = String::from_utf8(printed.stdout).unwrap();
    for name in named_in_table("tuning.md") {
        let (section, key) = name.split_once('.').unwrap_or(("", &name));
        let section_start =
            if section.is_empty() { 0 } else { printed.find(&format!("\n[{section}]")).unwrap() };
        assert!(printed[section_start..].contains(&format!("\n{key} = ")), "{name}: {printed}");
    }
}

/// Runs an example in a temporary directory, and returns its standard output.
fn run(example: &str) -> String {
    let built = artifact(&format!("examples/{example}"));
    let dir = temp_dir();
    let output = Command::new(built).current_dir(dir.path()).output().unwrap();
    assert!(output.status.success(), "{example}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn examples_print_expected_output_and_match_the_manual() {
    assert_eq!(run("embed"), "ice/berg towers\nice/floe drifts\n");
    assert_eq!(run("cluster"), "read on node 3: Some(\"world\")\n");
    assert_eq!(run("cache"), "{b\"prices/cod\": b\"7\"}\n{b\"prices/krill\": b\"2\"}\n");
    assert_eq!(run("custom"), "visits: 3\nweight: 60\n");
    let code = std::fs::read_to_string(workspace().join("engine/examples/embed.rs")).unwrap();
    let shown = std::fs::read_to_string(workspace().join("docs/src/embedding.md")).unwrap();
    assert!(shown.contains(&code), "docs/src/embedding.md shows another engine/examples/embed.rs");
}
