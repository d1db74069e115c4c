//! Tests unauthorized and misconfigured connection attempts. Each must be rejected with its reason, while legitimate
//! clients are still served.

use super::{Ca, connect};
use crate::fixture::{GUARD, address, eventually, holds, small, temp_dir, verify_and_overwrite};
use floe::cli::authority::DAY_S;
use floe::tls::Holder;
use floe::transport::{HELLO_LEN, Hello, HelloIdentity, HelloResponse, RESPONSE_LEN, RejectionCode};
use floe::{Client, Config, Engine, NodeId, ReadError, Tls};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use std::assert_matches;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

fn load_identity(files: &Tls) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    (
        vec![CertificateDer::from_pem_file(&files.cert).unwrap()],
        PrivateKeyDer::from_pem_file(&files.key).unwrap(),
    )
}

/// Connects with a plain rustls client, which uses none of Floe's code.
pub fn dial(
    address: &str,
    name: &str,
    ca: &Path,
    files: Option<&Tls>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = match files.map(load_identity) {
        Some((chain, key)) => config.with_client_auth_cert(chain, key).unwrap(),
        None => config.with_no_client_auth(),
    };
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(GUARD)).unwrap();
    StreamOwned::new(
        ClientConnection::new(Arc::new(config), name.to_owned().try_into().unwrap()).unwrap(),
        socket,
    )
}

fn exchange(stream: &mut (impl Read + Write), hello: &Hello) -> io::Result<HelloResponse> {
    let mut reply = [0; RESPONSE_LEN];
    stream.write_all(&hello.encode())?;
    stream.read_exact(&mut reply)?;
    if hello.has_postscript {
        stream.write_all(&hello.postscript())?;
        stream.read_exact(&mut reply)?;
    }
    Ok(HelloResponse::parse(&reply).unwrap())
}

/// Returns a hello from this node, with a store id that the node never had.
fn hello_of(node: u64) -> Hello {
    HelloIdentity { cluster: 1, node: NodeId(node), store_uuid: 77, boot_epoch: 9, cores: 1 }.hello(0, 0)
}

/// A cluster with one round of rows. The connection attempts go to its last node.
struct Target {
    engines: Vec<Engine>,
    app: Tls,
    ca: Ca,
}

impl Target {
    fn new(nodes: u64) -> Self {
        let ca = Ca::new();
        let target = Self { engines: ca.cluster(nodes), app: ca.client("app", None), ca };
        verify_and_overwrite(&target.engines[nodes as usize - 1].client().exactly_once(), 0);
        target
    }

    fn address(&self) -> &str {
        self.engines.last().unwrap().address().unwrap()
    }

    fn dial(&self, files: Option<&Tls>) -> StreamOwned<ClientConnection, TcpStream> {
        dial(self.address(), "floe-node", &self.app.ca, files)
    }

    fn assert_rejects(&self, files: &Tls, why: &str) {
        let message =
            Client::connect_with(&[self.address()], files).expect_err("the client was accepted").to_string();
        assert!(message.contains(why), "{message}");
    }

    fn assert_rejects_hello(&self, files: &Tls, hello: &Hello, code: RejectionCode, why: &str) {
        let reply = exchange(&mut self.dial(Some(files)), hello).unwrap();
        let is_expected = matches!(&reply, HelloResponse::Refused { code: got, text } if *got == code && text.contains(why));
        assert!(is_expected, "{reply:?}");
    }

    /// Opens a connection, and sends only the first half of the ClientHello.
    fn half_handshake(&self) -> TcpStream {
        let StreamOwned { mut conn, mut sock } = self.dial(None);
        let mut first = Vec::new();
        conn.write_tls(&mut first).unwrap();
        // During a flood, the node may already have closed the connection.
        let _ = sock.write_all(&first[..first.len() / 2]);
        sock
    }

