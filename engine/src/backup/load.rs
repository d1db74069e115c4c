//! Restores a backup. It notes nothing: after a break, the cluster's own rows say how far it was.

use super::manifest::Manifest;
use super::rows_file::{Chunk, Reader};
use super::{BackupError, Options, Progress, Reporter, layout, ttls, versions};
use crate::client::scan::ScanOptions;
use crate::client::{Call, Client};
use crate::error::{ReadError, WriteError, WriteOutcome};
use floe_core::placement::ClusterVersion;
use floe_shard::transaction::Span;
use floe_shard::{Consistency, KeyRange, WriteBatch};
use std::collections::VecDeque;
use std::path::Path;

/// Batches under way at a time.
const BATCHES_MAX: usize = 16;
const OLD_CLUSTER: &str = "the cluster's upgrade isn't finished, so rows may get versions that they had before, and no \
                           restored boundary goes by itself; `floe upgrade finish` before a restore avoids both";

/// A file, by its number, with those of its keys that are wanted.
type Piece = (usize, KeyRange);

/// Checks that `dir` has a whole backup, and reads all its files against their checksums. It needs no cluster.
///
/// # Errors
/// [`BackupError::Damaged`] names the first file that isn't what was written.
pub fn verify(dir: impl AsRef<Path>, mut progress: impl FnMut(&Progress)) -> Result<Progress, BackupError> {
    let mut reporter = Reporter::new(&Options::default(), &mut progress);
    check_files(&Manifest::read(dir.as_ref())?, &KeyRange::all(), &mut reporter).map(|_| reporter.progress)
}

/// Writes a backup's rows into a cluster of any size, which must have no rows in the backup's range. It checks all
/// files first. Then it splits the cluster where the backup's shards began, and sets the pins within the range.
/// It never replaces a pin of the cluster, and never shortens one of its TTLs.
///
/// A restore isn't atomic, so keep programs away until it ends. The rows get new versions, above those that
/// the source has given out. [`Progress::warnings`] says in what else the cluster differs from the source.
///
/// # Errors
/// See [`BackupError`]. After a break, call it again with [`Options::resume`].
pub fn restore(
    client: &Client,
    dir: impl AsRef<Path>,
    options: &Options,
    mut progress: impl FnMut(&Progress),
) -> Result<Progress, BackupError> {
    let (manifest, mut reporter) = (Manifest::read(dir.as_ref())?, Reporter::new(options, &mut progress));
    let range = Span::from(manifest.range.clone()).clip(&options.range);
    let range = range
        .ok_or(BackupError::Directory { dir: manifest.dir.clone(), why: "has a backup of other keys" })?;
    let client = &client.with_consistency(Consistency::Linearizable).exactly_once();
    let mut pages = client.pages(ScanOptions::range(range.start.clone(), range.end.clone()).limit(1));
    while !options.resume
        && let Some(mut rows) = reporter.retry(|| pages.next_blocking().transpose())?
    {
        rows.pop().map_or(Ok(()), |row| Err(BackupError::NotEmpty(row.key)))?;
    }
    if check_files(&manifest, &range, &mut reporter)? == 0 && options.range != KeyRange::all() {
        return Err(BackupError::NoRows(range));
    }
    let pieces =
        Vec::from_iter((0..).zip(&manifest.shards).filter_map(|(at, it)| Some((at, it.span.clip(&range)?))));
    let mut present = vec![None; pieces.len()];
    if options.resume {
        reporter.begin("comparing with the cluster", pieces.len());
        present = pieces
            .iter()
            .map(|it| compare(client, &manifest, it, &mut reporter))
            .collect::<Result<_, _>>()?;
    }
    let cluster = reporter.retry(|| client.cluster().wait())?;
    let is_upgraded = cluster.version >= ClusterVersion::V0_4;
    match is_upgraded.then(|| versions::raise(client, &manifest, &range, &mut reporter)) {
        None => reporter.warn(OLD_CLUSTER.into()),
        // A program's own state machine may take batches, and no such request. So may a role with a prefix.
        Some(Err(BackupError::Read(ReadError::Refused(why) | ReadError::Denied(why)))) => {
            reporter.warn(format!("rows may get versions that they had before: {why}"));
        }
        Some(raised) => raised?,
    }
    layout::lay_out(client, &manifest, &range, &cluster, &mut reporter)?;
    reporter.begin("writing", pieces.len());
    let mut under_way = VecDeque::new();
    for ((file, range), present) in pieces.iter().zip(present) {
        let mut reader = Reader::open(&manifest, *file)?;
        while present.is_none()
            && let Some(mut rows) = reader.next()?
        {
            rows.retain(|(key, _)| range.contains(key));
            settle(client, &mut under_way, BATCHES_MAX - 1, &mut reporter)?;
            under_way.extend((!rows.is_empty()).then(|| (send(client, &rows), rows)));
        }
        reporter.add(1, present.unwrap_or(0));
    }
    settle(client, &mut under_way, 0, &mut reporter)?;
    if is_upgraded {
        layout::release_automatic(client, &manifest, &range, &mut reporter)?;
    }
    if is_upgraded || !manifest.ttls.is_empty() {
        ttls::restore(client, &manifest, &range, options, &mut reporter)?;
    }
    Ok(reporter.progress)
}

