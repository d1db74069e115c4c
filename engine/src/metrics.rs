//! A node's counters, gauges and latency histograms, as [`Engine::metrics`](crate::Engine::metrics) returns them.

pub use floe_core::metrics::{Metrics, TURN_BOUNDS_NS, TurnsCounted};
