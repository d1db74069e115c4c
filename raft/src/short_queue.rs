//! [`ShortQueue`]: a queue that stores up to two items inline, without allocating.
//!
//! With thousands of groups, each typically has one or two writes in flight. A heap buffer for them would cost a
//! cache miss whenever the replica is stepped.

use std::ops::{Deref, DerefMut};

const INLINE: usize = 2;

/// A FIFO queue that dereferences to a slice, with the oldest item first.
#[derive(Debug)]
pub struct ShortQueue<T>(Items<T>);

#[derive(Debug)]
enum Items<T> {
    Empty,
    Inline {
        len: u8,
        items: [T; INLINE],
    },
    /// The items before `head` have been popped.
    Heap {
        head: usize,
        items: Vec<T>,
    },
}

impl<T> Default for ShortQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> ShortQueue<T> {
    /// An empty queue.
    pub const fn new() -> Self {
        Self(Items::Empty)
    }
}

impl<T: Copy> ShortQueue<T> {
    /// Adds an item at the back.
    #[inline]
    pub fn push(&mut self, item: T) {
        match &mut self.0 {
            Items::Empty => self.0 = Items::Inline { len: 1, items: [item; INLINE] },
            Items::Inline { len, items } if usize::from(*len) < INLINE => {
                items[usize::from(*len)] = item;
                *len += 1;
            }
            Items::Inline { items: inline, .. } => {
                let mut items = Vec::with_capacity(8 * INLINE);
                items.extend_from_slice(inline);
                items.push(item);
                self.0 = Items::Heap { head: 0, items };
            }
            Items::Heap { items, .. } => items.push(item),
        }
    }

    /// Pops the oldest item if `is_due` returns true for it. Amortized O(1).
    #[inline]
    pub fn pop_if(&mut self, is_due: impl FnOnce(&T) -> bool) -> Option<T> {
        let oldest = self.first().copied().filter(is_due)?;
        match &mut self.0 {
            Items::Inline { len: len @ 2.., items } => {
                items.copy_within(1.., 0);
                *len -= 1;
            }
            Items::Heap { head, items } if *head + 1 < items.len() => {
                *head += 1;
                // Move the remaining items down only when more than half have been popped, to amortize the copy.
                if *head > items.len() / 2 {
                    items.drain(..std::mem::take(head));
                }
            }
            last => *last = Items::Empty,
        }
        Some(oldest)
    }
}

impl<T> Deref for ShortQueue<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        match &self.0 {
            Items::Empty => &[],
            Items::Inline { len, items } => &items[..usize::from(*len)],
            Items::Heap { head, items } => &items[*head..],
        }
    }
}

impl<T> DerefMut for ShortQueue<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut [T] {
        match &mut self.0 {
            Items::Empty => &mut [],
            Items::Inline { len, items } => &mut items[..usize::from(*len)],
            Items::Heap { head, items } => &mut items[*head..],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;
    use std::collections::VecDeque;

    #[test]
    fn queue_matches_vec_deque_for_all_sequences_of_twelve_operations() {
        for pushes in 0..1 << 12 {
            let mut queue = ShortQueue::default();
            let mut model = VecDeque::new();
            for step in 0..12 {
                if (pushes >> step) & 1 == 1 {
                    queue.push(step);
                    model.push_back(step);
                } else {
                    assert_eq!(queue.pop_if(|_| false), None);
                    assert_eq!(queue.pop_if(|_| true), model.pop_front());
                }
                assert_eq!(&queue[..], model.make_contiguous());
                assert_eq!(matches!(queue.0, Items::Empty), model.is_empty(), "an empty queue has no buffer");
            }
        }
    }

    #[test]
    fn a_queue_that_never_empties_reuses_its_buffer() {
        let mut queue = ShortQueue::default();
        for item in 0..1000 {
            queue.push(item);
            queue.pop_if(|oldest| oldest + 5 <= item);
        }
        assert_matches!(queue.0, Items::Heap { items, .. } if items.capacity() <= 16);
    }
}
