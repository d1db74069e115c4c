//! Checks that the contents of a node's private key file appear neither in any output nor in the memory that a core
//! dump would contain.

use super::commands::{Shell, https};
use crate::fixture::{address, eventually, holds};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Returns two byte patterns that reveal a key's secret scalar: a part of its PEM text, and the decoded bytes.
fn secret_patterns(key: &Path) -> [Vec<u8>; 2] {
    // The DER bytes that precede the 32 bytes of a P-256 key: version 1, and the key's length.
    const BEFORE: [u8; 5] = [2, 1, 1, 4, 32];
    let text = fs::read_to_string(key).unwrap();
    let decoded = PrivateKeyDer::from_pem_file(key).unwrap();
    let number = decoded.secret_der().windows(37).find_map(|window| window.strip_prefix(&BEFORE)).unwrap();
    [text.lines().nth(2).unwrap()[..24].into(), number.into()]
}

/// Returns the non-zero pages of a child process's writable memory.
fn memory_of(process: u32) -> Vec<u8> {
    let memory = File::open(format!("/proc/{process}/mem")).unwrap();
    let mut all = Vec::new();
    for line in fs::read_to_string(format!("/proc/{process}/maps"))
        .unwrap()
        .lines()
        .filter(|line| line.contains(" rw-p "))
    {
        let mut bounds = line.split(['-', ' ']).map(|hex| u64::from_str_radix(hex, 16).unwrap());
        let start = bounds.next().unwrap();
        let end = bounds.next().unwrap();
        let mut page = [0; 4096];
        for at in (start..end).step_by(page.len()) {
            // The read may fail because a thread has exited in the meantime.
            if memory.read_exact_at(&mut page, at).is_ok() && page != [0; 4096] {
                all.extend(page);
            }
        }
    }
    all
}

fn contains_bytes(all: &[u8], part: &[u8]) -> bool {
    all.windows(part.len()).any(|window| window[0] == part[0] && window == part)
}

#[test]
fn private_key_appears_neither_in_output_nor_as_leftover_in_memory() {
    let mut shell = Shell::new();
    let metrics = address();
    let node = shell.follow_guide(&format!("--metrics {metrics} --metrics-tls"));
    let [ca, cert, key] =
        ["ca.crt", "node-1.crt", "node-1.key"].map(|name| shell.dir().join("certs").join(name));
    let first = secret_patterns(&key);
    let memory = memory_of(node.id());
    assert!(!first.iter().any(|form| contains_bytes(&memory, form)), "the key is in memory after the start");
    let mut all_output = shell.run("floe cert node 1 --renew --days 3");
    let second = secret_patterns(&key);
    eventually(|| holds(shell.run("floe status"), |status| status.contains("RENEW")));
    // Truncate the key and put it on one line, because parsers tend to quote such input in their errors.
    fs::write(&key, &fs::read_to_string(&key).unwrap().replace('\n', "")[..200]).unwrap();
    all_output += &eventually(|| holds(shell.run("floe status"), |status| status.contains("AREN'T IN USE")));
    all_output +=
        &(shell.run("floe status --json; floe tune show; cat log") + &https(&metrics, &ca, "/metrics"));
    all_output += &shell.try_run("floe get a --cert certs/node-1.crt --key certs/node-1.key").unwrap_err();
    all_output += &shell.try_run("FLOE_KEY=$(cat certs/node-1.key) floe get a").unwrap_err();
    all_output += &shell.run("FLOE_KEY=$(cat certs/node-1.key) floe get --help");
    // Remove the file, because the node keeps rereading a file that it cannot use.
    fs::remove_file(&key).unwrap();
    eventually(|| holds(shell.run("floe status"), |status| status.contains("can't read the key")));
    let memory = memory_of(node.id());
    assert!(
        contains_bytes(&memory, &CertificateDer::from_pem_file(cert).unwrap()),
        "this isn't the node's memory"
    );
    for (at, form) in first.iter().chain(&second).enumerate() {
        assert!(!contains_bytes(all_output.as_bytes(), form) && !contains_bytes(&memory, form), "form {at}");
    }
    // The crypto library keeps the scalar of the current key in little-endian order. The replaced key must be gone.
    let [replaced, in_use] = [first, second].map(|[_, number]| Vec::from_iter(number.into_iter().rev()));
    assert!(contains_bytes(&memory, &in_use) && !contains_bytes(&memory, &replaced));
}
