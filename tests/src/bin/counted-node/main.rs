//! Runs one node of a cluster with an allocator that counts, for the tests of `memory_bytes`.
//!
//! ```text
//! counted-node DIR NODE ADDRESS,ADDRESS,... [SETTING=VALUE]...
//! ```
//!
//! For each line of input it prints the peak of its heap since the previous line, in bytes. It stops at the end of the
//! input.

mod allocator;

use floe::Engine;
use std::error::Error;

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [dir, node, addresses, settings @ ..] = &arguments[..] else {
        return Err("usage: counted-node DIR NODE ADDRESS,ADDRESS,... [SETTING=VALUE]...".into());
    };
    let founders = (1..).zip(addresses.split(','));
    let mut builder = Engine::builder(dir).founders(node.parse()?, founders);
    for setting in settings {
        let (name, value) = setting.split_once('=').ok_or("a setting is NAME=VALUE")?;
        builder = builder.set(name, value);
    }

    let engine = builder.open()?;
    for line in std::io::stdin().lines() {
        line?;
        println!("{}", allocator::take_peak());
    }
    engine.shutdown();
    Ok(())
}
