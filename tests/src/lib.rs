//! What the tests of real nodes share. [`fuzz`] has what is fuzzed, for libFuzzer and for a test.

pub mod fuzz;
pub mod ports;
pub mod proxy;

/// The pages with Rust blocks, which compile as doc tests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../README.md")]
    struct Readme;

    #[doc = include_str!("../../docs/src/embedding.md")]
    struct Embedding;

    #[doc = include_str!("../../docs/src/growing.md")]
    struct Growing;

    #[doc = include_str!("../../docs/src/state-machines.md")]
    struct StateMachines;

    #[doc = include_str!("../../docs/src/transactions.md")]
    struct Transactions;

    #[doc = include_str!("../../docs/src/watches.md")]
    struct Watches;

    #[doc = include_str!("../../docs/src/tuning.md")]
    struct Tuning;
}
