//! A cache that follows a range: `cargo run --example cache`.

use floe::watch::{Change, Cursor, Event};
use floe::{Bytes, Client, Engine, ReadError};
use std::collections::BTreeMap;

/// The rows below `prices/`. A cache on disk would save both fields together.
#[derive(Default)]
struct Cache {
    rows: BTreeMap<Bytes, Bytes>,
    cursor: Option<Cursor>,
}

impl Cache {
    /// Returns when it has all that was written before the call. Without the `break`, it would follow forever.
    fn refresh(&mut self, client: &Client) -> Result<(), ReadError> {
        let watch = client.watch_prefix("prices/");
        let mut events = match self.cursor.clone() {
            Some(cursor) => watch.resume(cursor).into_iter(),
            None => watch.into_iter(),
        };
        for event in &mut events {
            match event? {
                Event::Rows { range, rows } => {
                    self.apply(Change::DeleteRange { range });
                    self.rows.extend(rows.into_iter().map(|row| (row.key, row.value.value)));
                }
                Event::Changes { changes, .. } => {
                    for change in changes {
                        self.apply(change);
                    }
                }
                Event::CaughtUp => break,
                // A gap needs nothing, since its rows follow.
                _ => {}
            }
        }
        self.cursor = Some(events.cursor());
        Ok(())
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Put { key, value } => _ = self.rows.insert(key, value),
            Change::Delete { key } => _ = self.rows.remove(&key),
            Change::DeleteRange { range } => self.rows.retain(|key, _| !range.contains(key)),
            other => panic!("this cache doesn't know {other:?}"),
        }
    }
}

fn main() -> Result<(), floe::Error> {
    let engine = Engine::builder("floe-data/cache").open()?;
    let client = engine.client();
    let mut cache = Cache::default();

    client.put_blocking("prices/cod", "7")?;
    cache.refresh(&client)?;
    println!("{:?}", cache.rows);

    client.put_blocking("prices/krill", "2")?;
    client.delete_blocking("prices/cod")?;
    cache.refresh(&client)?;
    println!("{:?}", cache.rows);
    Ok(())
}
