//! Measurements of the machine and of this process. They come from the operating system, not from Floe's metrics.

pub mod floor;
pub mod latency;
pub mod machine;
pub mod parts;
pub mod soak;
pub mod usage;
