//! A minimal HTTP and HTTPS server for monitoring and orchestration. It serves `/metrics`, `/health`, `/ready` and
//! `/may-stop`, with one thread and one request per connection.
//!
//! It runs for as long as the process does. While the node starts or stops, every page is a 503 that says so.

mod exposition;
mod probes;

use crate::output::counted;
use floe::engine::Opening;
use floe::tls::Keyring;
use floe::{Engine, open_files};
use floe_core::health::ProblemKind;
use floe_os::throttled;
use parking_lot::Mutex;
use probes::{Probes, Surveyor};
use rustls::{ServerConnection, Stream};
use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// The time a client has to send its request, and then again to read the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent clients. A new client evicts the oldest, so idle connections cannot block
/// others.
const CLIENTS_MAX: usize = 16;
/// The maximum size of a request's head.
const HEAD_BYTES_MAX: usize = 8 << 10;
/// The delay after a failed accept, for example when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The node that the server reports on.
#[derive(Default)]
pub struct Node {
    pub opening: Opening,
    /// `None` until the node has started, and an empty reference once it stops.
    engine: Mutex<Option<Weak<Engine>>>,
}

impl Node {
    pub fn serve(&self, engine: &Arc<Engine>) {
        *self.engine.lock() = Some(Arc::downgrade(engine));
    }

    pub fn begin_stop(&self) {
        *self.engine.lock() = Some(Weak::new());
    }

    /// Returns the engine, or why there is none.
    fn engine(&self) -> Result<Arc<Engine>, String> {
        match &*self.engine.lock() {
            None => Err(self.opening.describe() + "\n"),
            Some(engine) => engine.upgrade().ok_or_else(|| "the node is stopping\n".into()),
        }
    }
}

/// Starts serving requests on `address`, with the node's certificate if `uses_tls` is set.
pub fn start(address: &str, node: Arc<Node>, uses_tls: bool) -> Result<(), String> {
    let listener = TcpListener::bind(address)
        .map_err(|error| format!("can't serve metrics on {address}: {error}; check --metrics"))?;
    let probes = Arc::new(Probes::default());
    let serve = move || {
        let mut clients: VecDeque<Weak<TcpStream>> = VecDeque::new();
        loop {
            let client = match listener.accept() {
                Ok((client, _)) => Arc::new(client),
                Err(error) => {
                    if open_files::note(&error).is_empty() {
                        throttled!(WARN, "can't accept a metrics connection", %error);
                    }
                    thread::sleep(ACCEPT_RETRY_DELAY);
                    continue;
                }
            };

            clients.retain(|client| client.strong_count() > 0);
            if clients.len() >= CLIENTS_MAX
                && let Some(first) = clients.pop_front().and_then(|first| first.upgrade())
            {
                // An error means that the connection is already closed.
                let _ = first.shutdown(Shutdown::Both);
            }
            clients.push_back(Arc::downgrade(&client));

            let keyring = if uses_tls { node.opening.keyring() } else { None };
            if uses_tls && keyring.is_none() {
                // The certificate is the first thing that a start loads.
                continue;
            }
            let node = node.clone();
            let probes = probes.clone();
            let serve_one = move || {
                if let Err(error) =
                    serve_connection(&client, keyring.as_deref(), |head| respond(head, &node, &probes))
                {
                    tracing::debug!(%error, "a metrics client disconnected");
                }
            };
            if let Err(error) = thread::Builder::new().name("floe-metrics".into()).spawn(serve_one) {
                throttled!(WARN, "can't start a thread for a metrics client", %error);
            }
        }
    };
    let thread = thread::Builder::new().name("floe-metrics".into()).spawn(serve);
    thread.map(drop).map_err(|error| format!("can't start a thread for metrics: {error}"))
}

