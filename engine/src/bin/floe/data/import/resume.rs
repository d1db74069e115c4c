//! Checks whether an interrupted import can be resumed.
//!
//! It can if the part of the file that was already imported is byte-for-byte unchanged, and if the cluster contains
//! the last row of that part. The second check catches a cluster that has been recreated in the meantime. Without
//! these checks, resuming could silently skip rows.

use super::loader::Loader;
use super::parser::RowParser;
use super::progress_file::ResumePoint;
use floe::Client;
use floe::cli::records::Records;
use std::io::BufRead;

/// Reads up to `resume_point` without sending anything. The inner result says why the import cannot be resumed there.
///
/// # Errors
/// Fails if the cluster does not respond.
pub fn skip_to_resume_point<R: BufRead>(
    client: &Client,
    records: &mut Records<R>,
    parser: &RowParser,
    resume_point: &ResumePoint,
    loader: &mut Loader,
) -> Result<Result<(), &'static str>, String> {
    let mut last_key = Vec::new();
    let changed = Ok(Err("the file has changed"));
    while records.position().offset < resume_point.end.offset {
        let Ok(Some(record)) = records.next() else { return changed };
        match parser.row(&record) {
            None => {}
            Some(Ok((key, _))) => {
                loader.duplicates.add(record.line, &key);
                key.as_ref().clone_into(&mut last_key);
            }
            Some(Err(reason)) => loader.list_bad(record.line, reason),
        }
    }

    if records.position() != resume_point.end {
        return changed;
    }

    if last_key.is_empty() {
        return Ok(Ok(()));
    }
    let found = client.get_blocking(last_key).map_err(|error| {
        format!("the last row that was imported can't be looked up: {error}\n  the same command tries again")
    })?;
    Ok(found.map(drop).ok_or("the last row before that isn't in this cluster"))
}
