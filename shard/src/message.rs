//! The first layer: the plain data that this crate shares with its callers, its peers and its log.
//!
//! | subject | modules |
//! |---|---|
//! | ids, key ranges, settings and encodings | `ids`, `descriptor`, `config`, `archive`, `cursor` |
//! | log entries and WAL records | `command`, which includes the steps of transactions; `split`, `ownership`, `check`; `record` |
//! | requests and responses | `query`, `view`, `request`, `leader_request`, `moves` |
//! | messages between replicas | `peer` |
//! | reports | `status`, and `activity` for the log output |

pub(crate) mod activity;
pub mod archive;
pub(crate) mod check;
pub mod command;
pub(crate) mod config;
pub(crate) mod cursor;
pub mod descriptor;
pub mod ids;
pub(crate) mod leader_request;
pub(crate) mod moves;
pub mod ownership;
pub mod peer;
pub(crate) mod query;
pub(crate) mod record;
pub mod request;
pub(crate) mod split;
pub(crate) mod status;
pub(crate) mod view;
