//! A minimal gRPC client over cleartext HTTP/2 (RFC 9113), for many small unary calls on one connection.
//!
//! It doesn't decode response headers. A failed call carries no message, so it appears as a response of 0 bytes.
//! The wire formats are as follows, with sizes in bytes:
//!
//! ```text
//! frame:  length 3 | type 1 | flags 1 | stream 4 | payload          message:  compressed 1 | length 4 | protobuf
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
/// The `END_STREAM` flag of data and header frames. The `ACK` flag of settings and pings has the same value.
const END: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_HEAD: usize = 9;
/// HTTP/2's initial flow-control window, in bytes.
const FIRST_WINDOW: usize = 65_535;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to a server on this machine.
pub struct Connection {
    socket: BufReader<TcpStream>,
    /// Buffered frames, which are sent before the next blocking read.
    out: Vec<u8>,
    next_stream: u32,
    /// The calls in flight by stream id, each with its start time and the response bytes received so far.
    calls: BTreeMap<u32, (Instant, usize)>,
    /// Request messages that are waiting for room in `window`, each with its stream id.
    unsent: VecDeque<(u32, Vec<u8>)>,
    /// The connection's flow-control window, which is how many more bytes of data the server will accept.
    window: usize,
    /// The bytes of data received since this side last sent a window update.
    received: u32,
}

impl Connection {
    pub fn open(port: u16) -> io::Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let socket = BufReader::with_capacity(1 << 16, socket);
        let out = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".into();
        let (calls, unsent) = Default::default();
        let mut this = Self { socket, out, next_stream: 1, calls, unsent, window: FIRST_WINDOW, received: 0 };
        this.frame(SETTINGS, 0, 0, &[]);
        this.frame(WINDOW_UPDATE, 0, 0, &(1u32 << 24).to_be_bytes());
        Ok(this)
    }

    pub fn in_flight(&self) -> usize {
        self.calls.len()
    }

    /// Starts a call. The method's path must be shorter than 127 bytes.
    pub fn call(&mut self, method: &str, request: &[u8]) {
        let stream = self.next_stream;
        self.next_stream += 2;
        // HPACK's static table has `:method POST`, `:scheme http`, and the names `:path` (4), `:authority` (1) and
        // `content-type` (31).
        let path = [0x83, 0x86, 0x04, method.len() as u8];
        let others = b"\x01\x04etcd\x0f\x10\x10application/grpc";
        self.frame(HEADERS, END_HEADERS, stream, &[&path[..], method.as_bytes(), others].concat());
        self.unsent.push_back((stream, [&[0][..], &(request.len() as u32).to_be_bytes(), request].concat()));
        self.calls.insert(stream, (Instant::now(), 0));
    }

    /// Waits for any call to finish. Returns its start time and the size of its response.
    pub fn next_response(&mut self) -> io::Result<(Instant, usize)> {
        loop {
            if self.socket.buffer().len() < FRAME_HEAD {
                self.send()?;
            }

            let mut head = [0; FRAME_HEAD];
            self.socket.read_exact(&mut head)?;
            let [high, middle, low, kind, flags, stream @ ..] = head;
            let len = u32::from_be_bytes([0, high, middle, low]);
            let stream = u32::from_be_bytes(stream);
            let mut payload = vec![0; len as usize];
            self.socket.read_exact(&mut payload)?;

            match kind {
                DATA => {
                    self.calls.entry(stream).and_modify(|call| call.1 += payload.len());
                    self.received += len;
                }
                SETTINGS if flags & END == 0 => self.frame(SETTINGS, END, 0, &[]),
                PING if flags & END == 0 => self.frame(PING, END, 0, &payload),
                WINDOW_UPDATE if stream == 0 => {
                    self.window += payload.first_chunk().map_or(0, |more| u32::from_be_bytes(*more) as usize);
                }
                GOAWAY => return Err(io::ErrorKind::ConnectionAborted.into()),
                _ => {}
            }

            // A response ends with its trailers, or with a reset of its stream.
            let is_last = kind == RST_STREAM || kind == HEADERS && flags & END != 0;
            if is_last && let Some(call) = self.calls.remove(&stream) {
                return Ok(call);
            }
        }
    }

    fn send(&mut self) -> io::Result<()> {
        while let Some((stream, message)) = self.unsent.pop_front_if(|next| next.1.len() <= self.window) {
            self.window -= message.len();
            self.frame(DATA, END, stream, &message);
        }
        if self.received as usize > FIRST_WINDOW {
            let more = std::mem::take(&mut self.received);
            self.frame(WINDOW_UPDATE, 0, 0, &more.to_be_bytes());
        }
        self.socket.get_mut().write_all(&self.out)?;
        self.out.clear();
        Ok(())
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.out.extend(&(payload.len() as u32).to_be_bytes()[1..]);
        self.out.extend([kind, flags]);
        self.out.extend(stream.to_be_bytes());
        self.out.extend(payload);
    }
}