    fn assert_still_serves(self) {
        verify_and_overwrite(&connect(self.engines.last().unwrap(), &self.app).exactly_once(), 1);
    }
}

fn await_close(socket: &mut TcpStream) {
    let read = socket.read_to_end(&mut Vec::new());
    assert!(read.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::ConnectionReset), "{read:?}");
}

#[test]
fn expired_certificate_is_rejected() {
    let target = Target::new(1);
    let late = Holder::Client { name: "late".into(), role: None };
    target.assert_rejects(&target.ca.authority.issue(&late, &[], -DAY_S).unwrap(), "because it has expired");
    target.assert_still_serves();
}

#[test]
fn certificate_of_another_ca_is_rejected() {
    let target = Target::new(1);
    let other = Ca::new();
    let foreign = other.client("app", None);
    target.assert_rejects(
        &Tls::new(&target.app.ca, &foreign.cert, &foreign.key),
        "a CA that the other end doesn't trust",
    );
    target.assert_rejects(
        &Tls::new(&foreign.ca, &target.app.cert, &target.app.key),
        "the other end's certificate was issued by a CA",
    );
    target.assert_still_serves();
}

#[test]
fn client_certificate_cannot_impersonate_node() {
    let target = Target::new(2);
    for name in ["app", "node-1"] {
        let why = format!("the certificate of client {name:?} can't speak as node 1");
        target.assert_rejects_hello(
            &target.ca.client(name, Some("admin")),
            &hello_of(1),
            RejectionCode::Tls,
            &why,
        );
    }
    let message = error_from_impostor(&target.app, 1, &target.app);
    assert!(message.contains("the other end's certificate isn't valid for this purpose"), "{message}");
    target.assert_still_serves();
}

#[test]
fn node_certificate_cannot_impersonate_another_node() {
    let target = Target::new(3);
    let second = target.engines[1].settings().tls().unwrap();
    target.assert_rejects_hello(
        &second,
        &hello_of(1),
        RejectionCode::Tls,
        "the certificate of node 2 can't speak as node 1",
    );
    // Under its own id, the node passes the certificate check and is rejected only for its store id.
    let own = Hello { has_postscript: true, target: NodeId(3), ..hello_of(2) };
    target.assert_rejects_hello(&second, &own, RejectionCode::OtherStore, "a different data directory");
    assert!(
        error_from_impostor(&second, 1, &target.app)
            .contains("the certificate of node 2 can't speak as node 1")
    );
    let opened = Engine::open_tuned(Config::embedded(target.ca.dir().join("other")).tls(second));
    assert!(opened.err().unwrap().to_string().contains("belongs to node 2, but this is node 1"));
    target.assert_still_serves();
}

/// Runs a fake server that presents `files` and responds to a hello as `node`. Returns the error of a client that
/// connects to it.
fn error_from_impostor(files: &Tls, node: u64, client: &Tls) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (chain, key) = load_identity(files);
    let address = listener.local_addr().unwrap().to_string();
    let config = ServerConfig::builder_with_provider(default_provider().into());
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let server = std::thread::spawn(move || -> io::Result<()> {
        let mut stream =
            StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), listener.accept()?.0);
        stream.read_exact(&mut [0; HELLO_LEN])?;
        stream.write_all(&HelloResponse::Accepted(hello_of(node)).encode())
    });
    let message = Client::connect_with(&[address], client).expect_err("the impostor was trusted").to_string();
    // The server may fail, because the client may have aborted the handshake.
    let _ = server.join().unwrap();
    message
}

