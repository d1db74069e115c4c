//! The operations of the table in `growth.rs`. Each function measures one of them at the size `n`.

use crate::Result;
use crate::measure::{Cost, Setup, key};
use crate::recipes;
use floe::watch::Event;
use floe::{Client, KeyRange, Mutation, ScanOptions, TransactError, Transaction, WriteBatch};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// A row number that jumps around within `0..n`.
fn scattered(number: usize, n: usize) -> usize {
    number.wrapping_mul(7_919) % n
}

fn expect_rows<T>(rows: impl IntoIterator<Item = T>, expected: usize) -> Result {
    match rows.into_iter().count() {
        count if count == expected => Ok(()),
        count => Err(format!("found {count} rows instead of {expected}").into()),
    }
}

fn scan_all(client: &Client, expected: usize) -> Result {
    expect_rows(client.scan_prefix("rows/").into_iter().flatten(), expected)
}

/// Measures a transaction of a single caller.
fn cost_of_transaction(setup: &Setup, body: impl Fn(&Transaction) -> Result + Sync) -> Result<Cost> {
    setup.cost_of(|client, _| {
        let tx = client.begin();
        body(&tx)?;
        Ok(tx.commit_blocking()?)
    })
}

// --- rows and keys

pub fn get_among_rows(n: usize) -> Result<Cost> {
    // Read equally many rows at each size. Otherwise this would measure the CPU's caches.
    let row = |at| scattered(at, 100) * (n / 100);
    Setup::with_rows(n)?.cost_of(|client, at| expect_rows(client.get_blocking(key(row(at)))?, 1))
}

pub fn put_among_rows(n: usize) -> Result<Cost> {
    Setup::with_rows(n)?.cost_of(|client, at| Ok(_ = client.put_blocking(key(scattered(at, n)), "")?))
}

pub fn conditional_write_among_rows(n: usize) -> Result<Cost> {
    Setup::with_rows(n)?.cost_of(|client, at| {
        let key = format!("{}/{at}", key(scattered(at, n)));
        client.write_blocking(WriteBatch::new().if_absent(&key).put(&key, ""))?.written()?;
        Ok(())
    })
}

pub fn short_scan_among_rows(n: usize) -> Result<Cost> {
    Setup::with_rows(n)?.cost_of(|client, at| {
        let options = ScanOptions::range(key(scattered(at, n - 10)), key(n)).limit(10);
        expect_rows(client.scan_blocking(options)?, 10)
    })
}

pub fn full_scan(n: usize) -> Result<Cost> {
    Setup::with_rows(n)?.cost_of(|client, _| scan_all(client, n))
}

pub fn size_of_rows(n: usize) -> Result<Cost> {
    Setup::with_rows(n)?.cost_of(|client, _| Ok(_ = client.admin().size_of_blocking(key(1)..key(n / 2))?))
}

pub fn count_rows(n: usize) -> Result<Cost> {
    cost_of_transaction(&Setup::with_rows(n)?, |tx| expect_rows(0..tx.count_blocking(key(0)..key(n))?, n))
}

pub fn get_many(n: usize) -> Result<Cost> {
    Setup::with_rows(n)?.cost_of(|client, _| expect_rows(client.get_many_blocking((0..n).map(key))?, n))
}

pub fn batch(n: usize) -> Result<Cost> {
    Setup::with_rows(0)?.cost_of(|client, _| {
        let mut batch = WriteBatch::new();
        for row in 0..n {
            batch.put(key(scattered(row, n)), "");
        }
        client.write_blocking(&batch)?.written()?;
        Ok(())
    })
}

// --- deleted rows and range deletes

pub fn scan_past_deleted_rows(n: usize) -> Result<Cost> {
    let setup = Setup::with_rows(n + 1)?;
    setup.write_each(n, |batch, row| _ = batch.delete(key(row)))?;
    setup.cost_of(|client, _| {
        expect_rows(client.scan_blocking(ScanOptions::range("rows/", "rows0").limit(1))?, 1)
    })
}

