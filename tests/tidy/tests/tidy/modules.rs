//! Checks that the top-level modules of the larger crates have no dependency cycles. A module consists of a folder and
//! the file of the same name next to it.

use super::{Source, offenders, sources};
use std::collections::{BTreeMap, BTreeSet};

const CORE: &str = "engine/core/src/";
const SHARD: &str = "shard/src/";

/// Returns the top-level module below `root` to which a file of production code belongs.
fn module<'a>(root: &str, source: &'a Source) -> Option<&'a str> {
    if source.is_test {
        return None;
    }
    let path = source.path.strip_prefix(root)?;
    let module = path.split('/').next()?.trim_end_matches(".rs");
    (!["lib", "bin"].contains(&module)).then_some(module)
}

/// Returns the first segment of a path.
fn first_name(path: &str) -> &str {
    path.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// Maps each module to the modules that it imports.
fn imports(root: &str) -> BTreeMap<String, BTreeSet<String>> {
    // For the modules of a folder within a crate, this is like `crate::state::`.
    let folder = root.rsplit_once("src/").map_or("", |(_, folder)| folder);
    let prefix = format!("crate::{}", folder.replace('/', "::"));
    let sources = sources();
    let modules: BTreeSet<&str> = sources.iter().filter_map(|source| module(root, source)).collect();
    let mut imports = BTreeMap::<String, BTreeSet<String>>::new();
    for source in &sources {
        let Some(from) = module(root, source) else { continue };
        for (_, line) in &source.lines {
            let code = line.split("//").next().unwrap_or(line);
            let is_next_to_siblings = !folder.is_empty() && !source.path[root.len()..].contains('/');
            let code = if is_next_to_siblings { code.replace("super::", &prefix) } else { code.to_owned() };
            for rest in code.split(&prefix).skip(1) {
                let to = first_name(rest);
                assert!(
                    !folder.is_empty() || !rest.starts_with('{'),
                    "{}: one `use crate::` per module: {line}",
                    source.path
                );
                if to != from && modules.contains(to) {
                    imports.entry(from.into()).or_default().insert(to.into());
                }
            }
        }
    }
    imports
}

#[test]
fn modules_depend_on_each_other_in_one_direction() {
    assert_no_cycle(imports("engine/src/"), "driver", "mailbox");
    assert_no_cycle(imports(CORE), "worker", "seam");
    assert_no_cycle(imports("engine/core/src/placement/"), "placement_driver", "planner");
    assert_no_cycle(imports("bench/src/"), "read_write", "load");
    assert_no_cycle(imports("shard/src/message/"), "request", "query");
    assert_no_cycle(imports("shard/src/state/"), "outbox", "output");
    assert_no_cycle(imports("shard/src/multi_raft/"), "facade", "leadership");
}

#[test]
fn each_layer_of_the_shard_crate_uses_only_lower_ones() {
    let layers = ["message", "machine", "state", "replica", "multi_raft", "testing"];
    let rank = |name: &str| layers.iter().position(|layer| *layer == name).expect("each module is a layer");
    let imports = imports(SHARD);
    assert!(imports["replica"].contains("state"), "imports are found: {imports:?}");
    for (from, all) in &imports {
        assert!(all.iter().all(|to| rank(to) < rank(from)), "`{from}` uses {all:?}");
    }
}

/// The search for cycles sees only paths that begin with `crate::` and a module. A name that the crate's root
/// re-exports, or a path that climbs to the root with `super::`, would hide a dependency from it.
#[test]
fn shard_modules_import_each_other_by_module_name() {
    let sources = sources();
    let modules: BTreeSet<&str> = sources.iter().filter_map(|source| module(SHARD, source)).collect();
    let found = offenders(|source, code| {
        if module(SHARD, source).is_none() {
            return false;
        }
        let depth = source.path[SHARD.len()..].split('/').count();
        let climbs_to_root = code.contains(&"super::".repeat(depth));
        let uses_re_export = code.split("crate::").skip(1).any(|rest| !modules.contains(first_name(rest)));
        climbs_to_root || uses_re_export
    });
    assert!(found.is_empty(), "import these through `crate::` and their module: {found:#?}");
}

/// A method needs no import, so one that a component adds to `Replica` would let the replica depend on it unseen.
#[test]
fn replica_has_methods_only_in_its_own_module() {
    let found = offenders(|source, code| {
        let is_elsewhere = module(SHARD, source).is_some_and(|module| module != "replica");
        is_elsewhere && code.contains("impl Replica {")
    });
    assert!(found.is_empty(), "write a function that takes the replica instead: {found:#?}");
}

/// Asserts that the imports have no cycle. `from` is known to import `to`, which confirms that imports are detected.
fn assert_no_cycle(mut imports: BTreeMap<String, BTreeSet<String>>, from: &str, to: &str) {
    assert!(imports[from].contains(to), "imports are found: {imports:?}");
    // Repeatedly remove a module that imports none of the remaining ones, until only cycles remain.
    while let Some(module) = imports
        .iter()
        .find(|(_, to)| !to.iter().any(|to| imports.contains_key(to)))
        .map(|(module, _)| module.clone())
    {
        imports.remove(&module);
    }
    assert!(imports.is_empty(), "these modules depend on each other in a cycle: {imports:#?}");
}

/// The simulator runs these modules unchanged.
#[test]
fn core_uses_no_clock_thread_or_unordered_map() {
    let words = [
        "HashMap",
        "HashSet",
        "Instant",
        "SystemTime",
        "thread::",
        "rand::",
        "std::fs",
        "std::net",
        "clock::now",
    ];
    let found = offenders(|source, code| {
        // These two files are exempt, because callers' threads block in them.
        let blocks = source.path.ends_with("routing/slot.rs") || source.path.ends_with("routing/task.rs");
        let is_pure = [CORE, "engine/wal/src/"].iter().any(|root| source.path.starts_with(root))
            && !source.is_test
            && !blocks;
        is_pure && words.iter().any(|word| code.contains(word))
    });
    assert!(found.is_empty(), "the core's own code gets time and I/O through the seam: {found:#?}");
}
