//! Commands and queries for a custom state machine.

use super::{Call, Client, decide_write};
use crate::error::{ReadError, WriteError, WriteOutcome};
use bytes::Bytes;
use floe_core::error::read_failure;
use floe_core::op::{Op, Response};
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::routing_table::Position;
use floe_core::routing::slot::Wait;
use floe_shard::{CommandError, KEY_BYTES_MAX, Route, VALUE_BYTES_MAX, Versioned};

/// The result of [`Client::execute`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Executed {
    /// The state machine's reply.
    pub reply: Bytes,
    /// The version of the write, which increases with each command. It is not always the command's log index,
    /// because versions jump at merges, recoveries and restores.
    pub version: u64,
}

impl Client {
    /// Replicates a command for a custom [state machine](crate::machine), and returns the machine's reply.
    ///
    /// `key` only selects the shard. The state machine receives `command`, which may be up to 16 MiB. With an
    /// [exactly-once](Client::exactly_once) client, a command that is resent returns its first reply. Over TLS, the
    /// client needs `write` permission on the whole shard.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let sum = client.execute_blocking("visits", "visits 1")?.reply;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`WriteError::Refused`] if the state machine rejects the command, or if its condition fails.
    ///
    /// [`WriteError::ReplyTooLong`] if the reply exceeds 8 KiB. The reply is then dropped, but the command has been
    /// applied.
    pub fn execute(&self, key: impl AsRef<[u8]>, command: impl AsRef<[u8]>) -> Call<Executed, WriteError> {
        Call::new(self.start_command(key.as_ref(), command.as_ref(), true), decide_execute)
    }

    /// Blocking version of [`Client::execute`].
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn execute_blocking(
        &self,
        key: impl AsRef<[u8]>,
        command: impl AsRef<[u8]>,
    ) -> Result<Executed, WriteError> {
        self.execute(key, command).wait()
    }

    /// Sends a read-only query to a custom [state machine](crate::machine), and returns the machine's response.
    ///
    /// The shard that owns `key` serves the query with this client's [consistency](Client::with_consistency).
    /// Nothing is written to the Raft log. The query and the response may each be up to 8 MiB. Over TLS, the client
    /// needs `read` permission on the whole shard.
    ///
    /// # Errors
    /// [`ReadError::Refused`] if the state machine rejects the query.
    pub fn query(&self, key: impl AsRef<[u8]>, query: impl AsRef<[u8]>) -> Call<Bytes, ReadError> {
        Call::new(self.start_query(key.as_ref(), query.as_ref()), decide_query)
    }

    /// Blocking version of [`Client::query`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn query_blocking(&self, key: impl AsRef<[u8]>, query: impl AsRef<[u8]>) -> Result<Bytes, ReadError> {
        self.query(key, query).wait()
    }

    fn start_query(&self, key: &[u8], payload: &[u8]) -> Result<Wait, ReadError> {
        if key.len() > KEY_BYTES_MAX {
            return Err(CommandError::KeyTooLong(key.len()).into());
        }
        if payload.len() > VALUE_BYTES_MAX {
            return Err(CommandError::ValueTooLong(payload.len()).into());
        }
        let (shard, range_epoch) = self.locate(key);
        let deadline = self.deadline();
        let key = Bytes::copy_from_slice(key);
        let route = Route { shard, range_epoch };
        let payload = Bytes::copy_from_slice(payload);
        let request = Op::Query { route, key: key.clone(), payload, consistency: self.consistency };
        self.dispatch(RoutedRequest::new(request, RoutingKey::Given(Position::At(key)), deadline))
            .map_err(ReadError::from_rejection)
    }
}

fn decide_execute(answer: Response) -> Result<Executed, WriteError> {
    if let Response::Value(Some(Versioned { version, value })) = answer {
        return Ok(Executed { reply: value, version });
    }
    Err(match decide_write(answer)? {
        // The command was applied, but its reply was too long to be returned.
        WriteOutcome::Written { version } => WriteError::ReplyTooLong { version },
        WriteOutcome::ConditionFailed { condition } => {
            WriteError::Refused(format!("condition {condition} of the command doesn't hold"))
        }
    })
}

fn decide_query(answer: Response) -> Result<Bytes, ReadError> {
    match answer {
        Response::Value(Some(found)) => Ok(found.value),
        other => Err(read_failure(other)),
    }
}
