//! A custom state machine, replicated by Floe: named counters. `cargo run --example custom`
//!
//! The command `NAME AMOUNT` adds to a counter and replies with its sum. A query returns the counter of its key.

use floe::machine::{Machine, Machines, Result, Snapshot, Split};
use floe::{Bytes, Engine, KeyRange, ShardId};
use std::collections::BTreeMap;

#[derive(Clone, Default)]
struct Counters(BTreeMap<String, i64>);

fn parse(line: &str) -> Result<(String, i64)> {
    let (name, amount) = match line.split_once(' ') {
        Some(parts) if !line.contains('\n') => parts,
        _ => return Err("expected NAME AMOUNT".into()),
    };
    Ok((name.into(), amount.parse()?))
}

impl Machine for Counters {
    const NAME: &'static str = "counters";

    // Every replica runs this, so it must be deterministic: no clock, no randomness, no order of a hash map.
    fn apply(&mut self, _version: u64, command: &[u8]) -> Result<Bytes> {
        let (name, amount) = parse(str::from_utf8(command)?)?;
        let sum = self.0.entry(name).or_default();
        *sum = sum.saturating_add(amount);
        Ok(sum.to_string().into())
    }

    fn read(&self, key: &[u8], _query: &[u8]) -> Result<Bytes> {
        Ok(self.0.get(str::from_utf8(key)?).unwrap_or(&0).to_string().into())
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        let lines = self.0.iter().map(|(name, sum)| format!("{name} {sum}\n"));
        Box::new(Bytes::from(String::from_iter(lines)))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<()> {
        self.0 = str::from_utf8(snapshot)?.lines().map(parse).collect::<Result<_>>()?;
        Ok(())
    }
}

// Optional: without it the machine works as well, and its shards never split.
impl Split for Counters {
    fn split(&self, _shard: ShardId, range: &KeyRange) -> Self {
        let mut part = self.clone();
        part.shrink(range);
        part
    }

    fn shrink(&mut self, range: &KeyRange) {
        self.0.retain(|name, _| range.contains(name.as_bytes()));
    }
}

fn main() -> Result<()> {
    let machines = Machines::new(|_shard| Counters::default()).with_splits();
    let engine = Engine::builder("floe-data/counters").state_machine(machines.build()).open()?;
    // If this client sends a command again, the command still takes effect once and returns its first reply.
    let client = engine.client().exactly_once();
    for visit in 1..=3 {
        client.execute_blocking("weight", format!("weight {}", visit * 10))?;
    }
    let visits = client.execute_blocking("visits", "visits 3")?.reply;
    println!("visits: {}", visits.escape_ascii());
    client.split_blocking("weight")?;
    println!("weight: {}", client.query_blocking("weight", "")?.escape_ascii());
    engine.shutdown();
    Ok(())
}
