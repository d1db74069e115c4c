//! Compatibility aliases for module paths that were documented in the first release. The crate root re-exports them
//! so that applications that use them still compile. `tests/tests/api` checks that none is missing.

#[cfg(feature = "cli")]
#[doc(hidden)]
pub use crate::cli::rows;
#[doc(hidden)]
pub use crate::client::scan;
#[doc(hidden)]
pub use crate::driver::probe;
#[doc(hidden)]
pub use crate::transport::gateway;
#[doc(hidden)]
pub use floe_core::protocol::codec;
#[doc(hidden)]
pub use floe_core::views::{held_views, read_cell};
#[doc(hidden)]
pub use floe_core::worker::{requests, routing, settle};
#[doc(hidden)]
pub use floe_core::{seam, worker};
#[doc(hidden)]
pub use floe_os::clock;
#[doc(hidden)]
pub use floe_store as store;
#[doc(hidden)]
pub use floe_wal as wal;
#[doc(hidden)]
pub use floe_wal::disk;

#[doc(hidden)]
pub mod boot {
    pub use floe_core::boot_record::*;
    pub use floe_core::worker::boot::*;
}

#[doc(hidden)]
pub mod dumps {
    pub use floe_core::worker::snapshots::{
        SNAPSHOT_DIR as DUMP_DIR, Snapshots as Dumps, snapshot_name as dump_name, snapshot_path as dump_path,
        snapshot_shard as dump_shard,
    };
}

#[doc(hidden)]
pub mod running {
    pub use floe_core::worker::core::{Core as Running, Progress};
}

#[doc(hidden)]
pub mod start {
    pub use floe_core::worker::start::{FoundAtStart as FoundAll, FoundShard as Found, *};
}
