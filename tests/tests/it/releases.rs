//! Tests compatibility with earlier releases, upgrades and packaging.

mod killed;
mod packages;
pub mod released;
mod upgrade;
