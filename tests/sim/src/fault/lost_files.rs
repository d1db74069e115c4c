//! The fault that deletes or empties a file or a subdirectory while its node is down, as an operator's mistake or a
//! repair of the file system would. Outside the WAL, it may also put back an older copy or flip a bit.
//!
//! The node may then refuse to start, or report a corrupt replica and get it repaired. It must not continue as if it
//! had never had the data, which the checker of crash recovery would notice.

use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::world::World;
use crate::world::disk::Crash;
use floe_directory::peers;
use floe_raft::Nanos;
use floe_wal::segment::segment_path;
use std::collections::BTreeSet;
use std::path::Path;

const REPLACED_BY_OLDER_COPY: &str = "is replaced by an older copy";

pub(super) fn lose_files(world: &mut World, checkers: &mut ReplicaCheckers, node: usize, downtime_ns: Nanos) {
    // A node whose bootstrap has not ended cannot tell lost files from those that it has yet to create.
    let has_settled = world.nodes[node].disk.has_settled();
    if world.nodes[node].is_retired || !has_settled {
        return;
    }
    world.count_fault(FaultKind::LostFiles, node);
    world.nodes_with_data_loss.insert(node);
    let crash = *world.random.pick(&[Crash::Process, Crash::Power]);
    world.crash_node(checkers, node, crash, downtime_ns);

    if world.random.percent(25) {
        return lose_newest_segments(world, node);
    }
    let disk = &mut world.nodes[node].disk;
    let is_in_store = world.random.percent(70);
    let paths = if is_in_store {
        Vec::from_iter(disk.store_files.paths())
    } else {
        let paths = with_directories(disk.listing().iter().map(|(path, _)| path));
        let is_eligible =
            |path: &String| Path::new(path).extension().is_none_or(|extension| extension == "seg");
        Vec::from_iter(paths.into_iter().filter(is_eligible))
    };
    let Some(path) = paths.get(world.random.index(paths.len().max(1))) else { return };
    disk.has_lost_files = true;
    let description = match (world.random.below(if is_in_store { 5 } else { 2 }), &disk.older_store_files) {
        (2, Some(older)) => {
            disk.store_files.restore_copy(path, older);
            REPLACED_BY_OLDER_COPY
        }
        (2.., _) => {
            // Most paths are not SSTables, which are the files that only a read or the scrub checks.
            let tables = Vec::from_iter(paths.iter().filter(|path| path.contains("/tables/")));
            let table = tables.get(world.random.index(tables.len().max(1))).copied();
            for path in [path].into_iter().chain(table.filter(|table| *table != path)) {
                disk.store_files.flip_bit(path, &mut world.random);
            }
            "and an SSTable have a flipped bit"
        }
        (choice, _) => {
            let is_emptied = choice == 0;
            disk.lose_files(path, is_emptied);
            if is_emptied { "is emptied" } else { "is deleted" }
        }
    };
    // A node that has forgotten its latest starts cannot tell that the rest of its directory is up to date.
    world.nodes[node].identity.is_copy |= path == peers::FILE && description == REPLACED_BY_OLDER_COPY;
    world.stores.on_corrupted();
    world.trace.record(world.queue.now(), &[41, node as u64], || {
        format!("{path} of node {} {description}", node + 1)
    });
}

/// Deletes the segment of a stream's last recorded frame and all later ones, so that the rest looks complete.
fn lose_newest_segments(world: &mut World, node: usize) {
    let disk = &mut world.nodes[node].disk;
    let Some((record, progress)) = disk.progress() else { return };
    let streams = Vec::from_iter(progress.streams(&record));
    let (dir, _, reached) = world.random.pick(&streams);
    let first = segment_path(dir, reached.durable_in);
    for (path, _) in disk.listing().iter().filter(|(path, _)| path.starts_with(&**dir) && **path >= *first) {
        disk.lose_files(path, false);
    }
    disk.has_lost_files = true;
    world.stores.on_corrupted();
    world.trace.record(world.queue.now(), &[41, node as u64], || {
        format!("node {} loses {first} and later", node + 1)
    });
}

fn with_directories<'a>(files: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let paths = files.flat_map(|file| Path::new(file).ancestors()).filter(|path| path.parent().is_some());
    paths.map(|path| path.display().to_string()).collect()
}
