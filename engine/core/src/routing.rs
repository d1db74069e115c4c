//! The caller's side of a request: finding its shard, retrying it, and waiting for its response.
//! `worker/routing.rs` has the core's side, which finds the shard's leader.
//!
//! The [`routing_table`] maps keys to shards. A [`routed_request`] is sent again when the table has a newer route,
//! or when it is an exactly-[`once`] write whose outcome is unknown. The response is delivered into a [`slot`].
//! Async code, such as a transaction's coordinator, sends its requests through a [`port`] and runs as a [`task`].
//! The work of an application's own calls is not a task: it runs in their futures, or in a `shared_future`.

pub mod once;
pub mod port;
pub mod routed_request;
pub mod routing_table;
pub(crate) mod shared_future;
pub mod slot;
#[cfg(test)]
pub(crate) mod stub_port;
pub mod task;
