//! Runs pgbench's transaction on both PostgreSQL and Floe.
//!
//! The transaction adds an amount to an account, a teller and a branch, and inserts a history row. PostgreSQL runs
//! it at the serializable isolation level, without replication. Floe keeps three replicas, and has one shard per
//! table.

use crate::common::error::BenchError;
use crate::harness::kills::Kills;
use crate::harness::program::{self, Server, run_to_end, unexpected};
use crate::harness::records::{RowLoader, SHARDS, Table, columns, sum};
use crate::load::executor::{self, Timers};
use crate::load::local_cluster::free_ports;
use crate::load::workload::Random;
use crate::measure::usage;
use crate::report::rate::Rate;
use floe::{Client, TransactError, Transaction};
use std::cell::{Cell, OnceCell};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

/// The numbers of callers to measure, each with the column titles for PostgreSQL and for Floe.
const RUNS: [(usize, &str, &str); 2] = [(1, "postgres x 1", "floe x 1"), (16, "postgres x 16", "floe x 16")];
const ACCOUNTS_PER_BRANCH: u32 = 100_000;
/// The tables of branches, tellers and accounts, each with its number of rows per branch.
const BALANCES: [(Table, u32); 3] =
    [(Table::new(0, 100), 1), (Table::new(1, 100), 10), (Table::new(2, 100), ACCOUNTS_PER_BRANCH)];
const HISTORY: Table = Table::new(3, 50);
/// The user id to switch to when running as root, which PostgreSQL refuses to do.
const NOBODY: u32 = 65_534;

pub(super) fn measure(dir: &Path, seconds: f64, accounts: u32) -> Result<Vec<Rate>, BenchError> {
    let branches = accounts.div_ceil(ACCOUNTS_PER_BRANCH);
    let postgres_rates = postgres(dir, seconds.ceil(), branches)?;
    let floe_rates = Kills::default()
        .with_cluster(dir, SHARDS, 1, |target, _, _| floe(&target.clients, seconds, branches))?;
    Ok(postgres_rates.into_iter().zip(floe_rates).flat_map(<[Rate; 2]>::from).collect())
}

fn postgres(dir: &Path, seconds: f64, branches: u32) -> Result<Vec<Rate>, BenchError> {
    // Debian doesn't put the server's programs in `PATH`.
    let mut prefix = run_to_end(dir, "pg_config --bindir")
        .map_or(String::new(), |(bindir, _)| format!("{}/", bindir.trim()));
    let data = dir.join("data");
    let port = free_ports(1)?[0];
    run_to_end(dir, &format!("{prefix}postgres --version"))?;
    if std::fs::create_dir(&data).and_then(|()| data.metadata()).map_err(BenchError::file(&data))?.uid() == 0
    {
        std::os::unix::fs::chown(&data, Some(NOBODY), Some(NOBODY)).map_err(BenchError::file(&data))?;
        prefix =
            format!("setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups --pdeathsig keep {prefix}");
    }
    run_to_end(dir, &format!("{prefix}initdb -D data -U bench -A trust --no-sync"))?;

    // Each run starts its own server, because the CPU time of its many processes is only available after they exit.
    let pgbench = |name: &str, options: String| {
        let before = usage::cpu_time_of_ended_children();
        let line = format!(
            "{prefix}postgres -D data -h 127.0.0.1 -p {port} --unix_socket_directories= --shared_buffers=256MB \
             --default_transaction_isolation=serializable --log_min_messages=log"
        );
        let mut server = [Server::start(dir, name, &line)?];
        program::await_log(&mut server, "ready to accept connections")?;
        let (stdout, _) =
            run_to_end(dir, &format!("pgbench -h 127.0.0.1 -p {port} -U bench {options} postgres"))?;
        run_to_end(dir, &format!("{prefix}pg_ctl -D data -m fast stop"))?;
        drop(server);
        Ok::<_, BenchError>((stdout, usage::cpu_time_of_ended_children() - before))
    };

    pgbench("postgres", format!("-i -q -s {branches}"))?;
    let run = |(callers, name, _)| {
        let (stdout, cpu) = pgbench(name, format!("-n -M prepared --max-tries 0 -c {callers} -T {seconds}"))?;
        let done = stdout
            .split("actually processed: ")
            .nth(1)
            .and_then(|rest| rest.split_whitespace().next()?.parse().ok());
        Rate::new(name, done.ok_or_else(|| unexpected("pgbench", &stdout))?, seconds, cpu)
    };
    RUNS.into_iter().map(run).collect()
}

fn floe(clients: &[Client], seconds: f64, branches: u32) -> Result<Vec<Rate>, BenchError> {
    let mut rows = RowLoader::new(&clients[0]);
    let serial = Cell::new(0);
    let failure = OnceCell::new();
    let mut rates = Vec::new();
    for (table, count) in BALANCES {
        (0..count.saturating_mul(branches)).try_for_each(|id| rows.put(table, &[id.into()], [0; 4]))?;
    }
    rows.flush()?;

    for (callers, _, name) in RUNS {
        let began = Instant::now();
        let cpu = usage::cpu_time();
        let first = serial.get();
        let caller = async |client: &Client| {
            while began.elapsed().as_secs_f64() < seconds && failure.get().is_none() {
                let serial = serial.replace(serial.get() + 1);
                if let Err(error) = client.transact(|tx| run_transaction(tx, serial, branches)).await {
                    _ = failure.set(format!("a transaction failed: {error}"));
                }
            }
        };
        executor::run(clients.iter().cycle().take(callers).map(&caller), &Timers::default());
        rates.push(Rate::new(
            name,
            (serial.get() - first) as f64,
            began.elapsed().as_secs_f64(),
            usage::cpu_time() - cpu,
        )?);
    }

    // The balances in each table must add up to the total of the history.
    let history_total = sum(&HISTORY.read(&clients[0], &[])?, &[], 0);
    for (table, _) in BALANCES {
        if sum(&table.read(&clients[0], &[])?, &[], 0) != history_total {
            _ = failure.set("WRONG: the balances differ from the history".into());
        }
    }
    failure.into_inner().map_or(Ok(rates), |message| Err(BenchError::Command { message }))
}

async fn run_transaction(tx: Transaction, serial: i64, branches: u32) -> Result<(), TransactError> {
    let mut random = Random::new(serial as u64);
    let rows = BALANCES.map(|(table, count)| (table, [random.below(count.saturating_mul(branches)).into()]));
    let amount = random.between(-5_000, 5_000);
    let values = tx.get_many(rows.map(|(table, id)| table.key(&id))).await?;
    for ((table, id), value) in rows.iter().zip(values) {
        tx.put(table.key(id), table.value(id, [columns(&value.unwrap_or_default())[0] + amount, 0, 0, 0]));
    }
    let [branch, teller, account] = rows.map(|(_, [id])| id);
    tx.put(HISTORY.key(&[serial]), HISTORY.value(&[serial], [amount, branch, teller, account]));
    Ok(())
}
