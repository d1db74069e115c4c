//! Clients get in although many connect at once.

use crate::fixture::{address, temp_dir};
use floe::{Client, Engine};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

#[test]
fn client_reconnects_if_first_connection_is_dropped() {
    let dir = temp_dir();
    let address = address();
    let overloaded = TcpListener::bind(&address).unwrap();
    std::thread::scope(|scope| {
        let client = scope.spawn(|| Client::connect(&[&address]));
        let first = overloaded.accept().unwrap();
        drop(overloaded);
        let engine = Engine::builder(dir.path()).listen(&address).open().unwrap();
        drop(first);
        client.join().unwrap().unwrap().put_blocking("a", "1").unwrap();
        engine.shutdown();
    });
}

#[test]
fn connection_burst_fits_into_listen_backlog() {
    let dir = temp_dir();
    let engine = Engine::builder(dir.path()).listen(address()).open().unwrap();
    let address = engine.local_addr().unwrap();
    // These send no hello, so the node accepts them slowly. Without room, a connection is retried only after a second.
    let connect = |_| TcpStream::connect_timeout(&address, Duration::from_millis(900)).unwrap();
    let _burst = Vec::from_iter((0..300).map(connect));
}
