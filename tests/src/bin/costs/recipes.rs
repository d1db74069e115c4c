//! The recipes of `docs/src/data-modeling.md` as workloads, and their comparison between two builds.
//!
//! Each recipe works on a *subject*, such as a customer, a queue or a counter. With contention all callers share one,
//! and otherwise each has its own.

use crate::Result;
use crate::measure::{Setup, repeat_for};
use floe::{Client, Mutation, ScanOptions, TransactError, WriteBatch};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const CALLERS: usize = 16;
const WARM_UP: Duration = Duration::from_millis(500);
const MEASURED: Duration = Duration::from_millis(1500);
/// A recipe must keep this share of the other build's rate.
const RATIO_MIN: f64 = 2.0 / 3.0;

/// One operation on a subject. The text is different in each call.
type Recipe = fn(&Client, usize, &str) -> Result;

const RECIPES: [(&str, Recipe); 7] = [
    ("tuple keys", list_orders),
    ("secondary index", set_email),
    ("queue", push_and_pop),
    ("per-key expiry", renew_login),
    ("counter", count_visit),
    ("mutation", count_like),
    ("order across shards", place_order),
];

fn list_orders(client: &Client, customer: usize, order: &str) -> Result {
    client.put_blocking(format!("orders/{customer}/{order}"), "cod")?;
    client.scan_blocking(
        ScanOptions::range(format!("orders/{customer}/"), format!("orders/{customer}0")).limit(10),
    )?;
    Ok(())
}

fn set_email(client: &Client, user: usize, email: &str) -> Result {
    let user = format!("users/{user}");
    let entry = |email: &[u8]| [b"by_email/", email].concat();
    client.transact_blocking(|tx| {
        if tx.get_blocking(entry(email.as_bytes()))?.is_none() {
            if let Some(old_email) = tx.get_blocking(&user)? {
                tx.delete(entry(&old_email));
            }
            tx.put(&user, &email);
            tx.put(entry(email.as_bytes()), &user);
        }
        Ok::<_, TransactError>(())
    })?;
    Ok(())
}

fn push_and_pop(client: &Client, queue: usize, job: &str) -> Result {
    let start = format!("jobs/{queue}/");
    client.transact_blocking(|tx| Ok::<_, TransactError>(tx.append(&start, &job)))?;
    client.transact_blocking(|tx| {
        let head = tx.scan_blocking(ScanOptions::range(&start, format!("jobs/{queue}0")).limit(1))?;
        head.iter().try_for_each(|job| tx.try_delete(&job.key))
    })?;
    Ok(())
}

fn renew_login(client: &Client, token: usize, deadline: &str) -> Result {
    let key = format!("logins/{token}");
    client.put_blocking(&key, deadline)?;
    client.get_blocking(&key)?.ok_or("the login has expired")?;
    Ok(())
}

fn count_visit(client: &Client, stripe: usize, _: &str) -> Result {
    client.add_blocking(format!("visits/{stripe}"), 1)?;
    Ok(())
}

fn count_like(client: &Client, post: usize, _: &str) -> Result {
    let like = Mutation::AddI64 { offset: 0, amount: 1 };
    client.write_blocking(WriteBatch::new().mutate(format!("likes/{post}"), like))?.written()?;
    Ok(())
}

/// Writes an order and adds to its shop's total in one shard, and writes an index entry in another.
pub fn place_order(client: &Client, shop: usize, order: &str) -> Result {
    let key = format!("shop/{shop}/orders/{order}");
    client.transact_blocking(|tx| {
        tx.get_blocking(&key)?;
        tx.put(&key, "cod");
        tx.add(format!("shop/{shop}/total"), 1);
        tx.try_put(format!("index/{order}"), "")
    })?;
    Ok(())
}

/// Runs a recipe on three nodes, and returns its operations per second.
pub fn rate(name: &str, is_contended: bool) -> Result<f64> {
    let (_, recipe) = RECIPES.into_iter().find(|(own, _)| *own == name).ok_or("there is no such recipe")?;
    // Indexes are in the first shard, and their tables in the last one.
    let setup = Setup::start(3, &["j".into(), "shop/".into()])?;
    setup.client.admin().set_ttl_blocking("logins/".."logins0", Some(Duration::from_secs(86_400)))?;
    let run = |phase, duration| {
        repeat_for(duration, CALLERS, |caller, count| {
            recipe(&setup.client, if is_contended { 0 } else { caller }, &format!("{phase}/{caller}/{count}"))
        })
    };
    run(0, WARM_UP)?;
    let began = Instant::now();
    Ok(run(1, MEASURED)? as f64 / began.elapsed().as_secs_f64())
}

fn rate_in(program: &Path, name: &str, is_contended: bool) -> Result<f64> {
    let failed = |why: String| format!("{} rate {name:?}: {why}", program.display());
    let output =
        Command::new(program).args(["rate", name]).args(is_contended.then_some("--contended")).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    let rate = String::from_utf8_lossy(&output.stdout).trim().parse();
    Ok(rate.map_err(|_| failed(String::from_utf8_lossy(&output.stderr).trim().into()))?)
}

/// Alternates this program with `other` on the recipes whose names contain `filter`. Fails if one is much slower here.
pub fn compare(other: &Path, runs: u64, filter: &str) -> Result {
    let own = std::env::current_exe()?;
    let names =
        Vec::from_iter(RECIPES.into_iter().map(|(name, _)| name).filter(|name| name.contains(filter)));
    if names.is_empty() {
        return Err(format!("no recipe's name contains {filter:?}").into());
    }
    println!("{:<36} {:>10} {:>10} {:>6}", "recipe", "other /s", "this /s", "ratio");
    let mut failed = Vec::new();
    for (name, is_contended) in names.into_iter().flat_map(|name| [(name, false), (name, true)]) {
        let mut pairs = Vec::new();
        for _ in 0..runs {
            pairs.push((rate_in(other, name, is_contended)?, rate_in(&own, name, is_contended)?));
        }
        pairs.sort_by(|one, next| (one.1 / one.0).total_cmp(&(next.1 / next.0)));
        let (before, now) = pairs[pairs.len() / 2];
        let is_too_slow = now / before < RATIO_MIN;
        let label = format!("{name}{}", if is_contended { ", contended" } else { "" });
        let verdict = if is_too_slow { "  TOO SLOW" } else { "" };
        println!("{label:<36} {before:>10.0} {now:>10.0} {:>6.2}{verdict}", now / before);
        failed.extend(is_too_slow.then_some(label));
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(format!("these recipes have lost more than a third of their rate: {}", failed.join("; ")).into())
}
