//! Tests of the connection handshake, the acceptor and the dialer, over loopback sockets.

use super::*;
use crate::mailbox::{Control, Mailbox};
use floe_core::protocol::codec::checksum;
use floe_shard::NodeId;
use std::assert_matches;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Instant;

const HANG_TIMEOUT: Duration = Duration::from_secs(30);

fn identity(node: u64, cores: u16) -> HelloIdentity {
    HelloIdentity {
        cluster: 0xC1,
        node: NodeId(node),
        store_uuid: 100 + u128::from(node),
        boot_epoch: 3,
        cores,
    }
}

/// An acceptor for node 9, together with the peer directories known to node 1, which dials it.
struct Accepting {
    acceptor: Acceptor,
    stores_of_1: Arc<PeerStores>,
    _dirs: [tempfile::TempDir; 2],
}

impl Accepting {
    fn address(&self) -> SocketAddr {
        self.acceptor.address()
    }
}

fn acceptor(cores: u16, known: &[u64]) -> (Accepting, Vec<Arc<Mailbox>>) {
    let mailboxes: Vec<_> = (0..cores).map(|_| Arc::new(Mailbox::new(4))).collect();
    let known = known.iter().map(|id| NodeId(*id)).collect();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [stores, stores_of_1] = dirs.each_ref().map(|dir| Arc::new(PeerStores::open(dir.path()).unwrap()));
    let started = Acceptor::start(listener, identity(9, cores), known, mailboxes.clone(), None, stores, None);
    (Accepting { acceptor: started.unwrap(), stores_of_1, _dirs: dirs }, mailboxes)
}

fn send_raw(to: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(to).unwrap();
    socket.write_all(bytes).unwrap();
    socket
}

/// Sends a hello. That of a core names node 9 in its postscript.
fn ask(to: SocketAddr, hello: &Hello) -> HelloResponse {
    let hello = Hello { has_postscript: hello.kind == HelloKind::Core, target: NodeId(9), ..*hello };
    let mut channel = Channel::new(Arc::new(send_raw(to, &hello.encode()))).unwrap();
    loop {
        match HelloResponse::parse(&channel.read(HANG_TIMEOUT).unwrap()).unwrap() {
            HelloResponse::SendPostscript => channel.write(&hello.postscript()).unwrap(),
            response => return response,
        }
    }
}

