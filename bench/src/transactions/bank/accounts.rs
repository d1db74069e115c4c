//! The bank's accounts, and the operations of its callers and auditors.
//!
//! Accounts 2n and 2n + 1 are in the same shard, which lets the benchmark control whether a transfer crosses
//! shards.

use crate::load::prefix;
use crate::load::workload::Random;
use clap::ValueEnum;
use floe::{Bytes, Client, Error, ScanOptions, WriteBatch};
use floe_shard::command::parse_counter;
use serde::Serialize;
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The number of accounts in a branch.
pub(super) const BRANCH: u32 = 10;
/// The initial balance of each account.
const OPENING_BALANCE: i64 = 1000;

type Key = [u8; 6];

/// The operation that callers run on two accounts. All but `transfer` are baselines that write to separate keys next to
/// the accounts.
#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
pub(super) enum BankOperation {
    /// A transaction with two gets and two puts
    Transfer,
    /// A batch with two conditions and two puts, sent with `write_across`
    Across,
    /// The same batch, sent with `write`; requires --cross 0
    Batch,
    /// One put
    Put,
}

pub(super) struct Accounts {
    pub(super) count: u32,
    pub(super) shards: u32,
    /// Incremented before and after each call that takes a snapshot, so it is odd while one is in progress.
    pub(super) snapshot_edges: AtomicU64,
}

/// Parses a balance. A missing or corrupt account gets a huge negative balance, so that every sum over it is wrong.
fn balance(value: Option<Bytes>) -> i64 {
    value.and_then(|value| parse_counter(&value)).unwrap_or(i32::MIN.into())
}

impl BankOperation {
    /// Runs one operation. Returns the number of attempts, and the time at which the last one began to commit.
    pub(super) async fn run(self, client: &Client, [from, to]: [Key; 2]) -> Result<(u64, Instant), Error> {
        let attempts = Cell::new(0);
        let begun = Instant::now();
        let sibling_key = |key: &[u8], name: &[u8]| [prefix::get().as_bytes(), key, name].concat();
        let batch = || {
            let mut batch = WriteBatch::new();
            for key in [from, to].iter() {
                _ = batch.if_absent(sibling_key(key, b"/closed")).put(sibling_key(key, b"/note"), "seen")
            }
            batch
        };
        match self {
            Self::Transfer => {
                let attempts = &attempts;
                return client
                    .transact(|tx| async move {
                        attempts.set(attempts.get() + 1);
                        let from = &*prefix::before(&from);
                        let to = &*prefix::before(&to);
                        let one = balance(tx.get(from).await?);
                        let other = balance(tx.get(to).await?);
                        tx.put(from.to_vec(), (one - 1).to_string());
                        tx.put(to.to_vec(), (other + 1).to_string());
                        Ok((attempts.get(), Instant::now()))
                    })
                    .await;
            }
            Self::Across => client.write_across(&batch()).await?.committed()?,
            Self::Batch => _ = client.write(&batch()).await?.written()?,
            Self::Put => _ = client.put(sibling_key(&from, b"/note"), "seen").await?,
        }
        Ok((1, begun))
    }
}

impl Accounts {
    pub(super) fn shard_of(&self, account: u32) -> u32 {
        account / 2 % self.shards
    }

    /// Returns an account's key. The initial shards divide the first two bytes of the key space evenly, so the key
    /// starts with the midpoint of the account's shard.
    pub(super) fn key(&self, account: u32) -> Key {
        let middle = (2 * self.shard_of(account) + 1) * (1 << 15) / self.shards;
        let [a, b] = (middle as u16).to_be_bytes();
        let [c, d, e, f] = account.to_be_bytes();
        [a, b, c, d, e, f]
    }

    pub(super) fn open(&self, client: &Client) -> Result<(), Error> {
        for first in (0..self.count).step_by(1000) {
            let puts = (first..self.count.min(first + 1000))
                .map(|account| client.put(prefix::before(&self.key(account)), OPENING_BALANCE.to_string()));
            Vec::from_iter(puts).into_iter().try_for_each(|put| put.wait().map(drop))?;
        }
        Ok(())
    }

    /// Picks two accounts of the same branch, which are in different shards in `cross_percent` of the cases.
    pub(super) fn pair(&self, random: &mut Random, skew: f64, cross_percent: u8) -> [u32; 2] {
        // Inverse transform sampling of a distribution whose density is proportional to rank^-skew.
        let power = 1.0 - skew;
        let count = f64::from(self.count);
        let rank = (1.0 + random.fraction() * ((count + 1.0).powf(power) - 1.0)).powf(1.0 / power);
        let from = (rank as u32).clamp(1, self.count) - 1;
        let crosses_shards = random.below(100) < cross_percent.into();
        if !crosses_shards {
            return [from, from ^ 1];
        }
        // Pick any account of the branch except the two that are in the shard of `from`.
        let first_in_branch = from - from % BRANCH;
        let first_in_shard = from - from % 2;
        let to = first_in_branch + (first_in_shard + 2 + random.below(BRANCH - 2)) % BRANCH;
        [from, to]
    }

    /// Sums a random branch in a transaction. Returns whether the total is right, and how long the transaction
    /// took.
    pub(super) fn audit_branch(
        &self,
        client: &Client,
        random: &mut Random,
    ) -> Result<(bool, Duration), Error> {
        let first = random.below(self.count / BRANCH) * BRANCH;
        let begun = Instant::now();
        let sum = client.transact_blocking(|tx| {
            (first..first + BRANCH)
                .map(|account| tx.get_blocking(prefix::before(&self.key(account))).map(balance))
                .sum::<Result<i64, _>>()
        })?;
        Ok((sum == OPENING_BALANCE * i64::from(BRANCH), begun.elapsed()))
    }

    /// Sums all accounts in a snapshot. Returns whether the total is right, and how long it took to take the
    /// snapshot.
    pub(super) fn audit_all(&self, client: &Client) -> Result<(bool, Duration), Error> {
        let begun = Instant::now();
        let mut sum = 0;
        self.snapshot_edges.fetch_add(1, Relaxed);
        let snapshot = client.snapshot_blocking(&[prefix::range()]);
        self.snapshot_edges.fetch_add(1, Relaxed);

        let mut pages = snapshot?.pages(ScanOptions::prefix(prefix::get()));
        let took = begun.elapsed();
        while let Some(rows) = pages.next_blocking() {
            let accounts =
                rows?.into_iter().filter(|row| row.key.len() == prefix::get().len() + size_of::<Key>());
            sum += accounts.map(|row| balance(Some(row.value.value))).sum::<i64>();
        }
        Ok((sum == OPENING_BALANCE * i64::from(self.count), took))
    }
}
