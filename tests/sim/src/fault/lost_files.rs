//! The fault that deletes or empties a file or a subdirectory while its node is down, as an operator's mistake or a
//! repair of the file system would. Outside the WAL, it may also put back an older copy or flip a bit.
//!
//! The node may then refuse to start, or report a corrupt replica and get it repaired. It must not continue as if it
//! had never had the data, which the checker of crash recovery would notice.
//!
//! A single segment of the WAL is never lost. Without its newest segment a WAL looks like one that ended earlier, and
//! Floe does not promise to detect that. The same holds for the new streams after a change of the core count, until the
//! node has settled in them.

use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::world::World;
use crate::world::disk::Crash;
use floe_directory::peers;
use floe_raft::Nanos;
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

    let disk = &mut world.nodes[node].disk;
    let is_in_store = world.random.percent(60);
    let paths = if is_in_store {
        Vec::from_iter(disk.store_files.paths())
    } else {
        let paths = with_directories(disk.listing().iter().map(|(path, _)| path));
        let unsettled = disk.unsettled_stream_dirs();
        let is_eligible = |path: &String| Path::new(path).extension().is_none() && !unsettled.contains(path);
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

fn with_directories<'a>(files: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let paths = files.flat_map(|file| Path::new(file).ancestors()).filter(|path| path.parent().is_some());
    paths.map(|path| path.display().to_string()).collect()
}
