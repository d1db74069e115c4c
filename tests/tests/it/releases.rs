//! Tests compatibility with earlier releases, upgrades and packaging.

mod frames;
mod killed;
mod packages;
pub mod released;
mod upgrade;
