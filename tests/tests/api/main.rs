//! Pins the API of every release: this program compiles only while that API is intact. None of it runs.
//!
//! `.ci/pin-api` writes the included files from what rustdoc showed of each release. They name each path and signature,
//! match each exhaustive enum, build each struct and variant that has a literal, implement each trait, and require each
//! trait implementation. A type that had no shown path is written as `_`.
//!
//! If a line fails, a user's program fails in the same way. Fix the crate, not the line.

#![deny(deprecated)]
#![allow(unused, non_snake_case, irrefutable_let_patterns, mismatched_lifetime_syntaxes, drop_bounds)]
#![allow(clippy::all)]

/// Compares types exactly: unlike a value, it is never coerced.
struct Type<T: ?Sized>(std::marker::PhantomData<*mut T>);

const fn of<T: ?Sized>(_: &T) -> Type<T> {
    Type(std::marker::PhantomData)
}

const fn any<T>() -> T {
    panic!("this program is only compiled")
}

include!("floe.in");
include!("floe_shard.in");
include!("floe_raft.in");
// The first release showed the internal modules of `floe`, and the second one hid them. Their paths, fields, variants
// and methods stay, but their signatures may change.
include!("first_internals.in");

/// The generic methods of those modules, which only a call can name.
fn first_generic_methods(cells: &floe::read_cell::ReadCells) {
    cells.get(any(), any(), any(), any);
    cells.read(any(), any);
    cells.close(std::iter::empty());
}

/// Hidden paths that a release's pages named.
fn named_in_pages() {
    use floe::driver::LogDisk;
    use floe::rows;
}