/// Starts a node with `2 * n` rows, of which every second one is deleted by a range delete of its own.
fn with_range_deletes(n: usize) -> Result<Setup> {
    let setup = Setup::with_rows(2 * n)?;
    setup.write_each(n, |batch, at| _ = batch.delete_range(key(2 * at), key(2 * at + 1)))?;
    Ok(setup)
}

pub fn get_among_range_deletes(n: usize) -> Result<Cost> {
    with_range_deletes(n)?
        .cost_of(|client, at| expect_rows(client.get_blocking(key(2 * scattered(at, n) + 1))?, 1))
}

pub fn delete_among_range_deletes(n: usize) -> Result<Cost> {
    with_range_deletes(n)?.cost_of(|client, at| Ok(client.delete_prefix_blocking(key(2 * scattered(at, n)))?))
}

pub fn scan_among_range_deletes(n: usize) -> Result<Cost> {
    with_range_deletes(n)?.cost_of(|client, _| scan_all(client, n))
}

// --- the size of a transaction

pub fn transaction_of_gets(n: usize) -> Result<Cost> {
    cost_of_transaction(&Setup::with_rows(n)?, |tx| {
        for row in 0..n {
            expect_rows(tx.get_blocking(key(scattered(row, n)))?, 1)?;
        }
        Ok(tx.try_put("result", "")?)
    })
}

pub fn transaction_of_puts(n: usize) -> Result<Cost> {
    cost_of_transaction(&Setup::with_rows(0)?, |tx| put_each(tx, n))
}

fn put_each(tx: &Transaction, n: usize) -> Result {
    Ok((0..n).try_for_each(|row| tx.try_put(key(scattered(row, n)), ""))?)
}

pub fn transaction_of_appends(n: usize) -> Result<Cost> {
    cost_of_transaction(&Setup::with_rows(0)?, |tx| {
        for _ in 0..n {
            tx.append("log/", "");
        }
        Ok(())
    })
}

pub fn transaction_of_mutations(n: usize) -> Result<Cost> {
    let mutation = || Mutation::AddI64 { offset: 0, amount: 1 };
    cost_of_transaction(&Setup::with_rows(0)?, |tx| {
        Ok((0..n).try_for_each(|_| tx.try_mutate("sum", mutation()))?)
    })
}

pub fn transaction_with_savepoints(n: usize) -> Result<Cost> {
    cost_of_transaction(&Setup::with_rows(0)?, |tx| {
        for row in 0..n {
            let savepoint = tx.savepoint();
            tx.put(key(row), "");
            if row % 2 == 0 {
                tx.rollback_to(&savepoint)?;
            }
        }
        Ok(())
    })
}

pub fn scan_of_own_puts(n: usize) -> Result<Cost> {
    Setup::with_rows(0)?.cost_of(|client, _| {
        let tx = client.begin();
        put_each(&tx, n)?;
        expect_rows(tx.scan_blocking(ScanOptions::range("rows/", "rows0"))?, n)
    })
}

pub fn scan_among_own_range_deletes(n: usize) -> Result<Cost> {
    Setup::with_rows(2 * n)?.cost_of(|client, _| {
        let tx = client.begin();
        for at in 0..n {
            tx.delete_prefix(key(2 * at));
        }
        expect_rows(tx.scan_blocking(ScanOptions::range("rows/", "rows0"))?, n)
    })
}

// --- waiting callers

pub fn contended_add(n: usize) -> Result<Cost> {
    Setup::start(3, &[])?.cost_with_callers(n, |client, _| Ok(_ = client.add_blocking("sum", 1)?))
}

pub fn contended_transaction(n: usize) -> Result<Cost> {
    Setup::start(3, &[])?.cost_with_callers(n, |client, at| {
        Ok(client.transact_blocking(|tx| {
            tx.get_blocking("latest")?;
            tx.try_put("latest", at.to_string())
        })?)
    })
}

pub fn counter_beside_first_key(n: usize) -> Result<Cost> {
    let setup = Setup::start(3, &["shop/".into()])?;
    setup.cost_with_callers(n, |client, at| recipes::place_order(client, 0, &at.to_string()))
}

