//! A single node in ten lines: `cargo run --example embed`.

use floe::{Engine, WriteBatch};

fn main() -> Result<(), floe::Error> {
    let engine = Engine::builder("floe-data/embed").open()?;
    let client = engine.client();
    client.put_blocking("ice/floe", "drifts")?;
    client.write_blocking(WriteBatch::new().put("ice/berg", "towers").delete("ice/cube"))?.written()?;
    for row in client.scan_prefix("ice/") {
        let row = row?;
        println!("{} {}", row.key.escape_ascii(), row.value.value.escape_ascii());
    }
    engine.shutdown();
    Ok(())
}
