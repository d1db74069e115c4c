//! Creates a backup: takes a checkpoint of every shard (`take.rs`), and copies each checkpoint into a file.
//!
//! Progress is recorded in the unfinished manifest, so a resumed backup continues with the first file that is
//! not recorded. Each checkpoint is released once its file is durable.
//!
//! Invariant: all files belong to the same snapshot. If a checkpoint is lost before it has been copied, all files
//! are removed and the backup restarts. It keeps its id, so that the nodes do not mistake it for a second,
//! concurrent backup.

use super::holders::{CheckpointHolders, unavailable_error};
use super::manifest::{FileSummary, MANIFEST, Manifest, TEMPORARY_MANIFEST};
use super::rows_file::RowsWriter;
use super::take::take_checkpoints;
use super::{BackupError, Options, Progress, Reporter, files};
use crate::client::Client;
use crate::client::scan::Pages;
use floe_core::op::HeldView;
use floe_shard::{Consistency, Row};
use std::fs::{self, File};
use std::path::Path;

/// The number of snapshots to try before giving up because their checkpoints were lost.
const ATTEMPTS_MAX: usize = 5;
/// The maximum number of times a backup records its progress, because each record costs two fsyncs.
const PROGRESS_RECORDS_MAX: usize = 1000;

/// Writes a consistent backup of a running cluster to `dir`, which must be new or empty.
///
/// The backup contains every write acknowledged before the call, and either all or none of each transaction. Shards may
/// split and move during the backup, and nodes may restart. If a node loses its part of the snapshot or stays
/// unavailable, the backup restarts with a new snapshot.
///
/// If `dir` holds an unfinished backup, it is replaced. With [`Options::resume`], it is continued with its original
/// snapshot instead (see [`Progress::is_resumed`]). The nodes keep an interrupted backup's snapshot for an hour, and it
/// can double the disk space that their shards use. Only one backup can run in a cluster at a time.
///
/// # Errors
/// See [`BackupError`]. After an error, `dir` has no `manifest` file, so a restore cannot mistake it for a complete
/// backup.
pub fn create(
    client: &Client,
    dir: impl AsRef<Path>,
    options: &Options,
    mut progress: impl FnMut(&Progress),
) -> Result<Progress, BackupError> {
    let client = &client.with_consistency(Consistency::Linearizable);
    let mut reporter = Reporter::new(options, &mut progress);
    let (_lock, mut manifest) = open(dir.as_ref(), client.caller().port.random_id(), options, &mut reporter)?;
    let mut holders = CheckpointHolders::new(client, manifest.id, options.patience);

    for attempts_left in (0..ATTEMPTS_MAX).rev() {
        match attempt(client, &mut manifest, &mut holders, &mut reporter) {
            Err(lost @ BackupError::CheckpointLost(_)) => {
                holders.release_all();
                manifest.restart()?;
                if attempts_left == 0 {
                    return Err(lost);
                }
                reporter.begin("starting over", 0);
                reporter.warn(format!("the backup is starting over: {lost}"));
            }
            Err(error) => return Err(error),
            Ok(()) => break,
        }
    }

    holders.release_all();
    if reporter.progress.rows == 0 {
        reporter.warn(format!("the cluster has no row in {}", super::describe_range(&options.range)));
    }
    Ok(reporter.progress)
}

