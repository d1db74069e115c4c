//! Tests remote clients, and the responses that callers get.

mod connecting;
mod large_responses;
pub mod many_clients;
mod names;
mod permanent_errors;
pub mod remote;
