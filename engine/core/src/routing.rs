//! A request's way from its caller to a shard, and its answer's way back.
//!
//! The [`routing_table`] knows which shard has a key. A [`routed_request`] is sent again when that table has a newer
//! route, or when it is an exactly-[`once`] write whose outcome is unknown. The answer arrives in a [`slot`]. Async
//! code sends its requests through a [`port`], and runs as a [`task`].

pub mod once;
pub mod port;
pub mod routed_request;
pub mod routing_table;
pub mod slot;
pub mod task;
