//! Readings of the machine and of this process. None of them asks Floe.

pub mod floor;
pub mod latency;
pub mod machine;
pub mod parts;
pub mod soak;
pub mod usage;
