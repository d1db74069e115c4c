//! Subcommands that run other benchmarks repeatedly, or that evaluate their reports.

pub mod compare;
pub mod figures;
pub mod sum;
pub mod tune;
