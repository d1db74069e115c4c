//! What the tests of real nodes share. [`fuzz`] has what is fuzzed, for libFuzzer and for a test.

pub mod fuzz;
pub mod ports;
pub mod proxy;

/// The examples of the manual's page on transactions compile.
#[cfg(doctest)]
#[doc = include_str!("../../docs/src/transactions.md")]
struct TransactionsPage;
