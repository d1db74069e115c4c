//! Three members in one process, over real TCP: `cargo run --example cluster`.

use floe::Engine;
use std::net::TcpListener;

fn main() -> Result<(), floe::Error> {
    // On machines of their own, the nodes would have fixed addresses. Here they take free ports below the range
    // that the system gives to outgoing connections.
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let addresses = (7401..32_000).filter(is_free).map(|port| format!("127.0.0.1:{port}"));
    let founders: Vec<_> = (1..=3).zip(addresses).collect();
    let mut engines = Vec::new();
    for node in 1..=3 {
        let builder = Engine::builder(format!("floe-data/node-{node}")).founders(node, founders.clone());
        engines.push(builder.set("shards", 12).open()?);
    }
    // Any node takes any request, and forwards it to the shard's leader.
    engines[0].client().put_blocking("hello", "world")?;
    let value = engines[2].client().get_blocking("hello")?;
    println!("read on node 3: {:?}", value.map(|value| value.escape_ascii().to_string()));
    for engine in engines {
        engine.shutdown();
    }
    Ok(())
}
