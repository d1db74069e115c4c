//! A shard's only voter reads the rows that a command depends on *before* it proposes the command.
//!
//! A committed command must be applied, and one with a condition or an addition can't be applied without its rows. If
//! they are in a corrupt block, a replicated shard gets a snapshot from another replica. An only copy would stop at
//! that entry, also after every restart. Skipping the entry is not safe either, because a replay can't tell whether it
//! was applied and acknowledged while the block was still intact.
//!
//! So the command is held until a job has read its rows, and is rejected if that fails. Later commands queue behind
//! it, which keeps writes in order. Rows in memory or in the page cache need no job.

use super::state::Replica;
use crate::message::command::transaction::STEP_VERSION;
use crate::message::command::{CommandHead, as_plain};
use crate::message::request::{Rejection, RequestId, ShardResponse};
use crate::state::outbox::{TurnOutbox, Waiter};
use floe_raft::Nanos;

impl Replica {
    /// Starts reading the command's rows if that is needed. Returns whether the command has to wait for it.
    #[inline]
    pub(super) fn start_preread(&mut self, id: RequestId, command: &[u8], outbox: &mut TurnOutbox) -> bool {
        if self.raft.membership().voters.len() > 1 || is_plain(command) {
            return false;
        }
        let Some(job) = self.machine.internals().preread(command) else { return false };
        outbox.start_job(Waiter::Preread(self.shard, self.id, id), job);
        self.work.prereading = Some(id);
        true
    }

    /// Proposes or rejects the command whose rows a job has read.
    pub(crate) fn finish_preread(
        &mut self,
        now: Nanos,
        id: RequestId,
        error: Option<String>,
        outbox: &mut TurnOutbox,
    ) {
        self.work.prereading.take_if(|waiting| *waiting == id);
        // The command was rejected meanwhile if the replica stopped leading.
        let Some((_, command)) = self.work.held.pop_front_if(|(first, _)| *first == id) else { return };
        self.work.held_bytes -= command.len();
        let proposed = match error {
            Some(reason) => Err(Rejection::Unavailable { reason }),
            None => self.propose_command(now, id, command, outbox),
        };
        if let Err(rejection) = proposed {
            outbox.answer(id, ShardResponse::Rejected(rejection));
        }
    }

    /// Whether held commands are waiting for a freeze or a preread, and not just for the next turn.
    #[inline]
    pub(crate) fn is_holding_commands(&self) -> bool {
        self.work.merge.blocks_writers() || self.work.prereading.is_some()
    }
}

/// Whether the command is one put or delete without conditions. It depends on no row, so the machine is not asked.
#[inline]
fn is_plain(command: &[u8]) -> bool {
    CommandHead::version_of(command) < STEP_VERSION
        && CommandHead::split(command).is_some_and(|(_, payload)| as_plain(payload).is_some())
}
