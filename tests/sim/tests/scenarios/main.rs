//! Named simulator scenarios, and a limited number of random seeds.

#![allow(clippy::unwrap_used, reason = "a panic shows where the test failed")]

mod check_history;
mod farewell;
mod many_groups;
mod members;
mod missed_voters;
mod old_streams;
mod power_cuts;
mod real_store;
mod scale;
mod scenarios;
mod stalls;
mod swarm;
mod trials;
