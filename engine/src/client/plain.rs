//! Starts gets, puts and deletes.
//!
//! Short requests take a fast path. They are encoded directly into a core's mailbox or a remote client's request
//! table, and share a block of completions with other calls. All others, including exactly-once writes, start as a
//! `RoutedRequest`.

use super::{Backend, Call, Client, decide_unconditional};
use crate::error::{ReadError, WriteError};
use bytes::Bytes;
use floe_core::op::Response;
use floe_core::protocol::codec::{COPY_BYTES_MAX, PlainRequest};
use floe_core::routing::routed_request::RoutingKey;
use floe_core::seam::SHARED_COMMAND_BYTES_MAX;
use floe_shard::command::{append_delete, append_put};
use floe_shard::request::Query;
use floe_shard::{CommandError, KEY_BYTES_MAX, encode_delete, encode_put};

/// The maximum size of a put's command in addition to its key and value.
const FIXED_BYTES: usize = 48;
/// A key or a command below this length counts as short.
const SHORT_BYTES: usize = COPY_BYTES_MAX;

const _: () = assert!(SHORT_BYTES <= SHARED_COMMAND_BYTES_MAX, "a mailbox takes every short command");

impl Client {
    pub(super) fn put_or_delete(&self, key: &[u8], value: Option<&[u8]>) -> Call<u64, WriteError> {
        let (shard, range_epoch) = self.locate(key);
        let bytes = FIXED_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        // A remote client that does not know the key's range must look it up first.
        let is_routed = range_epoch > 0 || matches!(self.backend, Backend::Node(_));
        if self.once.is_none() && is_routed && !key.is_empty() && bytes < SHORT_BYTES {
            let append = |buffer: &mut Vec<u8>| {
                let appended = match value {
                    Some(value) => append_put(buffer, range_epoch, key, value),
                    None => append_delete(buffer, range_epoch, key),
                };
                appended.expect("a short write with a key breaks no limit");
            };
            let started = match &self.backend {
                Backend::Node(node) => node.write(shard, self.deadline(), bytes, append),
                Backend::Remote(remote) => {
                    remote.start_plain(PlainRequest::Write { shard }, self.deadline(), bytes, append)
                }
            };
            return Call::shared(started.map_err(WriteError::from_rejection), decide_unconditional);
        }

        let command = || match value {
            Some(value) => encode_put(range_epoch, key, value),
            None => encode_delete(range_epoch, key),
        };
        Call::new(self.start_write(shard, RoutingKey::Inside, command), decide_unconditional)
    }

    /// Starts a get that cannot be served on the calling thread.
    pub(super) fn start_get<T>(
        &self,
        key: &[u8],
        decide: fn(Response) -> Result<T, ReadError>,
    ) -> Call<T, ReadError> {
        if key.is_empty() {
            return Call::new(Err(CommandError::EmptyKey.into()), decide);
        }
        if key.len() > KEY_BYTES_MAX {
            return Call::new(Err(CommandError::KeyTooLong(key.len()).into()), decide);
        }
        let (shard, range_epoch) = self.locate(key);
        let deadline = self.deadline();
        if let Backend::Remote(remote) = &self.backend
            && range_epoch > 0
            && key.len() < SHORT_BYTES
        {
            let get = PlainRequest::Get { shard, range_epoch, consistency: self.consistency };
            let started =
                remote.start_plain(get, deadline, key.len(), |buffer| buffer.extend_from_slice(key));
            return Call::shared(started.map_err(ReadError::from_rejection), decide);
        }
        let request =
            self.read_request(shard, range_epoch, Query::Get { key: Bytes::copy_from_slice(key) }, false);
        Call::new(self.start_read(request, deadline).map_err(ReadError::from_rejection), decide)
    }
}
