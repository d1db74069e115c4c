//! Verifies and restores a backup.
//!
//! A restore checks the files, raises the cluster's versions (`versions.rs`), recreates boundaries and pins
//! (`layout.rs`), writes the rows as ordinary batches, and finally sets the TTLs (`ttls.rs`). It never writes to
//! the backup and records no progress. To resume, it compares the cluster's rows with the files, and rewrites each
//! file that is not completely present.

use super::manifest::Manifest;
use super::rows_file::{Chunk, RowsReader};
use super::{BackupError, Options, Progress, Reporter, layout, ttls, versions};
use crate::client::scan::ScanOptions;
use crate::client::{Call, Client};
use crate::error::{ReadError, WriteError, WriteOutcome};
use floe_shard::transaction::Span;
use floe_shard::{Consistency, KeyRange, WriteBatch};
use std::collections::VecDeque;
use std::path::Path;

/// The maximum number of batches in flight.
const BATCHES_MAX: usize = 16;

/// The index of a file, and the range of its keys to restore.
type FileRange = (usize, KeyRange);

/// Checks that `dir` holds a complete backup, and verifies the checksums of all its files. This needs no cluster.
///
/// # Errors
/// [`BackupError::Damaged`] names the first corrupt file.
pub fn verify(dir: impl AsRef<Path>, mut progress: impl FnMut(&Progress)) -> Result<Progress, BackupError> {
    let mut reporter = Reporter::new(&Options::default(), &mut progress);
    check_files(&Manifest::read(dir.as_ref())?, &KeyRange::all(), &mut reporter).map(|_| reporter.progress)
}

/// Restores a backup into a cluster of any size, which must have no rows in the range being restored, unless
/// [`Options::replace`] is set.
///
/// The restore first verifies all files. It then splits the cluster at the backup's shard boundaries, sets the pins
/// within the range, and writes the rows. It never replaces one of the cluster's pins, and never shortens one of
/// its TTLs.
///
/// A restore is not atomic, so keep applications away from the range until it finishes. Restored rows get new
/// versions, higher than any that the source cluster assigned. [`Progress::warnings`] lists the remaining
/// differences between the cluster and the source.
///
/// # Errors
/// See [`BackupError`]. If the restore is interrupted, call it again with [`Options::resume`].
pub fn restore(
    client: &Client,
    dir: impl AsRef<Path>,
    options: &Options,
    mut progress: impl FnMut(&Progress),
) -> Result<Progress, BackupError> {
    let manifest = Manifest::read(dir.as_ref())?;
    let mut reporter = Reporter::new(options, &mut progress);
    if options.replace && options.range != KeyRange::all() && !manifest.range.covers(&options.range) {
        return Err(BackupError::NotCovered { range: options.range.clone(), covered: manifest.range.into() });
    }
    let range = Span::from(manifest.range.clone()).clip(&options.range);
    let range = range
        .ok_or(BackupError::Directory { dir: manifest.dir.clone(), why: "has a backup of other keys" })?;
    let client = &client.with_consistency(Consistency::Linearizable).per_shard().exactly_once();

    // Run all checks before changing anything. The range must be empty, unless the restore resumes or replaces.
    let mut pages = client.pages(ScanOptions::range(range.start.clone(), range.end.clone()).limit(1));
    while !options.resume
        && !options.replace
        && let Some(mut rows) = reporter.retry(|| pages.next_blocking().transpose())?
    {
        if let Some(row) = rows.pop() {
            return Err(BackupError::NotEmpty(row.key));
        }
    }
    if check_files(&manifest, &range, &mut reporter)? == 0
        && (options.replace || options.range != KeyRange::all())
    {
        return Err(BackupError::NoRows(range));
    }

    let pieces = Vec::from_iter(
        (0..).zip(&manifest.shards).filter_map(|(file, shard)| Some((file, shard.span.clip(&range)?))),
    );
    // For each piece that the cluster already has in full, this holds its row count.
    let mut present = vec![None; pieces.len()];
    if options.resume && !options.replace {
        reporter.begin("comparing with the cluster", pieces.len());
        present = pieces
            .iter()
            .map(|piece| compare(client, &manifest, piece, &mut reporter))
            .collect::<Result<_, _>>()?;
    }

    let cluster = reporter.retry(|| client.admin().status().wait())?;
    match versions::raise(client, &manifest, &range, &mut reporter) {
        // A custom state machine may accept batches but not this request, and so may a role limited to a prefix.
        Err(BackupError::Read(ReadError::Refused(why) | ReadError::Denied(why))) => {
            reporter.warn(format!("rows may reuse earlier versions: {why}"));
        }
        raised => raised?,
    }
    if options.replace {
        reporter.begin("deleting", 0);
        reporter.retry(|| client.delete_range_blocking(range.clone()).map_err(|error| error.cause))?;
    }
    layout::restore_layout(client, &manifest, &range, &cluster, &mut reporter)?;

    write_rows(client, &manifest, &pieces, present, &mut reporter)?;
    layout::mark_automatic(client, &manifest, &range, &mut reporter)?;
    ttls::restore(client, &manifest, &range, options, &mut reporter)?;
    Ok(reporter.progress)
}