/// Reads all files. Returns how many of their rows lie in `range`.
fn check_files(
    manifest: &Manifest,
    range: &KeyRange,
    reporter: &mut Reporter<'_>,
) -> Result<usize, BackupError> {
    reporter.progress.taken_at = manifest.taken_at;
    reporter.begin("checking", manifest.files.len());
    let mut within = 0;
    for file in 0..manifest.files.len() {
        let mut reader = Reader::open(manifest, file)?;
        while let Some(rows) = reader.next()? {
            within += rows.iter().filter(|(key, _)| range.contains(key)).count();
            reporter.add(0, rows.len() as u64);
        }
        reporter.add(1, 0);
    }
    Ok(within)
}

/// Checks that the cluster has only the file's rows in a range. Returns their number if it has all of them.
fn compare(
    client: &Client,
    manifest: &Manifest,
    (file, range): &Piece,
    reporter: &mut Reporter<'_>,
) -> Result<Option<u64>, BackupError> {
    let mut reader = Reader::open(manifest, *file)?;
    let mut pages = client.pages(ScanOptions::range(range.start.clone(), range.end.clone()));
    let (mut chunk, mut found, mut is_whole) = (Chunk::new().into_iter(), 0, true);
    let mut next_saved = || loop {
        if let Some(row) = chunk.find(|(key, _)| range.contains(key)) {
            return Ok::<_, BackupError>(Some(row));
        }
        let Some(next) = reader.next()? else { return Ok(None) };
        chunk = next.into_iter();
    };
    while let Some(rows) = reporter.retry(|| pages.next_blocking().transpose())? {
        reporter.add(0, rows.len() as u64);
        for row in rows {
            loop {
                match next_saved()? {
                    Some((key, _)) if key < row.key => is_whole = false,
                    Some((key, value)) if key == row.key && value == row.value.value => break found += 1,
                    _ => return Err(BackupError::ForeignRow(row.key)),
                }
            }
        }
    }
    reporter.add(1, 0);
    Ok((is_whole && next_saved()?.is_none()).then_some(found))
}

type Sent = Call<WriteOutcome, WriteError>;

fn send(client: &Client, rows: &Chunk) -> Sent {
    let mut batch = WriteBatch::new();
    rows.iter().for_each(|(key, value)| _ = batch.put(key, value));
    client.write(&batch)
}

/// Waits until only so many batches are under way. A batch is cut where the cluster has another boundary.
fn settle(
    client: &Client,
    under_way: &mut VecDeque<(Sent, Chunk)>,
    left: usize,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    while under_way.len() > left
        && let Some((sent, mut rows)) = under_way.pop_front()
    {
        let mut first = Some(sent);
        match reporter.retry(|| first.take().unwrap_or_else(|| send(client, &rows)).wait()) {
            Err(BackupError::Write(WriteError::SpansShards { boundary })) if rows.len() > 1 => {
                let upper =
                    rows.split_off(rows.partition_point(|(key, _)| *key < boundary).clamp(1, rows.len() - 1));
                under_way.extend([rows, upper].map(|rows| (send(client, &rows), rows)));
            }
            written => written.map(|_| reporter.add(0, rows.len() as u64))?,
        }
    }
    Ok(())
}
