//! Sends an operator's change of the registry, so that a late copy of it has no effect.
//!
//! A request may wait in a frozen node's socket while another copy is answered elsewhere. So the sender first asks for
//! the registry's version, and then for the change in that version. Only the sender asks again in a newer one, and only
//! until its deadline.

use super::dispatch::Way;
use super::mailbox::Slot;
use crate::control::legacy::UNKNOWN_QUESTION;
use crate::meta::{Change, Question, Reply};
use floe_raft::Nanos;
use floe_shard::{Answer, Refusal};
use std::sync::Arc;

/// Sends a change. `slot` gets the last answer.
pub(crate) fn start(way: &Arc<impl Way>, change: Change, deadline: Nanos, slot: Arc<Slot>) {
    ask(way, Question::ChangeAt(None, change), deadline, slot);
}

fn ask(way: &Arc<impl Way>, question: Question, deadline: Nanos, slot: Arc<Slot>) {
    // Weak, because a way holds the slots of its requests.
    let (request, weak) = (question.request(), Arc::downgrade(way));
    let on_answer = Slot::calling(Box::new(move |answer| {
        let next = match (question, Reply::of(&answer)) {
            (Question::ChangeAt(_, change), Some(Ok(Reply::Version(version)))) => {
                Question::ChangeAt(Some(version), change)
            }
            // The meta shard's leader runs an older release, which checks no version.
            (Question::ChangeAt(_, change), Some(Err(reason))) if reason == UNKNOWN_QUESTION => {
                Question::Change(change)
            }
            _ => return slot.answer(answer),
        };
        match weak.upgrade() {
            Some(way) => ask(&way, next, deadline, slot),
            None => {
                slot.answer(Answer::Refused(Refusal::Unavailable { reason: "the client is gone".into() }))
            }
        }
    }));
    if let Err(refusal) = way.send(request, deadline, on_answer.clone()) {
        on_answer.answer(Answer::Refused(refusal));
    }
}
