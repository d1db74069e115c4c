//! Checks whether an interrupted import can be resumed.
//!
//! It can if the part of the file that was already imported is byte-for-byte unchanged, and if the cluster contains
//! the last row of that part. The second check catches a cluster that has been recreated in the meantime. Without
//! these checks, resuming could silently skip rows.

use super::form::Form;
use super::load::Load;
use super::note::Mark;
use floe::Client;
use floe::cli::records::Records;
use std::io::BufRead;

/// Reads up to `mark` without sending anything. The inner result says why the import cannot be resumed there.
///
/// # Errors
/// Fails if the cluster does not respond.
pub fn go_on<R: BufRead>(
    client: &Client,
    records: &mut Records<R>,
    form: &Form,
    mark: &Mark,
    load: &mut Load,
) -> Result<Result<(), &'static str>, String> {
    let mut last = Vec::new();
    let changed = Ok(Err("the file has changed"));
    while records.place().offset < mark.end.offset {
        let Ok(Some(record)) = records.next() else { return changed };
        match form.row(&record) {
            None => {}
            Some(Ok((key, _))) => {
                load.repeats.add(record.line, &key);
                key.as_ref().clone_into(&mut last);
            }
            Some(Err(reason)) => load.list_bad(record.line, reason),
        }
    }

    if records.place() != mark.end {
        return changed;
    }

    if last.is_empty() {
        return Ok(Ok(()));
    }
    let found = client.get_blocking(last).map_err(|error| {
        format!("the last row that was imported can't be looked up: {error}\n  the same command tries again")
    })?;
    Ok(found.map(drop).ok_or("the last row before that isn't in this cluster"))
}