// --- shards

pub fn get_among_shards(n: usize) -> Result<Cost> {
    Setup::with_shards(n)?.cost_of(|client, at| expect_rows(client.get_blocking(key(scattered(at, n)))?, 1))
}

pub fn put_among_shards(n: usize) -> Result<Cost> {
    Setup::with_shards(n)?.cost_of(|client, at| Ok(_ = client.put_blocking(key(scattered(at, n)), "")?))
}

pub fn transfer_among_shards(n: usize) -> Result<Cost> {
    Setup::with_shards(n)?.cost_of(|client, at| {
        let keys = [at, at + 1].map(|at| key(scattered(at, n)));
        client.transact_blocking(|tx| {
            tx.get_many_blocking(&keys)?;
            keys.iter().try_for_each(|key| tx.try_put(key, ""))?;
            Ok::<_, TransactError>(())
        })?;
        Ok(())
    })
}

pub fn write_across_all_shards(n: usize) -> Result<Cost> {
    let mut batch = WriteBatch::new();
    for row in 0..n {
        batch.put(key(row), "");
    }
    Setup::with_shards(n)?.cost_of(|client, _| Ok(client.write_across_blocking(&batch)?.committed()?))
}

pub fn scan_of_all_shards(n: usize) -> Result<Cost> {
    Setup::with_shards(n)?.cost_of(|client, _| scan_all(client, n))
}

pub fn snapshot_of_all_shards(n: usize) -> Result<Cost> {
    Setup::with_shards(n)?.cost_of(|client, _| Ok(_ = client.snapshot_blocking(&[KeyRange::all()])?))
}

// --- watches and snapshots

/// Watches a key until the watch has caught up. Its next poll then stays parked for as long as the result lives.
fn watch(client: &Client, key: &str) -> Result<impl Sized + use<>> {
    let mut stream = client.watch_prefix(key).stream();
    let mut poll = || pin!(stream.next()).poll(&mut Context::from_waker(Waker::noop()));
    loop {
        match poll() {
            Poll::Ready(Some(Ok(Event::CaughtUp))) => break,
            Poll::Ready(Some(event)) => drop(event?),
            Poll::Ready(None) => return Err("the watch has ended".into()),
            Poll::Pending => std::thread::sleep(std::time::Duration::from_micros(100)),
        }
    }
    _ = poll();
    Ok(stream)
}

fn beside_watches(n: usize, operation: impl Fn(&Client, usize) -> Result + Sync) -> Result<Cost> {
    let setup = Setup::with_rows(n)?;
    let _watches = (0..n).map(|row| watch(&setup.client, &key(row))).collect::<Result<Vec<_>>>()?;
    setup.cost_of(operation)
}

pub fn put_beside_watches(n: usize) -> Result<Cost> {
    beside_watches(n, |client, _| Ok(_ = client.put_blocking("other", "")?))
}

pub fn watch_beside_watches(n: usize) -> Result<Cost> {
    beside_watches(n, |client, _| watch(client, "other").map(drop))
}

fn beside_snapshots(n: usize, operation: impl Fn(&Client, usize) -> Result + Sync) -> Result<Cost> {
    let setup = Setup::with_rows(n)?;
    let mut snapshots = Vec::new();
    for row in 0..n {
        // Write in between, so that each snapshot holds another state.
        setup.client.put_blocking(key(row), "")?;
        snapshots.push(setup.client.snapshot_blocking(&[KeyRange::all()])?);
    }
    setup.cost_of(operation)
}

pub fn put_beside_snapshots(n: usize) -> Result<Cost> {
    beside_snapshots(n, |client, at| Ok(_ = client.put_blocking(key(scattered(at, n)), "")?))
}

pub fn snapshot_beside_snapshots(n: usize) -> Result<Cost> {
    beside_snapshots(n, |client, _| Ok(_ = client.snapshot_blocking(&[KeyRange::all()])?))
}
