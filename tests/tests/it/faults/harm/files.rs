//! Corrupts a node's files, and checks that no orphaned files remain at the end.

use crate::fixture::wal_snapshots;
use floe::{NodeStatus, ReplicaStatus, ShardId};
use floe_checker::random::Random;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The kinds of file in a data directory. Every file is of exactly one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    Table,
    /// Any file of the store that is not an SSTable, such as a table list.
    List,
    /// The snapshot of a replica or of a backup's checkpoint.
    Snapshot,
    Wal,
    BootRecord,
    /// Any other file directly in the data directory.
    Metadata,
}

impl FileKind {
    fn of(file: &Path) -> Self {
        match Vec::from_iter(file.iter().map(|part| part.to_str().unwrap()))[..] {
            ["node.floe"] => Self::BootRecord,
            [_] => Self::Metadata,
            ["wal", ..] => Self::Wal,
            [.., "tables", _] => Self::Table,
            ["store", ..] => Self::List,
            _ => Self::Snapshot,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Method {
    FlipBit,
    Truncate,
    Remove,
    /// Replaces the contents with those of a file of the same kind on the same node.
    SwapWithOwn,
    /// Replaces the contents with those of a file of the same kind on another node, preferably one with the same name.
    SwapWithPeer,
}

#[derive(Debug)]
pub struct Corruption {
    kind: FileKind,
    method: Method,
}

/// Lists all files below `dir`, with paths relative to it.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            all.extend(files(&entry.path()).iter().map(|file| name.join(file)));
        } else {
            all.push(name);
        }
    }
    all.sort();
    all
}

impl Corruption {
    pub fn draw(random: &mut Random) -> Self {
        let kind = match random.below(20) {
            0..8 => FileKind::Table,
            8..11 => FileKind::List,
            11..14 => FileKind::Snapshot,
            14..17 => FileKind::Metadata,
            17..19 => FileKind::Wal,
            _ => FileKind::BootRecord,
        };
        let methods = [
            Method::FlipBit,
            Method::FlipBit,
            Method::Truncate,
            Method::Remove,
            Method::SwapWithOwn,
            Method::SwapWithPeer,
        ];
        Self { kind, method: *random.pick(&methods) }
    }

    pub fn may_stop_node(&self) -> bool {
        matches!(self.kind, FileKind::Wal | FileKind::BootRecord)
    }

    /// Corrupts a random file of this kind, and returns its path. Returns `None` if there is no such file, or if a node
    /// has just removed it.
    pub fn apply(&self, dir: &Path, peer: &Path, random: &mut Random) -> Option<PathBuf> {
        let mut pick = |dir: &Path| {
            let all = Vec::from_iter(files(dir).into_iter().filter(|file| FileKind::of(file) == self.kind));
            (!all.is_empty()).then(|| random.pick(&all).clone())
        };
        let name = pick(dir)?;
        let other = match self.method {
            Method::SwapWithPeer if peer.join(&name).exists() => peer.join(&name),
            Method::SwapWithPeer => peer.join(pick(peer)?),
            _ => dir.join(pick(dir)?),
        };
        match self.change(&dir.join(&name), &other, random) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            changed => Some(changed.map(|()| name).unwrap()),
        }
    }

    fn change(&self, path: &Path, other: &Path, random: &mut Random) -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        let bytes = fs::read(path)?;
        let at = random.index(bytes.len().max(1));
        match self.method {
            Method::FlipBit => {
                file.write_all_at(&[bytes.get(at).unwrap_or(&0) ^ (1 << random.below(8))], at as u64)
            }
            Method::Truncate => file.set_len(at as u64),
            Method::Remove => fs::remove_file(path),
            Method::SwapWithOwn | Method::SwapWithPeer => {
                let bytes = fs::read(other)?;
                file.write_all_at(&bytes, 0).and_then(|()| file.set_len(bytes.len() as u64))
            }
        }
    }
}

/// Checks for orphaned files. An idle node has at most one snapshot per replica, one tree per snapshot, and nothing
/// else apart from its WAL and its `.floe` metadata files.
pub fn check_no_orphans(dir: &Path, status: &NodeStatus) -> Result<(), String> {
    let mut left = files(dir);
    let mut take = |prefix: &str| {
        left.iter().position(|file| file.to_str().unwrap().starts_with(prefix)).map(|at| left.remove(at))
    };
    take("dump/s0000000000000000-");
    // This reserves the space that the next start needs.
    take("progress.floe.new");
    let in_wal = wal_snapshots(dir);
    let is_saved = |replica: &&ReplicaStatus| {
        in_wal.contains(&ShardId(replica.shard))
            || take(&format!("dump/s{:016x}-r{}-", replica.shard, replica.replica)).is_some()
    };
    let saved = status.shards.iter().filter(is_saved).count();
    let trees =
        fs::read_dir(dir.join("store")).unwrap().flatten().filter(|entry| entry.path().is_dir()).count();
    left.retain(|file| match FileKind::of(file) {
        FileKind::Table => trees > saved || !is_listed(&dir.join(file)),
        // A tree keeps its old table lists until its next compaction.
        FileKind::List => trees > saved,
        FileKind::Snapshot => true,
        FileKind::Wal | FileKind::BootRecord | FileKind::Metadata => {
            file.extension().is_some_and(|extension| extension != "seg" && extension != "floe")
        }
    });
    if left.is_empty() {
        Ok(())
    } else {
        Err(format!("node {} has {saved} snapshots, {trees} trees, and {left:?}", status.node))
    }
}

fn is_listed(table: &Path) -> bool {
    let listed = floe_store::tables_of_tree(table.ancestors().nth(2).unwrap()).unwrap_or_default();
    listed.iter().any(|number| table.ends_with(number.to_string()))
}
