//! Runs statements on a large table while two other connections insert into it. The environment variable `ROWS` sets
//! the table's size.

use floe::testing::Cluster;
use floe_sql::Storage;
use gluesql_core::prelude::{Key, Payload, Value};
use gluesql_core::store::{StoreMut, Transaction};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

fn timed(storage: &mut Storage, sql: &str) -> i64 {
    let began = Instant::now();
    let result = storage.run(sql).unwrap().remove(0);
    println!("{:.2?}: {sql}", began.elapsed());
    match result {
        Payload::Select { rows, .. } if let Value::I64(number) = rows[0][0] => number,
        Payload::Update(rows) => rows as i64,
        _ => 0,
    }
}

#[test]
fn queries_index_backfill_and_update_finish_despite_concurrent_writers() {
    let rows: i64 = std::env::var("ROWS").map_or(12_000, |rows| rows.parse().unwrap());
    let cluster =
        Cluster::start_with(3, |_, builder| builder.set("cores", 1).boundaries(["index/", "rows/"])).unwrap();
    let clients = [1, 2, 3].map(|node| cluster.client(node).with_timeout(Duration::from_secs(120)));
    let db = &mut Storage::new(&clients[0]);
    db.run("CREATE TABLE t (id INT PRIMARY KEY, kind INT, n INT)").unwrap();
    for first in (0..rows).step_by(1_000) {
        // Load the rows through the storage trait, because an `INSERT` would look up each key separately.
        let row = |id| (Key::I64(id), [id, id % 100, 0].map(Value::I64).into());
        db.begin(false).unwrap();
        db.insert_data("t", (first..rows.min(first + 1_000)).map(row).collect()).unwrap();
        db.commit().unwrap();
    }
    let writers = [1, 2].map(|at| {
        let client = clients[at].clone();
        let (running, stop) = channel::<()>();
        let insert = move || {
            let mut db = Storage::new(&client);
            let mut count = 0;
            while stop.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
                db.run(&format!("INSERT INTO t VALUES ({}, 7, 0)", rows + 2 * count + at as i64)).unwrap();
                count += 1;
            }
            count
        };
        (running, std::thread::spawn(insert))
    });
    assert_eq!(timed(db, "SELECT id FROM t LIMIT 1"), 0);
    assert!(timed(db, "SELECT COUNT(*) FROM t") >= rows);
    timed(db, "CREATE INDEX by_kind ON t (kind)");
    assert_eq!(timed(db, &format!("UPDATE t SET n = n + 1 WHERE id < {}", rows / 20)), rows / 20);
    let inserted: i64 =
        writers.map(|(running, writer)| (drop(running), writer.join().unwrap()).1).iter().sum();
    assert!(inserted > 0);
    assert_eq!(timed(db, "SELECT COUNT(*) FROM t WHERE kind = 7"), rows / 100 + inserted);
    assert_eq!(timed(db, "SELECT SUM(n) FROM t"), rows / 20);
}
