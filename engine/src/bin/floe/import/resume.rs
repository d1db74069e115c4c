//! Whether an import may go on where an earlier one was cut.
//!
//! It may if the file begins as it did then, to the byte, and if the cluster holds the last row before that place: one
//! that was begun anew meanwhile has none of them. Otherwise going on would skip rows and say nothing.

use super::form::Form;
use super::load::Load;
use super::note::Mark;
use floe::Client;
use floe::cli::records::Records;
use std::io::BufRead;

/// Reads up to the place where the earlier import was cut, and sends nothing. Says why if it can't be gone on with
/// there.
///
/// # Errors
/// The cluster doesn't answer.
pub fn go_on<R: BufRead>(
    client: &Client,
    records: &mut Records<R>,
    form: &Form,
    mark: &Mark,
    load: &mut Load,
) -> Result<Result<(), &'static str>, String> {
    let mut last = Vec::new();
    let changed = Ok(Err("the file isn't what it was"));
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
