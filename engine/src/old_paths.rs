//! Paths that the first release showed in its documentation. The crate's root re-exports them, so that programs which
//! use them still compile. `.ci/semver` checks that none is missing.

#[doc(hidden)]
pub use crate::access::{held_views, mailbox, read_cell};
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use crate::cli::rows;
#[doc(hidden)]
pub use crate::client::scan;
#[doc(hidden)]
pub use crate::driver::probe;
#[doc(hidden)]
pub use crate::seam::disk;
#[doc(hidden)]
pub use crate::transport::gateway;
#[doc(hidden)]
pub use crate::worker::{requests, routing, settle};

#[doc(hidden)]
pub mod boot {
    pub use crate::boot_record::*;
    pub use crate::worker::boot::*;
}

#[doc(hidden)]
pub mod dumps {
    pub use crate::worker::snapshots::{
        SNAPSHOT_DIR as DUMP_DIR, Snapshots as Dumps, snapshot_name as dump_name, snapshot_path as dump_path,
        snapshot_shard as dump_shard,
    };
}

#[doc(hidden)]
pub mod running {
    pub use crate::worker::core::{Core as Running, Progress};
}

#[doc(hidden)]
pub mod start {
    pub use crate::worker::start::{FoundAtStart as FoundAll, FoundShard as Found, *};
}
