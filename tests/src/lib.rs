//! Code shared by the tests that run real nodes. [`fuzz`] holds the fuzz targets, which both libFuzzer and an ordinary
//! test run.

pub mod fuzz;
pub mod ports;
pub mod proxy;

/// The pages that contain Rust blocks. Each block is compiled as a doc test, and runs unless it is marked `no_run`.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../README.md")]
    struct Readme;

    #[doc = include_str!("../../docs/src/getting-started.md")]
    struct GettingStarted;

    #[doc = include_str!("../../docs/src/data-modeling.md")]
    struct DataModeling;

    #[doc = include_str!("../../docs/src/embedding.md")]
    struct Embedding;

    #[doc = include_str!("../../docs/src/state-machines.md")]
    struct StateMachines;

    #[doc = include_str!("../../docs/src/transactions.md")]
    struct Transactions;

    #[doc = include_str!("../../docs/src/watches.md")]
    struct Watches;

    #[doc = include_str!("../../docs/src/tuning.md")]
    struct Tuning;
}
