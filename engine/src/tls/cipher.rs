//! [`Cipher`]: the TLS of one connection, without its socket.

use super::{TlsError, reasons};
use bytes::Bytes;
use parking_lot::Mutex;
use rustls::Connection;
use rustls::pki_types::CertificateDer;
use std::fmt;
use std::io::{BufRead, IoSlice, Write};
use std::sync::{Arc, Weak};

/// Bytes that are sealed at a time. Nothing can overtake them any more, and the other direction waits for them: at
/// 100 Mbit/s they take 5 ms to send.
const SEALED_BYTES_MAX: usize = 64 << 10;
/// What the headers and tags of their records take, and more.
const OVERHEAD_BYTES: usize = 256;

/// Seals what is sent and opens what is received. Each direction holds a clone.
#[derive(Clone)]
pub struct Cipher(Arc<Mutex<State>>);

struct State {
    tls: Connection,
    /// Why the other end isn't trusted any more.
    barred: Option<TlsError>,
}

/// A cipher that may be gone with its connection.
pub(super) struct WeakCipher(Weak<Mutex<State>>);

impl Cipher {
    pub(super) fn new(mut tls: Connection) -> Self {
        tls.set_buffer_limit(None);
        Self(Arc::new(Mutex::new(State { tls, barred: None })))
    }

    /// Seals the first bytes of `parts`. Returns how many it took, and the records. These must be sent whole, and
    /// before any that are sealed later.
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

    /// Takes bytes from the socket, and hands what their complete records hold to `each`.
    pub fn open<E: From<TlsError>>(
        &self,
        mut received: &[u8],
        mut each: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut state = self.0.lock();
        state.check()?;
        while !received.is_empty() {
            if state.tls.read_tls(&mut received).map_err(|error| TlsError(error.to_string()))? == 0 {
                return Err(TlsError("the other end goes on after its last record".into()).into());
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

    /// The records that TLS itself has to send: the next step of the handshake, or why that has failed.
    pub(crate) fn own_records(&self) -> Bytes {
        self.0.lock().records(0)
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        self.0.lock().tls.is_handshaking()
    }

    /// The other end's certificates, and whether that end has accepted the connection.
    pub(super) fn other_end(&self) -> (Vec<CertificateDer<'static>>, bool) {
        let tls = &self.0.lock().tls;
        (tls.peer_certificates().unwrap_or_default().to_vec(), matches!(tls, Connection::Client(_)))
    }

    /// Lets nothing pass from now on. The connection ends with its next bytes in either direction.
    pub(super) fn bar(&self, why: TlsError) {
        self.0.lock().barred = Some(why);
    }

    /// Fails if the other end isn't trusted any more.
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

impl State {
    fn check(&self) -> Result<(), TlsError> {
        self.barred.clone().map_or(Ok(()), Err)
    }

    fn records(&mut self, payload_bytes: usize) -> Bytes {
        let mut records = Vec::with_capacity(payload_bytes + OVERHEAD_BYTES);
        while self.tls.wants_write() {
            self.tls.write_tls(&mut records).expect("a vector takes all bytes");
        }
        records.into()
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cipher").finish_non_exhaustive()
    }
}
