//! [`Lazy`]: a field that is allocated only while it holds something. Most of a node's thousands of replicas are idle,
//! and empty buffers would be most of their memory.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

/// What a [`Lazy`] can hold.
pub trait Part: Default + 'static {
    /// A shared empty value, which an unallocated [`Lazy`] dereferences to.
    fn empty() -> &'static Self;
    /// Whether the value is empty, so that dropping it loses nothing.
    fn is_empty(&self) -> bool;
}

/// A boxed value that is allocated on the first mutable access, and freed by [`Lazy::give_back`].
#[derive(Clone, Debug)]
pub struct Lazy<T: Part>(Option<Box<T>>);

impl<T: Part> Default for Lazy<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Part> Deref for Lazy<T> {
    type Target = T;

    fn deref(&self) -> &T {
        match &self.0 {
            Some(part) => part,
            None => T::empty(),
        }
    }
}

impl<T: Part> DerefMut for Lazy<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T: Part> Lazy<T> {
    /// The default, for constants.
    #[doc(hidden)]
    pub const NONE: Self = Self(None);

    /// Frees the allocation if the value is empty.
    pub fn give_back(&mut self) {
        self.0.take_if(|part| part.is_empty());
    }

    /// Takes the value out, and frees the allocation.
    pub(crate) fn take(&mut self) -> T {
        self.0.take().map_or_else(T::default, |part| *part)
    }

    /// Whether the value is not empty. Unlike `is_empty`, it does not have to examine an unallocated value.
    #[inline]
    pub(crate) fn has_content(&self) -> bool {
        self.0.as_ref().is_some_and(|part| !part.is_empty())
    }

    /// Whether the value is allocated.
    pub fn is_there(&self) -> bool {
        self.0.is_some()
    }
}

impl<T: 'static> Part for Vec<T> {
    fn empty() -> &'static Self {
        const { &Self::new() }
    }

    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl<T: 'static> Part for VecDeque<T> {
    fn empty() -> &'static Self {
        const { &Self::new() }
    }

    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lazy_allocates_on_first_write_and_is_freed_only_when_empty() {
        let mut words = Lazy::<Vec<&str>>::default();
        assert!(!words.is_there() && words.is_empty() && !words.is_there(), "a read must not allocate");
        words.push("a");
        words.give_back();
        assert_eq!((words.is_there(), words.len()), (true, 1), "a value that is not empty must be kept");
        words.clear();
        words.give_back();
        assert!(!words.is_there());
    }
}
