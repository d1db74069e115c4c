//! What a core measures about itself. `disk_watch` and `file_watch` detect storage that hangs or fails, so that the
//! core can give up its leaderships. `load` feeds the leader balancer, and `gauges` publishes the metrics.
//! `progress` keeps the node's part of the progress file up to date.

pub(super) mod disk_watch;
pub(super) mod file_watch;
pub(super) mod gauges;
pub(super) mod load;
pub(super) mod progress;
