//! Writes a small data directory as this build makes it, for the tests of later builds: they must open it whole.
//!
//! ```sh
//! cargo run -p floe-tests --example fixture -- tables DIR      # or: memory, cluster
//! ```
//!
//! Run it before a change brings a new version of a format. The process ends as if it were killed: there are tables or
//! snapshots, and a WAL that continues after them. `rows.tsv` beside them has what must be found: key, version, value.

use floe::{Client, Config, Engine, Member, NodeId, ScanOptions, Store, WriteBatch};
use floe_tests::ports::free_ports;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kind, dir] = &arguments[..] else { return Err("usage: fixture tables|memory|cluster DIR".into()) };
    let dir = Path::new(dir);
    let engines = match &kind[..] {
        "tables" => vec![Engine::open(small(Config::embedded(dir.join("node-1"))))?],
        "memory" => {
            let config = Config { store: Store::Memory, ..Config::embedded(dir.join("node-1")) };
            vec![Engine::open(small(config))?]
        }
        "cluster" => open_cluster(dir)?,
        other => return Err(format!("{other}: not one of tables, memory, cluster").into()),
    };
    let client = engines[0].client().with_timeout(Duration::from_secs(30));
    (0..4).try_for_each(|part| write_part(&client, part))?;
    let mut rows = String::new();
    for row in client.scan_blocking(ScanOptions::default())? {
        let key = row.key.escape_ascii();
        let value = row.value.value.escape_ascii();
        rows += &format!("{key}\t{}\t{value}\n", row.value.version);
    }
    fs::write(dir.join("rows.tsv"), rows)?;
    // Nothing is closed, as if it had been killed.
    std::process::exit(0);
}

fn open_cluster(dir: &Path) -> Result<Vec<Engine>, Box<dyn Error>> {
    let member = |(node, port)| Member { node: NodeId(node), address: format!("127.0.0.1:{port}") };
    let members: Vec<Member> = (1..).zip(free_ports(3)).map(member).collect();
    let open = |member: &Member| {
        let dir = dir.join(format!("node-{}", member.node));
        Ok(Engine::open(small(Config::member(dir, member.node, members.clone())))?)
    };
    members.iter().map(open).collect()
}

fn small(mut config: Config) -> Config {
    config.shards = 4;
    config.flush_log_bytes = 16 << 10;
    config.wal.segment_bytes_min = 64 << 10;
    config.wal.segment_bytes_max = 64 << 10;
    config.wal.bytes_max = 256 << 10;
    config.wal.spares = 1;
    config
}

/// Every kind of write, in all shards; each part overwrites some rows of the one before.
fn write_part(client: &Client, part: u32) -> Result<(), Box<dyn Error>> {
    let key = |row: u32| format!("{}/row {row:04}", char::from_u32(row % 4 * 64 + 1).expect("a character"));
    for row in part * 50..part * 50 + 100 {
        let mut batch = WriteBatch::new();
        batch.put(key(row), format!("part {part}, row {row}. ").repeat(row as usize % 30));
        if row % 7 == 0 {
            batch.if_absent(key(row) + "!").delete(key(row));
        }
        client.write_blocking(&batch)?.written()?;
    }
    let mut range = WriteBatch::new();
    range.delete_range(key(part * 50 + 20), key(part * 50 + 28));
    client.write_blocking(&range)?.written()?;
    Ok(())
}