/// Locks the directory, and loads its unfinished backup or starts a new one.
fn open(
    dir: &Path,
    id: u128,
    options: &Options,
    reporter: &mut Reporter<'_>,
) -> Result<(File, Manifest), BackupError> {
    let range = &options.range;
    let reject = |why| Err(BackupError::Directory { dir: dir.into(), why });
    let lock = files::create_dir(dir).and_then(|()| File::open(dir)).map_err(BackupError::file(dir))?;
    // Ignore other errors, because some file systems do not support locks.
    if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
        return reject("is being written by another backup");
    } else if dir.join(MANIFEST).exists() {
        return reject("already contains a complete backup: choose a new directory");
    }

    let (mut manifest, corrupt_file) = match Manifest::read_unfinished(dir)? {
        Some((unfinished, _)) if unfinished.range != *range => {
            return reject("contains an unfinished backup of other keys: choose a new directory");
        }
        Some(unfinished) => unfinished,
        None if files::names_in(dir)?
            .iter()
            .any(|name| name != TEMPORARY_MANIFEST && name != "lost+found") =>
        {
            return reject("isn't empty: choose a new directory");
        }
        None => (Manifest::new(dir, id, range.clone()), None),
    };

    if let Some(path) = corrupt_file.as_ref().filter(|_| options.resume) {
        reporter
            .warn(format!("the backup is starting over: {} does not match what was written", path.display()));
    }
    if !options.resume || corrupt_file.is_some() || manifest.shards.is_empty() {
        manifest.restart()?;
    } else {
        manifest.save_unfinished()?;
    }
    Ok((lock, manifest))
}

/// Takes a snapshot unless the manifest already has one, and copies the checkpoints that have no file yet.
fn attempt(
    client: &Client,
    manifest: &mut Manifest,
    holders: &mut CheckpointHolders,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    reporter.progress.is_resumed = !manifest.shards.is_empty();
    reporter.progress.taken_at = None;
    if manifest.shards.is_empty() {
        take_checkpoints(client, manifest, holders, reporter).inspect_err(|_| holders.release_all())?;
    }

    reporter.progress.taken_at = manifest.taken_at;
    holders.begin(&manifest.shards[manifest.files.len()..]);
    reporter.begin("copying", manifest.shards.len());
    reporter.add(manifest.files.len(), manifest.files.iter().map(|file| file.rows).sum());

    let remaining = manifest.shards[manifest.files.len()..].to_vec();
    for shards in remaining.chunks(1 + manifest.shards.len() / PROGRESS_RECORDS_MAX) {
        let files = (manifest.files.len()..).zip(shards).map(|(file, shard)| {
            copy(
                client.pages_of(shard.clone()),
                shard,
                RowsWriter::create(manifest, file)?,
                holders,
                reporter,
            )
        });
        manifest.add_files(files.collect::<Result<_, _>>()?)?;
        // Release the checkpoints only after their files are recorded, because a resumed backup needs all others.
        for shard in shards.iter() {
            holders.release(shard);
        }
        reporter.add(shards.len(), 0);
    }
    manifest.finish()
}

fn copy(
    mut pages: Pages,
    checkpoint: &HeldView,
    mut file: RowsWriter,
    holders: &mut CheckpointHolders,
    reporter: &mut Reporter<'_>,
) -> Result<FileSummary, BackupError> {
    let mut last_key = checkpoint.span.to_range().start;
    while let Some(mut rows) = next_page(&mut pages, checkpoint, &last_key, holders, reporter)? {
        file.write(&rows)?;
        reporter.add(0, rows.len() as u64);
        holders.on_progress();
        if let Some(last_row) = rows.pop() {
            last_key = last_row.key;
        }
    }
    file.finish().inspect(|_| holders.on_progress())
}

/// Reads a checkpoint's next page, which follows the key `last_key`. Waits if the checkpoint is unavailable.
fn next_page(
    pages: &mut Pages,
    checkpoint: &HeldView,
    last_key: &[u8],
    holders: &mut CheckpointHolders,
    reporter: &mut Reporter<'_>,
) -> Result<Option<Vec<Row>>, BackupError> {
    match pages.next_blocking().transpose() {
        // Report the stall right away, because finding the cause may take seconds.
        Err(error) if error.is_retryable() => {
            reporter.wait_for(&unavailable_error(checkpoint, "it isn't served"))
        }
        page => return Ok(page?),
    }
    reporter.retry(|| {
        holders.list_checkpoints(checkpoint)?;
        pages.next_blocking().transpose().map_err(|error| {
            if error.is_retryable() {
                holders.wait_or_give_up(checkpoint, last_key, &error.to_string())
            } else {
                error.into()
            }
        })
    })
}