/// Reads one request, and sends the response that `respond` builds from its head.
fn serve_connection(
    client: &TcpStream,
    keyring: Option<&Keyring>,
    respond: impl FnOnce(&str) -> String,
) -> io::Result<()> {
    let deadline = Cell::new(Instant::now() + CLIENT_TIMEOUT);
    let mut client = DeadlineStream { client, deadline: &deadline };
    let respond = |head: String| {
        let response = respond(&head);
        deadline.set(Instant::now() + CLIENT_TIMEOUT);
        response
    };
    let Some(keyring) = keyring else {
        let response = respond(read_head(&mut client)?);
        return client.write_all(response.as_bytes());
    };
    let mut tls = ServerConnection::new(keyring.accepting_anybody()).map_err(io::Error::other)?;
    let mut client = Stream::new(&mut tls, &mut client);
    let response = respond(read_head(&mut client)?);
    client.write_all(response.as_bytes())?;
    client.conn.send_close_notify();
    client.flush()
}

/// Builds the response to a request.
fn respond(head: &str, node: &Node, probes: &Probes) -> String {
    let mut words = head.split(' ');
    let method = words.next().unwrap_or_default();
    let target = words.next().unwrap_or_default();
    let path = target.split('?').next().unwrap_or_default();
    let (status, body) = match matches!(method, "GET" | "HEAD").then(|| page(path, node, probes)).flatten() {
        Some(Ok(body)) => ("200 OK", body),
        Some(Err(why)) => ("503 Service Unavailable", why),
        None => ("404 Not Found", "GET /metrics, /health, /ready or /may-stop\n".into()),
    };
    let length = body.len();
    let mut response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    if method != "HEAD" {
        response += &body;
    }
    response
}

/// Renders the page at `path`, or returns `None` if there is no such page. An error describes what is wrong with
/// the node or its cluster.
fn page(path: &str, node: &Node, probes: &Probes) -> Option<Result<String, String>> {
    let line =
        |response: Result<String, String>| response.map(|body| body + "\n").map_err(|reason| reason + "\n");
    let engine = node.engine();
    Some(match path {
        "/metrics" => engine.map(|engine| exposition::metrics(engine.node(), &engine)),
        "/health" => engine.and_then(|engine| health(&engine)),
        "/ready" => {
            engine.and_then(|engine| health(&engine).and_then(|_| line(probes.ready(&Surveyor::of(&engine)))))
        }
        "/may-stop" => engine.and_then(|engine| line(probes.may_stop(&Surveyor::of(&engine)))),
        _ => return None,
    })
}

/// Reads a request's entire head. Closing a socket with unread data would reset the connection before the response
/// arrives.
fn read_head(client: &mut impl Read) -> io::Result<String> {
    let mut head = Vec::new();
    let mut part = [0; 1024];
    while head.len() < HEAD_BYTES_MAX && !head.ends_with(b"\r\n\r\n") && !head.ends_with(b"\n\n") {
        match client.read(&mut part)? {
            0 => break,
            read => head.extend_from_slice(&part[..read]),
        }
    }
    Ok(String::from_utf8_lossy_owned(head))
}

/// A connection whose reads and writes fail once a deadline has passed.
struct DeadlineStream<'a> {
    client: &'a TcpStream,
    deadline: &'a Cell<Instant>,
}

impl DeadlineStream<'_> {
    fn left(&self) -> io::Result<Option<Duration>> {
        let left = self.deadline.get().saturating_duration_since(Instant::now());
        if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(Some(left)) }
    }
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.client.set_read_timeout(self.left()?)?;
        self.client.read(into)
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.client.set_write_timeout(self.left()?)?;
        self.client.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn health(engine: &Engine) -> Result<String, String> {
    let problems = engine.health();
    if problems.is_empty() {
        let cores = counted(engine.settings().config.cores, "core");
        return Ok(format!("ok: {cores}, {}\n", counted(engine.leaders().len(), "replica")));
    }
    let mut lines = String::from_iter(problems.iter().map(|problem| format!("{}\n", problem.text)));
    if problems.iter().any(|problem| problem.kind == ProblemKind::ReplicasStalled) {
        // A status repeats the node's own problems for each of its replicas.
        let is_own = |fault: &str| problems.iter().any(|problem| fault.starts_with(&problem.text));
        for replica in engine
            .status()
            .shards
            .iter()
            .filter(|replica| !replica.fault.is_empty() && !is_own(&replica.fault))
        {
            lines += &format!("shard {} is stalled on this node: {}\n", replica.shard, replica.fault);
        }
    }
    Err(lines)
}
