//! The trace of a run: a hash over every input and effect of every core, and optionally a printed line for each.
//!
//! The same seed must always give the same hash. A difference means that something is not deterministic.

use crate::record::hash::{Hash64, hash_bytes};
use crate::world::clock::US;
use crate::world::disk::op_number;
use floe_core::seam::Input;
use floe_raft::Nanos;
use floe_shard::CoreAddr;

/// The trace of one run.
#[derive(Debug, Default)]
pub struct Trace {
    hash: Hash64,
    prints: bool,
    /// The number of traced events.
    pub count: u64,
}

impl Trace {
    /// Creates a trace, which also prints its events if `prints` is true.
    pub fn new(prints: bool) -> Self {
        Self { prints, ..Self::default() }
    }

    /// Records an input of a core.
    pub(crate) fn record_input(&mut self, now: Nanos, me: CoreAddr, input: &Input) {
        let words: [u64; 3] = match input {
            Input::Request { id, .. } => [10, id.0, 0],
            Input::PeerUp { peer, cores, .. } => [11, peer.node.0, u64::from(*cores)],
            Input::PeerDown { peer } => [12, peer.node.0, u64::from(peer.core)],
            Input::SendQueue { peer, bytes } => [30, peer.node.0, *bytes as u64],
            Input::FrameDropped { peer } => [17, peer.node.0, u64::from(peer.core)],
            Input::Frame { from, body } | Input::Control { from, body } => {
                [13, from.node.0, hash_bytes(body)]
            }
            Input::Support { from, body } => [29, from.node.0, hash_bytes(body)],
            Input::Arriving { from } => [17, from.node.0, u64::from(from.core)],
            Input::Disk { op, result } => [14, op_number(*op), u64::from(result.is_ok())],
            Input::Core { from, .. } => [15, u64::from(*from), 0],
            Input::Tune(tuning) => [19, tuning.shard.raft.election_timeout_min_ns, 0],
            Input::Shutdown => [16, 0, 0],
        };
        self.record_on_core(now, me, &words, || match input {
            Input::Frame { from, body } => match floe_core::protocol::codec::decode(body.clone()) {
                Ok(batch) => format!("<- {from} {batch:?}"),
                Err(error) => format!("<- {from} {error}"),
            },
            Input::Support { from, body } => {
                format!("<- {from} {:?}", floe_core::protocol::codec::decode_support(body))
            }
            Input::Control { from, body } => {
                format!("<- {from} {:?}", floe_core::protocol::control::ControlMessage::decode(body))
            }
            Input::Disk { op, result: Ok(_) } => format!("<- {op:?} done"),
            other => format!("<- {other:?}"),
        });
    }

    /// Records an event on a core. `words` are hashed, and `line` is called only if the trace is printed.
    pub fn record_on_core(
        &mut self,
        now: Nanos,
        core: CoreAddr,
        words: &[u64],
        line: impl FnOnce() -> String,
    ) {
        self.hash.word(now);
        self.hash.word(core.node.0 << 16 | u64::from(core.core));
        for word in words.iter() {
            self.hash.word(*word);
        }
        self.count += 1;
        if self.prints {
            println!("{:>12} {core} {}", now / US, line());
        }
    }

    /// Records an event that concerns no single core.
    pub fn record(&mut self, now: Nanos, words: &[u64], line: impl FnOnce() -> String) {
        self.hash.word(now);
        for word in words.iter() {
            self.hash.word(*word);
        }
        self.count += 1;
        if self.prints {
            println!("{:>12} ** {}", now / US, line());
        }
    }

    /// The hash so far.
    pub fn hash(&self) -> u64 {
        self.hash.get()
    }
}
