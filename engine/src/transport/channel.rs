//! [`Channel`]: a connection during its TLS handshake and hellos, before the first frame. All calls block, with a
//! timeout.
//!
//! A channel never reads ahead, not even into the next TLS record. Whatever follows the hellos is therefore still
//! in the socket when a core or a client poller starts waiting for it.

use super::HELLO_TIMEOUT;
use crate::tls::{Certificate, Cipher, Keyring, TlsError};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The first byte of a TLS handshake. No hello starts with it.
const HANDSHAKE: u8 = 22;
/// The size of a TLS record header, which holds the type, the version and the length.
const RECORD_HEAD_LEN: usize = 5;
/// How long the other end is given to read why it was rejected.
const LINGER: Duration = Duration::from_millis(500);

/// Why a channel has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChannelError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the other end doesn't speak TLS: a node needs `[tls]` in its settings for that")]
    NoTls,
}

/// A blocking connection, with or without TLS, on which the handshake and the hellos are exchanged.
pub(crate) struct Channel {
    /// Shared with `PendingHandshakes`, which may shut the socket down to evict it.
    socket: Arc<TcpStream>,
    cipher: Option<Cipher>,
    /// Decrypted bytes that have not been read yet.
    opened: Vec<u8>,
}

impl Channel {
    pub(super) fn new(socket: Arc<TcpStream>) -> io::Result<Self> {
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(HELLO_TIMEOUT))?;
        Ok(Self { socket, cipher: None, opened: Vec::new() })
    }

    /// Waits for the first byte and returns whether it starts a TLS handshake. The byte stays in the socket.
    pub(super) fn begins_with_tls(&self) -> io::Result<bool> {
        let mut first = [0];
        self.wait(Instant::now() + HELLO_TIMEOUT, |socket| socket.peek(&mut first))?;
        Ok(first == [HANDSHAKE])
    }

    /// Runs the TLS handshake and returns the other end's certificate. The dialing end learns only from its next
    /// read whether its own certificate was accepted.
    pub(super) fn handshake(
        &mut self,
        keyring: &Keyring,
        cipher: Cipher,
    ) -> Result<Certificate, ChannelError> {
        let until = Instant::now() + HELLO_TIMEOUT;
        self.cipher = Some(cipher.clone());
        (&*self.socket).write_all(&cipher.own_records())?;
        while cipher.is_handshaking() {
            // Write even if the read failed, so that the other end receives the alert.
            let read = self.read_record(&cipher, until);
            let written = (&*self.socket).write_all(&cipher.own_records());
            read?;
            written?;
        }
        Ok(keyring.admit(&cipher)?)
    }

    fn read_record(&mut self, cipher: &Cipher, until: Instant) -> Result<(), ChannelError> {
        let mut record = vec![0; RECORD_HEAD_LEN];
        self.fill(&mut record, until)?;
        let [20..=23, 3, _, high, low] = record[..] else { return Err(ChannelError::NoTls) };
        record.resize(RECORD_HEAD_LEN + usize::from(u16::from_be_bytes([high, low])), 0);
        self.fill(&mut record[RECORD_HEAD_LEN..], until)?;
        cipher.open(&record, |opened| {
            self.opened.extend_from_slice(opened);
            Ok(())
        })
    }

    /// Reads exactly `N` bytes. `limit` applies to the whole read, however slowly the bytes arrive.
    pub(super) fn read<const N: usize>(&mut self, limit: Duration) -> Result<[u8; N], ChannelError> {
        let until = Instant::now() + limit;
        let mut bytes = [0; N];
        let Some(cipher) = self.cipher.clone() else {
            return Ok(self.fill(&mut bytes, until).map(|()| bytes)?);
        };
        while self.opened.len() < N {
            self.read_record(&cipher, until)?;
        }
        bytes.copy_from_slice(self.opened.drain(..N).as_slice());
        Ok(bytes)
    }

    fn fill(&self, mut bytes: &mut [u8], until: Instant) -> io::Result<()> {
        while !bytes.is_empty() {
            let got = self.wait(until, |mut socket| socket.read(bytes))?;
            bytes = &mut bytes[got..];
        }
        Ok(())
    }

    /// Calls `read` until it returns data or the deadline passes.
    fn wait(
        &self,
        until: Instant,
        mut read: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::Error::new(ErrorKind::TimedOut, "no complete hello within the time limit"));
            }
            self.socket.set_read_timeout(Some(left))?;
            match read(&self.socket) {
                Ok(0) => {
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, "closed before a complete hello"));
                }
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => {}
                read => return read,
            }
        }
    }

    pub(crate) fn write(&self, mut bytes: &[u8]) -> Result<(), ChannelError> {
        let Some(cipher) = &self.cipher else { return Ok((&*self.socket).write_all(bytes)?) };
        while !bytes.is_empty() {
            let (taken, records) = cipher.seal([bytes].into_iter())?;
            (&*self.socket).write_all(&records)?;
            bytes = &bytes[taken..];
        }
        Ok(())
    }

    /// Waits briefly for the other end to close. Closing with unread data would reset the connection, and the other
    /// end might never see why it was rejected.
    pub(super) fn linger(&self) {
        let until = Instant::now() + LINGER;
        let mut unread = [0; 4096];
        if self.socket.shutdown(Shutdown::Write).is_ok() {
            while self.wait(until, |mut socket| socket.read(&mut unread)).is_ok() {}
        }
    }

    /// Removes the timeouts and returns the socket and cipher, ready for frames.
    pub(crate) fn into_parts(self) -> io::Result<(TcpStream, Option<Cipher>)> {
        if !self.opened.is_empty() {
            return Err(io::Error::other("a record contains more than a hello"));
        }
        let socket =
            Arc::into_inner(self.socket).expect("a handshake is no longer pending when it is handed over");
        socket.set_read_timeout(None)?;
        socket.set_write_timeout(None)?;
        Ok((socket, self.cipher))
    }
}