#[test]
fn client_without_certificate_is_rejected() {
    let target = Target::new(1);
    let message = exchange(&mut target.dial(None), &Hello::of_client(0)).unwrap_err().to_string();
    assert!(message.contains("CertificateRequired"), "{message}");
    let mut with_one = target.dial(Some(&target.app));
    assert_matches!(exchange(&mut with_one, &Hello::of_client(0)), Ok(HelloResponse::Accepted(_)));
    assert_eq!(with_one.conn.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    target.assert_still_serves();
}

#[test]
fn plain_text_connection_to_tls_port_is_rejected_with_advice() {
    let target = Target::new(2);
    let message = Client::connect(&[target.address()]).err().unwrap().to_string();
    assert!(message.contains("accepts only TLS: a command needs --ca, --cert and --key"), "{message}");
    for hello in [hello_of(1), Hello::of_client(0)] {
        let reply = exchange(&mut TcpStream::connect(target.address()).unwrap(), &hello).unwrap();
        let HelloResponse::Refused { code, text } = &reply else { panic!("{reply:?}") };
        assert!(*code == RejectionCode::Tls && text.ends_with("`[tls]`"), "{reply:?}");
    }
    target.assert_still_serves();
}

#[test]
fn tls_connection_to_plain_port_fails_without_fallback() {
    let ca = Ca::new();
    let dir = temp_dir();
    let engine =
        Engine::open(small(Config { listen: Some(address()), ..Config::embedded(dir.path()) })).unwrap();
    let at = [engine.address().unwrap()];
    let message = Client::connect_with(&at, &ca.client("app", None))
        .expect_err("the connection fell back to plain text")
        .to_string();
    assert!(message.contains("the other end doesn't speak TLS"), "{message}");
    let joining =
        Config { timeout: Duration::from_nanos(1), ..Config::joining(ca.dir().join("2"), address(), &at) };
    let message = Engine::open_tuned(joining.tls(ca.node(2)))
        .expect_err("the connection fell back to plain text")
        .to_string();
    assert!(message.contains("the other end doesn't speak TLS"), "{message}");
    verify_and_overwrite(&Client::connect(&at).unwrap().with_timeout(GUARD), 0);
}

#[test]
fn incomplete_handshake_is_closed() {
    let target = Target::new(1);
    let mut in_a_record = target.half_handshake();
    let mut between_records = target.dial(None);
    between_records.conn.write_tls(&mut between_records.sock).unwrap();
    drop(target.half_handshake());
    await_close(&mut in_a_record);
    await_close(&mut between_records.sock);
    target.assert_still_serves();
}

#[test]
fn flood_of_incomplete_handshakes_does_not_lock_out_clients() {
    let target = Target::new(1);
    // This is three times the limit on pending handshakes. The client connects while the limit is reached, and tries
    // only once.
    let mut strangers = Vec::from_iter((0..200).map(|_| target.half_handshake()));
    connect(&target.engines[0], &target.app).put_blocking("among", "strangers").unwrap();
    for socket in &mut strangers {
        await_close(socket);
    }
    target.assert_still_serves();
}

#[test]
fn revoked_client_and_node_are_disconnected_and_rejected() {
    let target = Target::new(3);
    let gone = target.ca.client("gone", None);
    let first = target.engines[0].settings().tls().unwrap();
    let connected = connect(&target.engines[2], &gone);
    connected.put_blocking("before", "it belongs").unwrap();
    target.ca.revoke(&gone);
    let reports_revocation =
        |read: &_| matches!(read, Err(ReadError::Unavailable(why)) if why.contains("was revoked"));
    drop(eventually(|| {
        holds(connected.with_timeout(Duration::from_millis(300)).get_blocking("before"), reports_revocation)
    }));
    target.assert_rejects(&gone, "because it was revoked");

    target.ca.revoke(&first);
    eventually(|| holds(target.engines[0].tls_status().unwrap(), |status| status.refused.is_some()));
    let cut_off = target.engines[0].client().with_timeout(Duration::from_secs(3));
    drop(eventually(|| holds(cut_off.put_blocking("after", "it is out"), Result::is_err)));
    let message = || format!("{:?}", exchange(&mut target.dial(Some(&first)), &hello_of(1)));
    eventually(|| holds(message(), |message| message.contains("CertificateRevoked")));
    target.assert_still_serves();
}
