//! Estimates the size of a range, by asking the leader of each of its shards in turn and adding up their estimates.

use floe_core::error::read_failure;
use floe_core::op::{Op, Response};
use floe_core::routing::routing_table::Position;
use floe_core::routing::task::block_on;
use floe_shard::{KeyRange, LeaderRequest, LeaderResponse};

use super::Client;
use super::call::WaitMode;
use crate::error::ReadError;

/// The result of [`Admin::size_of`](crate::Admin::size_of). Both numbers are estimates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeSize {
    /// The size of the keys and values in one replica, before compression. A prefix that adjacent keys share is
    /// counted only once per 16 rows.
    pub bytes: u64,
    /// The number of rows.
    pub rows: u64,
}

pub(super) async fn size_of(
    client: &Client,
    mut left: Option<KeyRange>,
    wait_mode: WaitMode,
) -> Result<RangeSize, ReadError> {
    let caller = client.caller();
    let mut sum = RangeSize::default();
    while let Some(range) = left.take() {
        let deadline = caller.deadline();
        let asked = caller.port.route(Position::At(range.start.clone()), deadline, |shard| {
            let shard_end = &shard.range.end;
            let has_more_shards = !shard_end.is_empty() && range.contains(shard_end);
            left = has_more_shards.then(|| KeyRange { start: shard_end.clone(), end: range.end.clone() });
            Op::Leader(shard.route(), LeaderRequest::Size(range.start.to_vec(), range.end.to_vec()).into())
        });
        let response = match wait_mode {
            WaitMode::Async => asked.await,
            WaitMode::Blocking => block_on(asked, deadline).ok_or(ReadError::TimedOut)?,
        };
        match response.outcome().map_err(read_failure)? {
            Response::Leader(response) if let LeaderResponse::Size { bytes, rows } = *response => {
                sum = RangeSize { bytes: sum.bytes + bytes, rows: sum.rows + rows }
            }
            _ => return Err(read_failure(Response::bad_command("the leader's reply is not a size".into()))),
        }
    }
    Ok(sum)
}
