//! The integration tests of Raft, which are built as one binary. `cluster` and `group` are their fixtures.

mod applying;
mod cluster;
mod conflict;
mod elapsed;
mod freshness;
mod group;
mod held_by_all;
mod membership;
mod memory_pressure;
mod nonsense;
mod safety;
mod scripts;
mod slow_disks;
mod support;
mod tuning;
mod unconfirmed;
