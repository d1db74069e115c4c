//! [`StateView`] pairs a view of a shard's rows with the key range that the shard had at that time.

use super::state_machine::View;
use crate::descriptor::KeyRange;
use std::fmt;
use std::sync::Arc;

/// A shard's state at one moment, which can be read on any thread. Two values are equal if they share the same view
/// object.
#[derive(Clone)]
pub struct StateView {
    /// The rows.
    pub view: Arc<dyn View>,
    /// The shard's range when the view was taken.
    pub range: KeyRange,
}

impl PartialEq for StateView {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.view, &other.view)
    }
}

impl Eq for StateView {}

impl fmt::Debug for StateView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a state of {:?}", self.range)
    }
}