fn await_accepted(mailbox: &Mailbox) -> PeerSocket {
    let until = Instant::now() + HANG_TIMEOUT;
    loop {
        if let Some(Control::Accepted(connection)) = mailbox.take_control() {
            return connection;
        }
        assert!(Instant::now() < until, "no connection reached the core");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn noise(seed: &mut u64) -> u8 {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    (*seed >> 56) as u8
}

#[test]
fn hellos_and_replies_round_trip_and_detect_bit_flips() {
    let hello = identity(7, 4).hello(3, 1);
    let bytes = hello.encode();
    assert_eq!(Hello::parse(&bytes), Ok(hello));
    for bit in 0..bytes.len() * 8 {
        let mut corrupted = bytes;
        corrupted[bit / 8] ^= 1 << (bit % 8);
        assert!(Hello::parse(&corrupted).is_err(), "bit {bit}");
    }
    let text = "é".repeat(100);
    let refused = HelloResponse::Refused { code: RejectionCode::Version, text: text.clone() };
    let HelloResponse::Refused { code, text: cut } = HelloResponse::parse(&refused.encode()).unwrap() else {
        panic!()
    };
    assert_eq!((code, cut.as_str()), (RejectionCode::Version, &text[..160]));
    for response in [HelloResponse::Accepted(hello), refused] {
        let bytes = response.encode();
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(HelloResponse::parse(&corrupted).is_err(), "bit {bit}");
        }
    }
}

#[test]
fn hello_parsers_do_not_panic_on_random_bytes_with_valid_checksum() {
    let mut seed = 5;
    for _ in 0..20_000 {
        let mut hello: [u8; HELLO_LEN] = std::array::from_fn(|_| noise(&mut seed));
        hello[..8].copy_from_slice(b"FLOEHELO");
        let crc = checksum(&hello[..76]);
        hello[76..].copy_from_slice(&crc.to_le_bytes());
        let _ = Hello::parse(&hello);
        let mut response: [u8; RESPONSE_LEN] = std::array::from_fn(|_| noise(&mut seed));
        response[..8].copy_from_slice(b"FLOEREPL");
        response[8..12].copy_from_slice(&[noise(&mut seed) % 12, 0, noise(&mut seed), 0]);
        let crc = checksum(&response[..RESPONSE_LEN - 4]);
        response[RESPONSE_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
        let _ = HelloResponse::parse(&response);
    }
}

#[test]
fn acceptor_keeps_serving_after_silent_truncated_and_garbage_hellos() {
    let (acceptor, mailboxes) = acceptor(1, &[1]);
    let hello = identity(1, 1).hello(0, 0);
    let mut seed = 77;
    let mut held: Vec<TcpStream> = (0..20).map(|_| send_raw(acceptor.address(), b"")).collect();
    for attempt in 0..20 {
        let junk: Vec<u8> = (0..HELLO_LEN).map(|_| noise(&mut seed)).collect();
        held.push(send_raw(acceptor.address(), &junk));
        drop(send_raw(acceptor.address(), &hello.encode()[..attempt * 4]));
    }
    let response = ask(acceptor.address(), &hello);
    let HelloResponse::Accepted(own) = response else { panic!("{response:?}") };
    assert_eq!(own, Hello { start: own.start, ..identity(9, 1).hello(0, 0) });
    let connection = await_accepted(&mailboxes[0]);
    assert_eq!((connection.peer.node, connection.cores), (hello.node, hello.cores));
    acceptor.acceptor.stop();
}

#[test]
fn each_invalid_hello_is_rejected_with_its_own_code() {
    let (acceptor, mailboxes) = acceptor(2, &[1, 2, 10]);
    let good = identity(1, 2).hello(0, 0);
    let refused = |hello: Hello| match ask(acceptor.address(), &hello) {
        HelloResponse::Refused { code, .. } => code,
        other => panic!("{other:?} to {hello:?}"),
    };
    assert_eq!(refused(Hello { cluster: 1, ..good }), RejectionCode::WrongCluster);
    assert_eq!(refused(Hello { protocol_min: 99, protocol_max: 99, ..good }), RejectionCode::Version);
    assert_eq!(refused(Hello { node: NodeId(3), ..good }), RejectionCode::UnknownNode);
    assert_eq!(refused(Hello { node: NodeId(9), ..good }), RejectionCode::OwnNode);
    assert_eq!(refused(Hello { node: NodeId(10), ..good }), RejectionCode::WrongDirection);
    assert_eq!(refused(Hello { target_core: 2, ..good }), RejectionCode::NoSuchCore);
    assert_eq!(refused(Hello { store_uuid: 109, ..good }), RejectionCode::DuplicateStore);
    assert_matches!(ask(acceptor.address(), &good), HelloResponse::Accepted(_));
    // Wait for the connection, because the acceptor records the peer's directory id only after it has replied.
    await_accepted(&mailboxes[0]);
    assert_eq!(refused(Hello { node: NodeId(2), ..good }), RejectionCode::DuplicateStore);
    assert_eq!(refused(Hello { store_uuid: 77, ..good }), RejectionCode::OtherStore);
    mailboxes[1].close();
    assert_eq!(refused(Hello { target_core: 1, ..good }), RejectionCode::NotReady);
}

fn dial(acceptor: &Accepting, core: u16, cores: u16) -> (Dialer, Arc<Mailbox>) {
    dial_knowing(Arc::clone(&acceptor.stores_of_1), acceptor, core, cores)
}

fn dial_knowing(
    stores: Arc<PeerStores>,
    acceptor: &Accepting,
    core: u16,
    cores: u16,
) -> (Dialer, Arc<Mailbox>) {
    let mailbox = Arc::new(Mailbox::new(1));
    let dialer = Dialer::start(DialSetup {
        peer: NodeId(9),
        address: acceptor.address().to_string(),
        core,
        own: identity(1, cores),
        stores,
        keyring: None,
        mailbox: Arc::clone(&mailbox),
    });
    (dialer.unwrap(), mailbox)
}

#[test]
fn dialer_rejects_peer_whose_directory_id_has_changed() {
    let (acceptor, mailboxes) = acceptor(1, &[1]);
    let elsewhere = tempfile::tempdir().unwrap();
    let stores = PeerStores::open(elsewhere.path()).unwrap();
    stores.record(&Hello { store_uuid: 77, ..identity(9, 1).hello(0, 0) }).unwrap();
    let (dialer, refusing) = dial_knowing(Arc::new(stores), &acceptor, 0, 1);
    std::thread::sleep(Duration::from_millis(100));
    assert!(refusing.take_control().is_none(), "the dialer rejects the changed directory");
    assert!(mailboxes[0].take_control().is_none(), "the acceptor follows the dialer's rejection");
    drop(dialer);
    let (_other, taking) = dial(&acceptor, 0, 1);
    await_accepted(&taking);
    await_accepted(&mailboxes[0]);
}

fn cores_of(mailbox: &Mailbox, count: usize) -> Vec<u16> {
    let mut cores: Vec<u16> = (0..count).map(|_| await_accepted(mailbox).peer.core).collect();
    cores.sort_unstable();
    cores
}

#[test]
fn core_connects_only_to_peer_cores_that_can_share_its_shards() {
    let (acceptor, mailboxes) = acceptor(3, &[1]);
    let (_like, to_like) = dial(&acceptor, 2, 3);
    assert_eq!(cores_of(&to_like, 1), [2]);
    assert_eq!(await_accepted(&mailboxes[2]).peer.core, 2);
    let (_fewer, to_fewer) = dial(&acceptor, 0, 1);
    assert_eq!(cores_of(&to_fewer, 3), [0, 1, 2]);
    // The dialer is core 4 of 5. The acceptor has no core 4, so the dialer learns the number of cores from core 0.
    let (_more, to_more) = dial(&acceptor, 4, 5);
    assert_eq!(cores_of(&to_more, 3), [0, 1, 2]);
    let (_twice, to_twice) = dial(&acceptor, 4, 6);
    assert_eq!(cores_of(&to_twice, 1), [1]);
    std::thread::sleep(Duration::from_millis(20));
    assert!(to_like.take_control().or(to_twice.take_control()).is_none(), "one connection per core pair");
}

#[test]
fn hung_peer_does_not_exhaust_the_dial_pool() {
    let (acceptor, _mailboxes) = acceptor(1, &[1]);
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    let pool = Arc::<DialPool>::default();
    let mailbox = Arc::new(Mailbox::new(1));
    let dial = |peer, address: String, core| {
        let own = identity(1, 64);
        let stores = acceptor.stores_of_1.clone();
        let mailbox = mailbox.clone();
        pool.dial(DialSetup { peer: NodeId(peer), address, core, own, stores, keyring: None, mailbox })
            .unwrap()
    };
    let _waiting = Vec::from_iter((0..64).map(|core| dial(8, hung.local_addr().unwrap().to_string(), core)));
    let _first = hung.accept().unwrap();
    let _healthy = dial(9, acceptor.address().to_string(), 0);
    await_accepted(&mailbox);
    hung.set_nonblocking(true).unwrap();
    assert!(Vec::from_iter(hung.incoming().map_while(Result::ok)).len() < 5);
}

#[test]
fn dialer_reconnects_after_lost_connection() {
    let (acceptor, _mailboxes) = acceptor(1, &[1]);
    let (dialer, mailbox) = dial(&acceptor, 0, 1);
    for _ in 0..3 {
        drop(await_accepted(&mailbox));
        dialer.lost(0);
    }
    await_accepted(&mailbox);
}

#[test]
fn hello_must_have_a_node_id_for_a_core_and_none_for_a_client() {
    let client = Hello::of_client(7);
    assert_eq!(Hello::parse(&client.encode()), Ok(client));
    let core = identity(1, 1).hello(0, 0);
    for wrong in [Hello { node: NodeId(1), ..client }, Hello { node: NodeId(0), ..core }] {
        assert_eq!(Hello::parse(&wrong.encode()), Err(HelloError::Field("node id")));
    }
    let (acceptor, _) = acceptor(1, &[1]);
    let refused = ask(acceptor.address(), &Hello::of_client(0xC1));
    assert_matches!(refused, HelloResponse::Refused { code: RejectionCode::ManyClients, .. });
    let refused = ask(acceptor.address(), &Hello::of_client(7));
    assert_matches!(refused, HelloResponse::Refused { code: RejectionCode::WrongCluster, .. });
}

/// A peer claims to know a start of this node that the node has no record of. That proves the directory to be an
/// older copy only if the peer meant to dial this node, and not one that used to have its address.
#[test]
fn only_a_hello_addressed_to_this_node_marks_it_as_a_stale_copy() {
    let dir = tempfile::tempdir().unwrap();
    let stores = Arc::new(PeerStores::open(dir.path()).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mailbox = Arc::new(Mailbox::new(4));
    let known = vec![NodeId(1)];
    let mailboxes = vec![mailbox];
    let acceptor = Acceptor::start(listener, identity(9, 1), known, mailboxes, None, stores.clone(), None);
    let acceptor = acceptor.unwrap();
    let peer = Hello { start: 5, ..identity(1, 1).hello(0, 0) };
    stores.record(&peer).unwrap();
    let send_raw = |target| {
        let hello = Hello { known: 77, target: NodeId(target), ..peer };
        connect(&acceptor.address().to_string(), &hello, None)
    };
    assert!(matches!(send_raw(8), Err(DialError::Refused(RejectionCode::WrongTarget, _))));
    assert!(matches!(send_raw(0), Err(DialError::Refused(RejectionCode::WrongTarget, _))));
    assert!(!stores.is_older_copy());
}

#[test]
fn hello_postscript_round_trips_and_detects_bit_flips() {
    let plain = Hello { has_postscript: true, ..identity(7, 4).hello(3, 1) };
    let hello = Hello { origin: u128::MAX - 1, target: NodeId(9), ..plain };
    assert_eq!(Hello::parse(&hello.encode()), Ok(plain));
    assert_eq!(plain.with_postscript(&hello.postscript()), Ok(hello));
    for bit in 0..hello.postscript().len() * 8 {
        let mut corrupted = hello.postscript();
        corrupted[bit / 8] ^= 1 << (bit % 8);
        assert!(plain.with_postscript(&corrupted).is_err(), "bit {bit}");
    }
}

#[test]
fn stopped_acceptor_frees_its_port_despite_a_duplicated_socket() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let copy = listener.try_clone().unwrap();
    let stores = Arc::new(PeerStores::open(dir.path()).unwrap());
    Acceptor::start(listener, identity(9, 1), Vec::new(), Vec::new(), None, stores, None).unwrap().stop();
    assert_eq!(
        copy.accept().unwrap_err().kind(),
        std::io::ErrorKind::InvalidInput,
        "the socket must no longer listen"
    );
}
