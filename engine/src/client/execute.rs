//! Commands and queries of a program's own state machine.

use super::{Call, Client, decide_write};
use crate::error::{ReadError, WriteError, WriteOutcome};
use bytes::Bytes;
use floe_core::error::read_failure;
use floe_core::op::{Op, Reply};
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::slot::Wait;
use floe_shard::{CommandError, KEY_BYTES_MAX, Route, VALUE_BYTES_MAX, Versioned};

/// The result of [`Client::execute`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Executed {
    /// What the state machine replied.
    pub reply: Bytes,
    /// The command's index in its shard's log.
    pub version: u64,
}

impl Client {
    /// Replicates a command of your own [state machine](crate::machine), and returns the machine's reply.
    ///
    /// `key` only picks the shard. The machine gets `command`, which may have up to 16 MiB. With an
    /// [exactly-once](Client::exactly_once) client, a command that is sent again returns its first reply. Over TLS the
    /// client needs `write` on the whole shard.
    ///
    /// A command that the machine refuses, or whose condition fails, ends as [`WriteError::Refused`]. A reply over
    /// 8 KiB is dropped: the call ends as [`WriteError::ReplyTooLong`], and the command has taken effect.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let sum = client.execute_blocking("visits", "visits 1")?.reply;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn execute(&self, key: impl AsRef<[u8]>, command: impl AsRef<[u8]>) -> Call<Executed, WriteError> {
        Call::new(self.start_command(key.as_ref(), command.as_ref(), true), decide_execute)
    }

    /// [`Client::execute`] on this thread.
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

    /// Sends a read-only query to your own [state machine](crate::machine), and returns the machine's answer.
    ///
    /// The shard that owns `key` answers, with this client's [consistency](Client::with_consistency). Nothing is
    /// logged. The query and its answer may each have up to 8 MiB. Over TLS the client needs `read` on the whole shard.
    ///
    /// A query that the machine refuses ends as [`ReadError::Refused`]. If only a node of an older release could serve
    /// it, it ends as [`ReadError::Unavailable`], which names that node.
    pub fn query(&self, key: impl AsRef<[u8]>, query: impl AsRef<[u8]>) -> Call<Bytes, ReadError> {
        Call::new(self.start_query(key.as_ref(), query.as_ref()), decide_query)
    }

    /// [`Client::query`] on this thread.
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
        let ((shard, range_epoch), deadline) = (self.locate(key), self.deadline());
        let key = Bytes::copy_from_slice(key);
        let (route, payload) = (Route { shard, range_epoch }, Bytes::copy_from_slice(payload));
        let request = Op::Query { route, key: key.clone(), payload, consistency: self.consistency };
        self.dispatch(RoutedRequest::new(request, RoutingKey::Key(key), deadline))
            .map_err(ReadError::from_refusal)
    }
}

fn decide_execute(answer: Reply) -> Result<Executed, WriteError> {
    if let Reply::Value(Some(Versioned { version, value })) = answer {
        return Ok(Executed { reply: value, version });
    }
    Err(match decide_write(answer)? {
        WriteOutcome::Written { version } => WriteError::ReplyTooLong { version },
        WriteOutcome::ConditionFailed { condition } => {
            WriteError::Refused(format!("condition {condition} of the command doesn't hold"))
        }
    })
}

fn decide_query(answer: Reply) -> Result<Bytes, ReadError> {
    match answer {
        Reply::Value(Some(found)) => Ok(found.value),
        other => Err(read_failure(other)),
    }
}
