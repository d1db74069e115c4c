//! [`Cipher`]: the TLS state of one connection. It encrypts and decrypts bytes, and leaves all socket I/O to its
//! caller.

use super::{TlsError, reasons};
use bytes::Bytes;
use parking_lot::Mutex;
use rustls::Connection;
use rustls::pki_types::CertificateDer;
use std::fmt;
use std::io::{BufRead, IoSlice, Write};
use std::sync::{Arc, Weak};

/// The maximum number of bytes that are encrypted at once. Urgent frames cannot overtake encrypted bytes, and the
/// other direction waits while they are encrypted. At 100 Mbit/s, this many take 5 ms to send.
const SEALED_BYTES_MAX: usize = 64 << 10;
/// An upper bound on the headers and authentication tags of the resulting records.
const OVERHEAD_BYTES: usize = 256;

/// Encrypts (*seals*) outgoing bytes and decrypts (*opens*) incoming ones. Each direction of a connection holds a
/// clone.
#[derive(Clone)]
pub struct Cipher(Arc<Mutex<CipherState>>);

struct CipherState {
    tls: Connection,
    /// Why the other end is no longer trusted.
    distrust_reason: Option<TlsError>,
}

/// A weak reference to a cipher, which does not outlive its connection.
pub(super) struct WeakCipher(Weak<Mutex<CipherState>>);

impl Cipher {
    pub(super) fn new(mut tls: Connection) -> Self {
        tls.set_buffer_limit(None);
        Self(Arc::new(Mutex::new(CipherState { tls, distrust_reason: None })))
    }

    /// Encrypts a prefix of `parts`, of at most 64 KiB. Returns the number of bytes consumed and the TLS records,
    /// which must be sent completely and before any later ones. Fails if the other end is no longer trusted.
    pub fn seal<'a>(&self, parts: impl Iterator<Item = &'a [u8]>) -> Result<(usize, Bytes), TlsError> {
        let mut room = SEALED_BYTES_MAX;
        let slices = Vec::from_iter(parts.map_while(|part| {
            let len = (room > 0).then(|| part.len().min(room))?;
            room -= len;
            Some(IoSlice::new(&part[..len]))
        }));
        let mut state = self.0.lock();
        state.check()?;
        let taken =
            state.tls.writer().write_vectored(&slices).map_err(|error| TlsError(error.to_string()))?;
        Ok((taken, state.records(taken)))
    }

    /// Decrypts bytes from the socket, and passes the plaintext of each complete record to `each`. Fails on a TLS
    /// error, if the other end is no longer trusted, or if `each` fails.
    pub fn open<E: From<TlsError>>(
        &self,
        mut received: &[u8],
        mut each: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut state = self.0.lock();
        state.check()?;
        while !received.is_empty() {
            if state.tls.read_tls(&mut received).map_err(|error| TlsError(error.to_string()))? == 0 {
                return Err(TlsError("the other end sent data after its last record".into()).into());
            }
            state.tls.process_new_packets().map_err(|error| reasons::of_connection(&error))?;
            let mut reader = state.tls.reader();
            while let Ok(opened @ [_, ..]) = reader.fill_buf() {
                let len = opened.len();
                each(opened)?;
                reader.consume(len);
            }
        }
        Ok(())
    }

    /// Returns the records that TLS itself needs to send, such as the next handshake message or an alert.
    pub(crate) fn own_records(&self) -> Bytes {
        self.0.lock().records(0)
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        self.0.lock().tls.is_handshaking()
    }

    /// Returns the other end's certificate chain, and whether that end is the TLS server.
    pub(super) fn peer_chain(&self) -> (Vec<CertificateDer<'static>>, bool) {
        let tls = &self.0.lock().tls;
        (tls.peer_certificates().unwrap_or_default().to_vec(), matches!(tls, Connection::Client(_)))
    }

    /// Makes all further encryption and decryption fail, which closes the connection on its next traffic in either
    /// direction.
    pub(super) fn distrust(&self, why: TlsError) {
        self.0.lock().distrust_reason = Some(why);
    }

    /// Fails if the other end is no longer trusted.
    pub(crate) fn check(&self) -> Result<(), TlsError> {
        self.0.lock().check()
    }

    pub(super) fn downgrade(&self) -> WeakCipher {
        WeakCipher(Arc::downgrade(&self.0))
    }
}

impl WeakCipher {
    pub(super) fn upgrade(&self) -> Option<Cipher> {
        self.0.upgrade().map(Cipher)
    }

    pub(super) fn is_gone(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl CipherState {
    fn check(&self) -> Result<(), TlsError> {
        self.distrust_reason.clone().map_or(Ok(()), Err)
    }

    fn records(&mut self, payload_bytes: usize) -> Bytes {
        let mut records = Vec::with_capacity(payload_bytes + OVERHEAD_BYTES);
        while self.tls.wants_write() {
            self.tls.write_tls(&mut records).expect("writing to a vector cannot fail");
        }
        records.into()
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cipher").finish_non_exhaustive()
    }
}
