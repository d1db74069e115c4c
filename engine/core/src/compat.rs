//! Code that exists only because of earlier releases.
//!
//! | module | what needs it |
//! |---|---|
//! | [`v5`] | nodes and clients of releases 0.1 and 0.2 (up to protocol 5), which have no control frames |
//! | `v0_3` | clusters below version 0.4, and nodes of release 0.3, which know fewer kinds of transaction request |
//! | `v0_5` | nodes of release 0.5, which route appends by another key |
//! | [`texts`] | all releases, which send some causes of failure only as text |
//!
//! The registry's first format is in `placement/registry/compat.rs`, because the registry itself decodes it.
//! `features.rs` lists what each protocol version has added.

pub mod texts;
mod v0_3;
mod v0_5;
pub mod v5;
