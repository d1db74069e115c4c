//! Packages the crates as they would be published, and builds an application that uses nothing else from this
//! workspace.

use crate::fixture::temp_dir;
use std::fs;
use std::path::Path;
use std::process::Command;

const CRATES: [&str; 3] = ["floe-raft", "floe-shard", "floe"];
const INNER: [&str; 5] = ["floe-os", "floe-wal", "floe-store", "floe-core", "floe-directory"];
const BENCHMARK: &str = "floe-bench";
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Runs a command that must succeed, and returns its standard output.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn pack_into(dir: &Path) {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["package", "--no-verify", "--offline", "--allow-dirty", "--target-dir"]).arg(dir);
    let all = || CRATES.into_iter().chain(INNER).chain([BENCHMARK]);
    run(cargo.current_dir(workspace()).args(all().flat_map(|name| ["--package", name])));
    for name in all() {
        let file = dir.join(format!("package/{name}-{VERSION}.crate"));
        // All packaged files have the same modification time. Without `--touch`, Cargo would reuse the build of an
        // earlier run.
        run(Command::new("tar").arg("--touch").arg("-xzf").arg(file).arg("-C").arg(dir));
    }
}

/// Writes the manifest of an application that consists of a packaged example. It reuses the dependencies that the
/// workspace's tests have built, provided that the lock file, the features and the profile are the same.
fn write_program(dir: &Path) {
    let manifest = fs::read_to_string(workspace().join("Cargo.toml")).unwrap();
    let profiles = &manifest[manifest.find("[profile.").unwrap()..];
    let mut text = format!(
        "[package]\nname = \"packed-embed\"\nedition = \"2024\"\n\
         [[bin]]\nname = \"packed-embed\"\npath = \"floe-{VERSION}/examples/embed.rs\"\n\
         [dependencies]\nfloe = \"{VERSION}\"\n{profiles}"
    );
    for name in CRATES.into_iter().chain(INNER) {
        // These crates are compiled on every run of this test but hardly executed, so do not optimize them.
        text += &format!("[profile.dev.package.{name}]\nopt-level = 0\n");
        text += &format!("[patch.crates-io.{name}]\npath = \"{name}-{VERSION}\"\n");
    }
    fs::write(dir.join("Cargo.toml"), text).unwrap();
    fs::copy(workspace().join("Cargo.lock"), dir.join("Cargo.lock")).unwrap();
}

#[test]
#[ignore = "builds the crates once more: cargo test --workspace packages -- --ignored"]
fn application_builds_from_packaged_crates_alone() {
    let dir = tempfile::tempdir().unwrap();
    let data = temp_dir();
    pack_into(dir.path());
    let packed = |name: &str, file: &str| {
        let path = dir.path().join(format!("{name}-{VERSION}")).join(file);
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    for name in CRATES {
        assert!(packed(name, "LICENSE").contains("Apache License"));
        assert!(packed(name, "README.md").starts_with(&format!("# {name}\n")));
    }
    assert!(packed(BENCHMARK, "src/components/raft/trio.rs").contains("struct Trio"));
    let example = packed("floe", "examples/embed.rs");
    let (_, code) = example.split_once("\n\n").unwrap();
    assert!(packed("floe", "README.md").contains(code), "engine/README.md shows another example");

    write_program(dir.path());
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["run", "--quiet", "--offline", "--manifest-path"]).arg(dir.path().join("Cargo.toml"));
    cargo.arg("--target-dir").arg(Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap());
    assert_eq!(run(cargo.current_dir(data.path())), "ice/berg towers\nice/floe drifts\n");
}
