//! The rkyv layout of a command. The same bytes are stored in the log, sent over the wire, and read in place.
//!
//! Keys and values are borrowed during encoding, so that their bytes are copied only once.

// The derive generates types for the variants' fields, and does not copy the doc comments to them.
#![allow(missing_docs)]

use rkyv::with::InlineAsBox;
use rkyv::{Archive, Serialize};

/// A condition that must hold for a batch to take effect.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub enum Condition<'a> {
    /// The key has exactly this value.
    Equals {
        /// The key.
        #[rkyv(with = InlineAsBox)]
        key: &'a [u8],
        /// Its value.
        #[rkyv(with = InlineAsBox)]
        value: &'a [u8],
    },
    /// The key does not exist.
    Absent {
        /// The key.
        #[rkyv(with = InlineAsBox)]
        key: &'a [u8],
    },
    /// The key exists, and its last write has this version.
    Version {
        /// The key.
        #[rkyv(with = InlineAsBox)]
        key: &'a [u8],
        /// Its version.
        version: u64,
    },
}

/// One write of a batch. Effects are applied in order.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub enum Effect<'a> {
    /// Sets a key's value.
    Put {
        /// The key.
        #[rkyv(with = InlineAsBox)]
        key: &'a [u8],
        /// The new value.
        #[rkyv(with = InlineAsBox)]
        value: &'a [u8],
    },
    /// Removes a key if it exists.
    Delete {
        /// The key.
        #[rkyv(with = InlineAsBox)]
        key: &'a [u8],
    },
    /// Removes every key from `start`, inclusive, to `end`, exclusive.
    DeleteRange {
        /// The first key.
        #[rkyv(with = InlineAsBox)]
        start: &'a [u8],
        /// The first key after the range. If it is empty, the range extends to the end of the shard.
        #[rkyv(with = InlineAsBox)]
        end: &'a [u8],
    },
}

/// A command in the form that is serialized.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub struct Command<'a> {
    /// All conditions must hold, or nothing takes effect.
    #[rkyv(with = InlineAsBox)]
    pub conditions: &'a [Condition<'a>],
    /// The effects, in order.
    #[rkyv(with = InlineAsBox)]
    pub effects: &'a [Effect<'a>],
}

/// A command read in place.
pub type CommandView = ArchivedCommand<'static>;
/// A condition read in place.
pub type ConditionView = ArchivedCondition<'static>;
/// An effect read in place.
pub type EffectView = ArchivedEffect<'static>;

// The archived layout is the wire and log format, so any change here needs a new command version.
const _: () = assert!(size_of::<CommandView>() == 16 && align_of::<CommandView>() == 4);
const _: () = assert!(size_of::<EffectView>() == 20 && align_of::<EffectView>() == 4);
const _: () = assert!(size_of::<ConditionView>() == 24 && align_of::<ConditionView>() == 8);
// An application that embeds Floe could enable rkyv features that change the format, and they would apply to these
// archives, too. This fails to compile in that case.
const _: fn(rkyv::primitive::ArchivedU32) -> rkyv::rend::u32_le = |number| number;
