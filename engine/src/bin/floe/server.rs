//! The commands that set up and run nodes, and the log output and HTTP endpoints of a running node.

pub mod cert;
pub mod local;
pub mod logging;
pub mod node;
mod scrape;
