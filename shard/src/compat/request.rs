//! [`Request`] is the released way to call a [`MultiRaft`]. `submit` dispatches it to the method for each kind of
//! request.

use crate::ids::Route;
use crate::multi_raft::MultiRaft;
use crate::request::{Answer, Request, RequestId};
use floe_raft::Nanos;

impl MultiRaft {
    /// Submits a request. Its answer follows in [`crate::Output::answers`].
    ///
    /// # Errors
    /// The answer, if it is available immediately. That is a refusal, the result of a read under a lease or of a
    /// stale read, or the stored result of a repeated exactly-once write.
    pub fn submit(&mut self, now: Nanos, id: RequestId, request: Request) -> Result<(), Answer> {
        let mut submitted = match request {
            Request::Write { shard, command } => self.submit_write(now, id, shard, command),
            Request::Read { shard, range_epoch, query, consistency } => {
                let route = Route { shard, range_epoch };
                match query.as_custom() {
                    Some((key, payload)) => {
                        self.submit_query(now, id, route, key.clone(), payload.clone(), consistency)
                    }
                    None => self.submit_read(now, id, route, query, consistency),
                }
            }
            Request::TransferLeadership { shard, to } => self.submit_transfer(now, id, shard, to),
            Request::ChangeMembers { shard, changes, force } => {
                self.submit_member_change(now, id, shard, changes, force)
            }
        };
        if let Err(answer) = &mut submitted {
            answer.make_released();
        }
        submitted
    }
}
