//! Makes a backup: has checkpoints taken, and copies each into a file.
//!
//! Invariant: all files are of one snapshot. If a checkpoint is lost before it is copied, all files are removed, and
//! the backup begins anew. It keeps its id then, so that the nodes don't take it for a second one.

use super::holders::{Holders, waits_for};
use super::manifest::{Contents, DRAFT, MANIFEST, Manifest};
use super::rows_file::Writer;
use super::take::take_checkpoints;
use super::{BackupError, Options, Progress, Reporter, files};
use crate::client::Client;
use crate::client::scan::Pages;
use floe_core::op::HeldView;
use floe_shard::{Consistency, KeyRange, Row};
use std::fs::{self, File};
use std::path::Path;

/// Snapshots whose checkpoints may get lost before a call gives up.
const ATTEMPTS_MAX: usize = 5;
/// A backup notes its progress at most so often, since each note takes two syncs.
const NOTES_MAX: usize = 1000;

/// Writes one state of a running cluster into `dir`, which must be new or empty. The backup has every write that was
/// acknowledged before [`Progress::taken_at`], and all or nothing of each transaction. Shards may split and move
/// meanwhile, and nodes may restart. If a node loses its part of that state, or stays away, the backup begins anew.
///
/// If `dir` has an unfinished backup, that goes on, with its own state: see [`Progress::is_resumed`]. The nodes keep
/// that state for an hour, and it may double the disk space that their shards take. One backup runs at a time.
///
/// # Errors
/// See [`BackupError`]. `dir` has no `manifest` then, so no restore takes it for whole.
pub fn create(
    client: &Client,
    dir: impl AsRef<Path>,
    options: &Options,
    mut progress: impl FnMut(&Progress),
) -> Result<Progress, BackupError> {
    let client = &client.with_consistency(Consistency::Linearizable);
    let mut reporter = Reporter::new(options, &mut progress);
    let (_lock, mut manifest) =
        open(dir.as_ref(), client.caller().port.random_id(), &options.range, &mut reporter)?;
    let mut holders = Holders::new(client, manifest.id, options.patience);
    for attempts_left in (0..ATTEMPTS_MAX).rev() {
        match attempt(client, &mut manifest, &mut holders, &mut reporter) {
            Err(lost @ BackupError::CheckpointLost(_)) => {
                holders.drop_all();
                manifest.begin_anew()?;
                if attempts_left == 0 {
                    return Err(lost);
                }
                reporter.begin("beginning anew", 0);
                reporter.warn(format!("the backup begins anew: {lost}"));
            }
            Err(error) => return Err(error),
            Ok(()) => break,
        }
    }
    holders.drop_all();
    if reporter.progress.rows == 0 {
        reporter.warn(format!("the cluster has no row in {}", super::keys_of(&options.range)));
    }
    Ok(reporter.progress)
}

/// Locks the directory, and finds its unfinished backup or begins one.
fn open(
    dir: &Path,
    id: u128,
    range: &KeyRange,
    reporter: &mut Reporter<'_>,
) -> Result<(File, Manifest), BackupError> {
    let refuse = |why| Err(BackupError::Directory { dir: dir.into(), why });
    let lock = files::create_dir(dir).and_then(|()| File::open(dir)).map_err(BackupError::file(dir))?;
    // Not every file system has locks.
    if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
        return refuse("is being written by another backup");
    } else if dir.join(MANIFEST).exists() {
        return refuse("has a whole backup already: name a new directory");
    }
    let (mut manifest, damaged) = match Manifest::read_unfinished(dir)? {
        Some((it, _)) if it.range != *range => {
            return refuse("has an unfinished backup of other keys: name a new directory");
        }
        Some(unfinished) => unfinished,
        None if files::names_in(dir)?.iter().any(|name| name != DRAFT && name != "lost+found") => {
            return refuse("isn't empty: name a new directory");
        }
        None => (Manifest::new(dir, id, range.clone()), None),
    };
    if let Some(path) = &damaged {
        reporter.warn(format!("the backup begins anew: {} isn't what was written", path.display()));
    }
    match damaged.is_some() || manifest.shards.is_empty() {
        true => manifest.begin_anew()?,
        false => manifest.save_unfinished()?,
    }
    Ok((lock, manifest))
}

fn attempt(
    client: &Client,
    manifest: &mut Manifest,
    holders: &mut Holders,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    (reporter.progress.is_resumed, reporter.progress.taken_at) = (!manifest.shards.is_empty(), None);
    if manifest.shards.is_empty() {
        take_checkpoints(client, manifest, holders, reporter).inspect_err(|_| holders.drop_all())?;
    }
    reporter.progress.taken_at = manifest.taken_at;
    holders.begin(&manifest.shards[manifest.files.len()..]);
    reporter.begin("copying", manifest.shards.len());
    reporter.add(manifest.files.len(), manifest.files.iter().map(|file| file.rows).sum());
    let left = manifest.shards[manifest.files.len()..].to_vec();
    for shards in left.chunks(1 + manifest.shards.len() / NOTES_MAX) {
        let files = (manifest.files.len()..).zip(shards).map(|(file, shard)| {
            copy(client.pages_of(shard.clone()), shard, Writer::create(manifest, file)?, holders, reporter)
        });
        manifest.add_files(files.collect::<Result<_, _>>()?)?;
        shards.iter().for_each(|shard| holders.drop_one(shard));
        reporter.add(shards.len(), 0);
    }
    manifest.finish()
}

fn copy(
    mut pages: Pages,
    checkpoint: &HeldView,
    mut file: Writer,
    holders: &mut Holders,
    reporter: &mut Reporter<'_>,
) -> Result<Contents, BackupError> {
    let mut reached = checkpoint.span.to_range().start;
    while let Some(mut rows) = next_page(&mut pages, checkpoint, &reached, holders, reporter)? {
        file.write(&rows)?;
        reporter.add(0, rows.len() as u64);
        holders.on_progress();
        reached = rows.pop().map_or(reached, |row| row.key);
    }
    file.finish().inspect(|_| holders.on_progress())
}

/// The rows of a checkpoint that follow the key `reached`.
fn next_page(
    pages: &mut Pages,
    checkpoint: &HeldView,
    reached: &[u8],
    holders: &mut Holders,
    reporter: &mut Reporter<'_>,
) -> Result<Option<Vec<Row>>, BackupError> {
    match pages.next_blocking().transpose() {
        // To find out more may take seconds.
        Err(error) if error.is_retryable() => reporter.wait_for(&waits_for(checkpoint, "it isn't served")),
        page => return Ok(page?),
    }
    reporter.retry(|| {
        holders.list_with(checkpoint)?;
        pages.next_blocking().transpose().map_err(|error| match error.is_retryable() {
            true => holders.wait_or_give_up(checkpoint, reached, &error.to_string()),
            false => error.into(),
        })
    })
}
