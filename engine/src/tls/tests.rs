//! Tests of TLS without sockets: encryption, loading and reloading certificates, and revocation.

use super::*;
use crate::cli::authority::{Authority, DAY_S};
use floe_shard::NodeId;
use std::fs;
use tempfile::TempDir;

const YEAR_S: i64 = 365 * DAY_S;
const NODE: Holder = Holder::Node(NodeId(1));

fn client(name: &str) -> Holder {
    Holder::Client { name: name.into(), role: None }
}

/// Creates a CA, and issues the certificate files of node 1.
fn certified() -> (TempDir, Authority, Tls) {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(dir.path(), YEAR_S).unwrap();
    let files = authority.issue(&NODE, &[], YEAR_S).unwrap();
    (dir, authority, files)
}

fn node(files: &Tls) -> Result<Keyring, TlsError> {
    Keyring::of_node(files, true, Role::default())
}

/// Encrypts `bytes` with `from`, and feeds the TLS records to `to` in chunks of `piece` bytes. Returns the plaintext.
fn pass(from: &Cipher, to: &Cipher, mut bytes: &[u8], piece: usize) -> Result<Vec<u8>, TlsError> {
    let mut records = from.own_records().to_vec();
    let mut got = Vec::new();
    while !bytes.is_empty() {
        let (taken, sealed) = from.seal(bytes.chunks(1000))?;
        records.extend(sealed);
        bytes = &bytes[taken..];
    }
    for piece in records.chunks(piece) {
        to.open(piece, |opened| {
            got.extend(opened);
            Ok::<_, TlsError>(())
        })?;
    }
    Ok(got)
}

/// Runs a handshake, and returns the ciphers of the dialer and of the acceptor.
fn connect(dialer: &Keyring, acceptor: &Keyring) -> Result<(Cipher, Cipher), TlsError> {
    let dialer_end = dialer.dialing()?;
    let acceptor_end = acceptor.accepting()?;
    while acceptor_end.is_handshaking() {
        pass(&dialer_end, &acceptor_end, &[], 100)?;
        pass(&acceptor_end, &dialer_end, &[], 100)?;
    }
    dialer.admit(&dialer_end)?;
    acceptor.admit(&acceptor_end)?;
    Ok((dialer_end, acceptor_end))
}

#[test]
fn fragmented_records_decrypt_intact_and_tampering_is_detected() {
    let (_dir, _authority, files) = certified();
    let keyring = node(&files).unwrap();
    let (dialer_end, acceptor_end) = connect(&keyring, &keyring).unwrap();
    let bytes = Vec::from_iter((0..200_000_u32).map(|at| (at % 251) as u8));
    for piece in [3, 4097, 16 << 10, usize::MAX] {
        assert!(pass(&dialer_end, &acceptor_end, &bytes, piece).unwrap() == bytes, "pieces of {piece}");
    }
    let mut sealed = dialer_end.seal([&b"a secret"[..]].into_iter()).unwrap().1.to_vec();
    assert!(!sealed.windows(6).any(|window| window == b"secret"));
    sealed[8] ^= 1;
    assert!(
        acceptor_end
            .open(&sealed, |_| -> Result<(), TlsError> { panic!("a tampered record was decrypted") })
            .is_err()
    );
}

#[test]
fn pem_files_load_despite_formatting_by_editors_and_other_tools() {
    let (dir, _authority, files) = certified();
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|file| fs::read_to_string(file).unwrap());
    let changes: [fn(&str) -> String; 5] = [
        |text| text.replace('\n', "\r\n"),
        |text| format!("\u{feff}{text}"),
        |text| text.trim_end().replace('\n', " "),
        |text| format!("Bag Attributes\n  friendlyName: é\n{}\n\n", text.replace('\n', " \n  ")),
        |text| {
            format!("-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n{text}")
        },
    ];
    for change in changes {
        for (file, text) in [(&files.ca, &ca), (&files.cert, &cert), (&files.key, &key)] {
            fs::write(file, change(text)).unwrap();
        }
        node(&files).unwrap();
    }
    let both = dir.path().join("both.pem");
    fs::write(&both, format!("{key}{cert}")).unwrap();
    node(&Tls::new(&files.ca, &both, &both)).unwrap();
}

