//! Tests remote clients, and the responses that callers get.

mod answers;
mod connecting;
mod large_answers;
pub mod many_clients;
mod names;
pub mod remote;
