//! Makes a backup: takes a snapshot whose views are durable checkpoints, and copies each into a file.
//!
//! Invariant: all files are of one snapshot. If a checkpoint is lost before it is copied, the whole backup fails.

use super::manifest::{DRAFT, MANIFEST, Manifest};
use super::rows_file::Writer;
use super::{BackupError, Options, Progress, RETRY_AFTER, Reporter};
use crate::access::task::block_on;
use crate::client::across::Caller;
use crate::client::{Client, read_failure};
use crate::clock;
use crate::control::transaction::{Failure, HeldView, HolderRequest, TransactionReply, TransactionRequest};
use crate::error::ReadError;
use floe_raft::Nanos;
use floe_shard::{KeyRange, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

/// Snapshots that are taken before a backup gives up. A node that restarts loses the checkpoints that it hadn't saved.
const ATTEMPTS_MAX: usize = 5;
/// How often each node is told that the backup still runs.
const KEEP_ALIVE_NS: Nanos = 5_000_000_000;

/// Writes one state of a running cluster into `dir`, which must be new or empty. The backup has every write that was
/// acknowledged before the call, and all or nothing of each transaction. Shards may split and move meanwhile, and
/// nodes may restart.
///
/// If `dir` has an unfinished backup, that goes on, with its own state. The nodes keep that state for an hour, and it
/// may double the disk space that their shards take. One backup runs at a time.
///
/// # Errors
/// See [`BackupError`]. `dir` has no `manifest` then, so no restore takes it for whole.
pub fn create(
    client: &Client,
    dir: impl AsRef<Path>,
    options: &Options,
    mut progress: impl FnMut(&Progress),
) -> Result<Progress, BackupError> {
    let (caller, mut reporter) = (client.caller(), Reporter::new(options, &mut progress));
    let (_lock, mut manifest) = open(dir.as_ref(), caller.port.random_id(), &options.range)?;
    let mut holders = Holders { caller, backup: manifest.id, nodes: BTreeSet::new(), told_at: 0 };
    for attempts_left in (0..ATTEMPTS_MAX).rev() {
        if !manifest.shards.is_empty() {
            break;
        }
        match take_checkpoints(client, &mut manifest, &mut holders, &mut reporter) {
            Err(BackupError::CheckpointLost(_) | BackupError::Read(ReadError::TimedOut))
                if attempts_left > 0 => {}
            taken => taken.inspect_err(|_| holders.drop_all())?,
        }
    }
    holders.nodes = manifest.shards.iter().map(|shard| shard.node).collect();
    let copied = copy_all(client, &mut manifest, &mut holders, &mut reporter);
    if matches!(copied, Ok(()) | Err(BackupError::CheckpointLost(_))) {
        holders.drop_all();
    }
    copied.map(|()| reporter.progress)
}

/// Locks the directory, and finds its unfinished backup or begins one.
fn open(dir: &Path, id: u128, range: &KeyRange) -> Result<(File, Manifest), BackupError> {
    let refuse = |why| Err(BackupError::Directory { dir: dir.into(), why });
    let lock = fs::create_dir_all(dir).and_then(|()| File::open(dir)).map_err(BackupError::file(dir))?;
    // Not every file system has locks.
    if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
        return refuse("is being written by another backup");
    }
    let mut names =
        fs::read_dir(dir).map_err(BackupError::file(dir))?.flatten().map(|entry| entry.file_name());
    let manifest = match Manifest::read_unfinished(dir)? {
        _ if dir.join(MANIFEST).exists() => {
            return refuse("has a whole backup already: name a new directory");
        }
        Some(it) if it.range != *range => {
            return refuse("has an unfinished backup of other keys: name a new directory");
        }
        Some(unfinished) => unfinished,
        None if names.any(|name| name != DRAFT && name != "lost+found") => {
            return refuse("isn't empty: name a new directory");
        }
        None => Manifest::new(dir, id, range.clone()),
    };
    manifest.save_unfinished().map(|()| (lock, manifest))
}

