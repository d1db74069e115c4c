//! Where tasks of one core leave what the core's loop is to take, and how they wake it.

use super::super::links::ConnectionId;
use floe_core::seam::Input;
use std::cell::{Cell, RefCell};
use std::task::Waker;

/// Shared by the tasks of one executor; borrowed only for a moment each.
#[derive(Default)]
pub(super) struct Inbox {
    inputs: RefCell<Vec<Input>>,
    ended: RefCell<Vec<EndedConnection>>,
    waker: Cell<Option<Waker>>,
    /// Whether the core's loop took anything since the ticker last looked.
    pub(super) active: Cell<bool>,
}

/// A connection that doesn't work any more.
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

    /// Moves everything that waits to the end of `inputs`.
    pub(super) fn take(&self, inputs: &mut Vec<Input>) {
        inputs.append(&mut self.inputs.borrow_mut());
    }

    pub(super) fn take_ended(&self) -> Vec<EndedConnection> {
        std::mem::take(&mut self.ended.borrow_mut())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inputs.borrow().is_empty() && self.ended.borrow().is_empty()
    }

    /// The core's loop sleeps: the next push wakes it.
    pub(super) fn sleep(&self, waker: &Waker) {
        self.waker.set(Some(waker.clone()));
    }
}

/// Wakes the task that has left its waker in this cell, if one has.
pub(super) fn wake(waker: &Cell<Option<Waker>>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
