//! One node: its drivers, resources, settings, lifecycle, log output and metrics.

mod counters;
mod drivers;
pub mod engine;
mod logs;
mod many_cores;
mod may_stop;
mod memory;
mod monitoring;
mod node_process;
mod sizing;
mod stopping;
mod tuning;