/// Writes the pieces, except those for which `present` has the number of rows that the cluster already holds.
fn write_rows(
    client: &Client,
    manifest: &Manifest,
    pieces: &[FileRange],
    present: Vec<Option<u64>>,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    reporter.begin("writing", pieces.len());
    let mut in_flight = VecDeque::new();
    for ((file, range), present) in pieces.iter().zip(present) {
        let mut reader = RowsReader::open(manifest, *file)?;
        while present.is_none()
            && let Some(mut rows) = reader.next()?
        {
            rows.retain(|(key, _)| range.contains(key));
            await_batches(client, &mut in_flight, BATCHES_MAX - 1, reporter)?;
            if !rows.is_empty() {
                in_flight.push_back((send(client, &rows), rows));
            }
        }
        reporter.add(1, present.unwrap_or(0));
    }
    await_batches(client, &mut in_flight, 0, reporter)
}

/// Reads and verifies all files. Returns the number of their rows within `range`.
fn check_files(
    manifest: &Manifest,
    range: &KeyRange,
    reporter: &mut Reporter<'_>,
) -> Result<usize, BackupError> {
    reporter.progress.taken_at = manifest.taken_at;
    reporter.progress.range = Some(manifest.range.clone());
    reporter.begin("checking", manifest.files.len());
    let mut within = 0;
    for file in 0..manifest.files.len() {
        let mut reader = RowsReader::open(manifest, file)?;
        while let Some(rows) = reader.next()? {
            within += rows.iter().filter(|(key, _)| range.contains(key)).count();
            reporter.add(0, rows.len() as u64);
        }
        reporter.add(1, 0);
    }
    Ok(within)
}

/// Checks that every row the cluster has in the range matches the file. Returns the row count if the cluster has
/// all of the file's rows in that range.
fn compare(
    client: &Client,
    manifest: &Manifest,
    (file, range): &FileRange,
    reporter: &mut Reporter<'_>,
) -> Result<Option<u64>, BackupError> {
    let mut reader = RowsReader::open(manifest, *file)?;
    let mut pages = client.pages(ScanOptions::range(range.start.clone(), range.end.clone()));
    let mut chunk = Chunk::new().into_iter();
    let mut found = 0;
    let mut is_complete = true;
    let mut next_saved = || loop {
        if let Some(row) = chunk.find(|(key, _)| range.contains(key)) {
            return Ok::<_, BackupError>(Some(row));
        }
        let Some(next) = reader.next()? else { return Ok(None) };
        chunk = next.into_iter();
    };

    // Both sides are sorted, so walk them together. The cluster may lack rows, but must not have others.
    while let Some(rows) = reporter.retry(|| pages.next_blocking().transpose())? {
        reporter.add(0, rows.len() as u64);
        for row in rows {
            loop {
                match next_saved()? {
                    Some((key, _)) if key < row.key => is_complete = false,
                    Some((key, value)) if key == row.key && value == row.value.value => {
                        found += 1;
                        break;
                    }
                    _ => return Err(BackupError::ForeignRow(row.key)),
                }
            }
        }
    }
    reporter.add(1, 0);
    Ok((is_complete && next_saved()?.is_none()).then_some(found))
}

type WriteCall = Call<WriteOutcome, WriteError>;

fn send(client: &Client, rows: &Chunk) -> WriteCall {
    let mut batch = WriteBatch::new();
    for (key, value) in rows {
        batch.put(key, value);
    }
    client.write(&batch)
}

/// Waits until at most `left` batches are in flight. A batch that spans a shard boundary is split there and resent.
fn await_batches(
    client: &Client,
    in_flight: &mut VecDeque<(WriteCall, Chunk)>,
    left: usize,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    while in_flight.len() > left
        && let Some((sent, mut rows)) = in_flight.pop_front()
    {
        let mut first = Some(sent);
        match reporter.retry(|| first.take().unwrap_or_else(|| send(client, &rows)).wait()) {
            Err(BackupError::Write(WriteError::SpansShards { boundary })) if rows.len() > 1 => {
                // Neither half may be empty, so that each resend makes progress even if the boundary is outdated.
                let split_at = rows.partition_point(|(key, _)| *key < boundary).clamp(1, rows.len() - 1);
                let upper = rows.split_off(split_at);
                in_flight.extend([rows, upper].map(|rows| (send(client, &rows), rows)));
            }
            Err(error) => return Err(error),
            Ok(_) => reporter.add(0, rows.len() as u64),
        }
    }
    Ok(())
}
