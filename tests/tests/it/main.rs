//! The integration tests with real nodes, which are built as one binary.

#![allow(clippy::unwrap_used, reason = "a panic shows where the test failed")]

mod api;
mod cli;
mod clients;
mod cluster;
mod data;
mod docs;
mod faults;
mod fixture;
mod node;
mod releases;
mod storage;
mod tls;
mod transactions;
