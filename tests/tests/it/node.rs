//! One node: its drivers, resources, settings, lifecycle and metrics.

mod drivers;
pub mod engine;
mod fit;
mod many_cores;
mod may_stop;
mod monitoring;
mod node_process;
mod tuning;
