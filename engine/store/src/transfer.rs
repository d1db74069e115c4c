//! Snapshot transfers from a leader to a follower.
//!
//! A small tree is sent as rows (`snapshot_format.rs`). For a larger one, the leader offers a manifest, and the
//! follower pulls the SSTables as files. Either way, the follower builds a separate tree before it installs it.
//!
//! | module | side | purpose |
//! |---|---|---|
//! | `export` | leader | holds the offered SSTables and memtables, and reads chunks of them |
//! | `manifest` | both | the list of files to pull |
//! | `unflushed` | both | the last of those files, with the rows that the leader has only in memory |
//! | `download` | follower | collects and verifies the files, so that an interrupted transfer can resume |
//! | `staging` | follower | builds the new tree from rows or from a complete download |

pub(super) mod download;
pub(super) mod export;
pub mod manifest;
pub(super) mod staging;
pub(super) mod unflushed;