/// Takes a snapshot, and notes its checkpoints once all are durable.
fn take_checkpoints(
    client: &Client,
    manifest: &mut Manifest,
    holders: &mut Holders,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    reporter.begin("taking a snapshot", 0);
    holders.drop_all();
    let (pins, range) = (client.cluster().wait()?.pins, manifest.range.clone());
    let taken =
        block_on(client.take_views(std::slice::from_ref(&range), Some(manifest.id)), client.deadline());
    let (_, mut shards) = taken.unwrap_or(Err(ReadError::TimedOut))?;
    holders.nodes = shards.iter().map(|shard| shard.node).collect();
    reporter.begin("saving the snapshot on the nodes", shards.len());
    let (mut listed, mut moved_at) = (BTreeMap::new(), clock::now());
    for shard in &mut shards {
        while listed.get(&shard.node).and_then(|all: &BTreeMap<_, _>| all.get(&shard.number)) != Some(&true) {
            if Duration::from_nanos(clock::now() - moved_at) > reporter.patience {
                return Err(ReadError::Unavailable(format!(
                    "node {} doesn't save its checkpoints",
                    shard.node
                ))
                .into());
            }
            std::thread::sleep(RETRY_AFTER / 5);
            listed.insert(shard.node, reporter.retry(|| holders.list_with(shard))?);
        }
        shard.span = shard.span.clip(&range).ok_or(read_failure(Failure::MISFIT.into_answer()))?.into();
        moved_at = clock::now();
        reporter.add(1, 0);
    }
    (manifest.pins, manifest.shards) = (pins, shards);
    manifest.save_unfinished()
}

fn copy_all(
    client: &Client,
    manifest: &mut Manifest,
    holders: &mut Holders,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    reporter.begin("copying", manifest.shards.len());
    reporter.add(manifest.files.len(), manifest.files.iter().map(|file| file.rows).sum());
    while let Some(shard) = manifest.shards.get(manifest.files.len()).cloned() {
        let (mut pages, mut file) =
            (client.pages_of(shard.clone()), Writer::create(manifest.path_of(manifest.files.len()))?);
        let mut next_page = || {
            holders.keep_alive();
            pages
                .next_blocking()
                .transpose()
                .or_else(|error| holders.list_with(&shard).and(Err(error.into())))
        };
        while let Some(rows) = reporter.retry(&mut next_page)? {
            file.write(&rows)?;
            reporter.add(0, rows.len() as u64);
        }
        manifest.add_file(file.finish()?)?;
        holders.tell(shard.node, HolderRequest::DropCheckpoints(manifest.id, Some(vec![shard.number])));
        reporter.add(1, 0);
    }
    manifest.finish()
}

/// The nodes that hold a backup's checkpoints.
struct Holders {
    caller: Caller,
    backup: u128,
    nodes: BTreeSet<u64>,
    told_at: Nanos,
}

impl Holders {
    fn tell(&self, node: u64, request: HolderRequest) {
        self.caller.port.ask(TransactionRequest::Holder(node, request), self.caller.deadline());
    }

    fn ask(&self, node: u64, request: HolderRequest) -> Result<TransactionReply, Failure> {
        self.caller
            .port
            .ask(
                TransactionRequest::Holder(node, request),
                self.caller.deadline().min(clock::now() + KEEP_ALIVE_NS),
            )
            .wait()
    }

    fn keep_alive(&mut self) {
        if clock::now() >= self.told_at + KEEP_ALIVE_NS {
            self.told_at = clock::now();
            self.nodes.iter().for_each(|node| self.tell(*node, HolderRequest::ListCheckpoints(self.backup)));
        }
    }

    /// The checkpoints of a node that must have this one, and whether each is durable.
    fn list_with(
        &mut self,
        &HeldView { node, number, .. }: &HeldView,
    ) -> Result<BTreeMap<u64, bool>, BackupError> {
        self.keep_alive();
        match self.ask(node, HolderRequest::ListCheckpoints(self.backup)) {
            Ok(TransactionReply::Checkpoints(all)) if all.iter().any(|it| it.0 == number) => {
                Ok(BTreeMap::from_iter(all))
            }
            Ok(_) => Err(BackupError::CheckpointLost(NodeId(node))),
            Err(Failure::NotLeader(_) | Failure::DeadlinePassed) => Err(ReadError::Unavailable(format!(
                "node {node} has a part of the backup, and doesn't answer"
            ))
            .into()),
            Err(failure) => Err(read_failure(failure.into_answer()).into()),
        }
    }

    /// A node that doesn't hear it drops them after an hour.
    fn drop_all(&mut self) {
        for node in std::mem::take(&mut self.nodes) {
            drop(self.ask(node, HolderRequest::DropCheckpoints(self.backup, None)));
        }
    }
}
