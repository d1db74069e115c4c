//! An interactive SQL prompt with an embedded Floe node, which runs alone or as a member of a cluster.

use floe::Engine;
use floe_sql::Storage;
use gluesql_core::executor::Payload;
use std::io::{IsTerminal, stdin};
use std::process::ExitCode;

/// The client's timeout. It is generous because a statement on a large table may need a second attempt, and other
/// statements wait for it.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);
const USAGE: &str = "usage: floe-sql DIR                  one node
       floe-sql DIR ADDRESS          the first node of a cluster, which listens at HOST:PORT
       floe-sql DIR ADDRESS OTHER    a node that joins the one at OTHER";

fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let builder = match &arguments[..] {
        all if all.iter().any(|argument| argument.starts_with('-')) => None,
        [dir] => Some(Engine::builder(dir)),
        [dir, address] => Some(Engine::builder(dir).listen(address)),
        [dir, address, other] => Some(Engine::builder(dir).listen(address).join([other])),
        _ => None,
    };
    match builder
        .ok_or(USAGE.to_owned())
        .and_then(|builder| builder.open().map_err(|error| error.to_string()))
    {
        Ok(engine) => ExitCode::from(u8::from(!prompt(Storage::new(&engine.client().with_timeout(TIMEOUT))))),
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(2)
        }
    }
}

/// Reads SQL from standard input, and runs it whenever a line ends with `;` and at the end of the input. Returns
/// whether all statements succeeded.
fn prompt(mut storage: Storage) -> bool {
    let mut sql = String::new();
    let mut all_succeeded = true;
    loop {
        if stdin().is_terminal() {
            eprint!("{}", if sql.is_empty() { "sql> " } else { "   > " });
        }
        let Ok(bytes) = stdin().read_line(&mut sql).inspect_err(|error| eprintln!("{error}")) else {
            return false;
        };
        if bytes == 0 || sql.trim_end().ends_with(';') {
            let results = storage.run(&std::mem::take(&mut sql)).inspect_err(|error| eprintln!("{error}"));
            all_succeeded &= results.is_ok();
            for result in results.unwrap_or_default() {
                print(result);
            }
        }
        if bytes == 0 {
            return all_succeeded;
        }
    }
}

fn print(result: Payload) {
    let Payload::Select { labels, rows } = result else { return println!("{result:?}") };
    println!("{}", labels.join("\t"));
    for row in &rows {
        println!("{}", Vec::from_iter(row.iter().map(String::from)).join("\t"));
    }
}
