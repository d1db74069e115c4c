//! The queue through which a core's I/O tasks pass inputs to its main loop and wake it.

use super::super::links::ConnectionId;
use floe_core::seam::Input;
use std::cell::{Cell, RefCell};
use std::task::Waker;

/// Shared by the tasks of one executor. No borrow is held across an await.
#[derive(Default)]
pub(super) struct Inbox {
    inputs: RefCell<Vec<Input>>,
    ended: RefCell<Vec<EndedConnection>>,
    waker: Cell<Option<Waker>>,
    /// Whether the core has run a turn since the ticker last checked.
    pub(super) active: Cell<bool>,
}

/// A connection that has failed or was closed.
pub(super) struct EndedConnection {
    pub(super) id: ConnectionId,
    pub(super) reason: String,
}

impl Inbox {
    pub(super) fn push(&self, input: Input) {
        self.inputs.borrow_mut().push(input);
        wake(&self.waker);
    }

    pub(super) fn push_ended(&self, ended: EndedConnection) {
        self.ended.borrow_mut().push(ended);
        wake(&self.waker);
    }

    /// Appends all queued inputs to `inputs`.
    pub(super) fn take(&self, inputs: &mut Vec<Input>) {
        inputs.append(&mut self.inputs.borrow_mut());
    }

    pub(super) fn take_ended(&self) -> Vec<EndedConnection> {
        std::mem::take(&mut self.ended.borrow_mut())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inputs.borrow().is_empty() && self.ended.borrow().is_empty()
    }

    /// Registers the waker of the core's loop, which the next push wakes.
    pub(super) fn sleep(&self, waker: &Waker) {
        self.waker.set(Some(waker.clone()));
    }
}

/// Wakes the task whose waker is in this cell, if there is one.
pub(super) fn wake(waker: &Cell<Option<Waker>>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