#[test]
fn each_mistake_in_tls_files_gets_a_specific_error() {
    let (dir, authority, files) = certified();
    let Tls { ca, cert, key } = &files;
    let other = authority.issue(&client("app"), &[], YEAR_S).unwrap();
    let (_elsewhere, _, foreign) = certified();
    let expired = authority.issue(&Holder::Node(NodeId(2)), &[], -DAY_S).unwrap();
    let text = fs::read_to_string(key).unwrap();
    let locked = dir.path().join("locked.key");
    fs::write(&locked, text.replace("PRIVATE", "ENCRYPTED PRIVATE")).unwrap();
    for (files, expected) in [
        (Tls::new(ca, cert, "nowhere.key"), "can't read the key nowhere.key"),
        (Tls::new(dir.path(), cert, key), "must be a plain file"),
        (Tls::new(ca, key, cert), "node-1.key has no certificate"),
        (Tls::new(ca, cert, cert), "node-1.crt has no private key"),
        (Tls::new(ca, cert, &other.key), "client-app.key isn't the key of"),
        (Tls::new(ca, cert, &locked), "has a password"),
        (Tls::new(ca, cert, &text), "the name of a file, not as its text"),
        (Tls::new(&foreign.ca, cert, key), "was issued by a CA that is not in the local CA file"),
        (other.clone(), "belongs to client \"app\": a node needs"),
        (expired, "node-2.crt has expired on 2"),
    ] {
        let message = node(&files).unwrap_err().0;
        assert!(
            message.contains(expected) && !message.contains(text.lines().nth(1).unwrap()),
            "{expected}: {message}"
        );
    }
    authority.revoke(&[vec![7]]).unwrap();
    fs::write(ca, fs::read_to_string(ca).unwrap().repeat(2)).unwrap();
    assert!(node(&files).unwrap_err().0.contains("two lists"));
}

#[test]
fn corrupt_tls_file_causes_no_panic_and_errors_never_quote_the_key() {
    let (_dir, authority, files) = certified();
    authority.revoke(&[vec![7]]).unwrap();
    let key = fs::read_to_string(&files.key).unwrap();
    let secret = &key.lines().nth(1).unwrap()[50..];
    let mut refused = 0;
    for file in [&files.ca, &files.cert, &files.key] {
        let whole = fs::read(file).unwrap();
        for at in (0..whole.len()).step_by(7) {
            let with = |byte: u8| [&whole[..at], &[byte], &whole[at + 1..]].concat();
            for corrupted in [whole[..at].to_vec(), with(b'A'), with(0xFF)] {
                fs::write(file, corrupted).unwrap();
                let message = node(&files).err().map(String::from);
                assert!(!message.as_ref().is_some_and(|message| message.contains(secret)), "{message:?}");
                refused += usize::from(message.is_some());
            }
        }
        fs::write(file, whole).unwrap();
    }
    assert!(refused > 400, "{refused}");
}

#[test]
fn node_keeps_previous_tls_files_if_new_ones_are_unusable() {
    let (_dir, authority, files) = certified();
    let keyring = node(&files).unwrap();
    let first = keyring.status().serial;
    let (_elsewhere, _, foreign) = certified();
    let issue = |holder: &Holder| authority.issue(holder, &[], YEAR_S).unwrap();
    let second = issue(&Holder::Node(NodeId(2)));
    let app = issue(&client("app"));
    for (from, expected) in [
        ([&second.cert, &app.key], "isn't the key of"),
        ([&second.cert, &second.key], "belongs to node 2, but this is node 1"),
        ([&app.cert, &app.key], "belongs to client"),
        ([&foreign.cert, &foreign.key], "was issued by a CA that"),
    ] {
        let [cert, key] = from;
        fs::copy(cert, &files.cert).unwrap();
        fs::copy(key, &files.key).unwrap();
        keyring.refresh();
        let status = keyring.status();
        assert!(status.serial == first && status.unusable.as_ref().unwrap().contains(expected), "{status:?}");
        connect(&keyring, &keyring).unwrap();
    }
    authority.issue(&NODE, &[], DAY_S).unwrap();
    keyring.refresh();
    let status = keyring.status();
    assert!(status.serial != first && status.unusable.is_none() && status.expires_soon(), "{status:?}");
}

