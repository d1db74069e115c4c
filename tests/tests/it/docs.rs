//! The manual and its example files say what the product does.

pub mod containers;
pub mod documents;
mod reference;
mod tutorial;