#[test]
fn revocation_closes_only_the_connections_of_that_certificate() {
    let (_dir, authority, files) = certified();
    let keyring = node(&files).unwrap();
    let [gone, kept] = ["gone", "kept"].map(|name| authority.issue(&client(name), &[], YEAR_S).unwrap());
    let connections =
        [&gone, &kept].map(|files| connect(&Keyring::of_client(files).unwrap(), &keyring).unwrap());
    authority.revoke(&[authority.serial_of(&gone.cert).unwrap()]).unwrap();
    // Also revoke the node's own certificate. The node must still apply the revocation list.
    assert_eq!(authority.revoke(&[authority.serial_of(&files.cert).unwrap()]), Ok(2));
    keyring.refresh();
    assert!(keyring.status().refused.unwrap().contains("node-1.crt was revoked"));
    let [(dialer_end, acceptor_end), (other, other_acceptor_end)] = &connections;
    assert!(pass(dialer_end, acceptor_end, b"in", 100).unwrap_err().0.contains("was revoked"));
    assert!(pass(acceptor_end, dialer_end, b"out", 100).is_err());
    assert_eq!(pass(other, other_acceptor_end, b"in", 100).unwrap(), b"in");
}

#[test]
fn ca_can_be_rotated_through_a_file_with_old_and_new_ca() {
    let (_old, _, old) = certified();
    let (_new, authority, new) = certified();
    let before = node(&old).unwrap();
    let both = [&old.ca, &new.ca].map(|file| fs::read(file).unwrap()).concat();
    for file in [&old.ca, &new.ca] {
        fs::write(file, &both).unwrap();
    }
    authority.revoke(&[vec![7]]).unwrap();
    let after = node(&new).unwrap();
    let (dialer_end, acceptor_end) = connect(&before, &after).unwrap();
    let text = fs::read_to_string(&new.ca).unwrap();
    fs::write(&new.ca, &text[text.rfind("-----BEGIN CERTIFICATE").unwrap()..]).unwrap();
    after.refresh();
    assert!(pass(&dialer_end, &acceptor_end, b"in", 100).unwrap_err().0.contains("was issued by a CA that"));
}

#[test]
fn ca_expires_soon_in_the_last_tenth_of_its_lifetime() {
    // A CA's validity starts an hour before its creation.
    for (validity_s, is_near) in [(YEAR_S, false), (DAY_S, false), (200, true)] {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), validity_s).unwrap();
        let trust = node(&authority.issue(&NODE, &[], YEAR_S).unwrap()).unwrap().status().trust;
        assert_eq!((trust.ca_expires_at(), trust.ca_expires_soon()), (Some(authority.expires_at()), is_near));
    }
}

#[test]
fn revocation_list_in_unsupported_encoding_is_rejected() {
    let (_dir, authority, files) = certified();
    let keyring = node(&files).unwrap();
    let bare = fs::read(&files.ca).unwrap();
    authority.revoke(&[vec![7]]).unwrap();
    let der: Vec<u8> = pem::Pem::read("", &files.ca).unwrap().all(pem::REVOKED).unwrap().remove(0);
    let text = pem::section(pem::REVOKED, &der).to_string();
    let lines = Vec::from_iter(text.lines().filter(|line| !line.starts_with('-')));
    for (list, expected) in [
        (der, "binary data such as DER"),
        (lines.join("\n").into(), "Base64 outside of a section"),
        (lines.concat().into(), "Base64 outside of a section"),
        (text[1..].into(), "Base64 outside of a section"),
        (text.replace("X509 CRL", "CRL").into(), "another label"),
        (text.bytes().flat_map(|byte| [byte, 0]).collect(), "binary data"),
    ] {
        fs::write(&files.ca, [&bare[..], &list].concat()).unwrap();
        keyring.refresh();
        assert!(keyring.status().unusable.unwrap().contains(expected), "{expected}");
        assert!(authority.revoke(&[vec![8]]).unwrap_err().contains(expected), "{expected}");
    }
}
