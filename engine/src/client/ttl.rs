//! The calls that let rows expire.

use super::cluster::misfit;
use super::{Admin, Call, KeyBounds};
use crate::ClusterError;
use floe_core::bounds::half_open;
use floe_core::op::Reply;
use floe_core::placement::ttl::{EMPTY_RANGE, TtlRule};
use floe_core::placement::{MetaReply, MetaRequest};
use std::time::Duration;

impl Admin {
    /// Has each row of a range deleted `ttl` after its last write; `None` removes the rule of this very range. Under
    /// a new or shorter TTL, existing rows count from now. Under a longer one they keep their age.
    ///
    /// No row goes early. It may stay for a tenth of the TTL, 3 s and the time of a sweep longer, and can be read until
    /// then. A TTL is at least 1 s, and rules don't overlap. It needs a built-in store, and cluster version 0.4.
    pub fn set_ttl(&self, range: impl KeyBounds, ttl: Option<Duration>) -> Call<(), ClusterError> {
        let (decide, ttl_ns) =
            (|reply| rules_of(reply).map(drop), ttl.map(|it| it.as_nanos().try_into().unwrap_or(u64::MAX)));
        match half_open(&range) {
            Some(range) => self.client.ask(MetaRequest::SetTtl(None, range.into(), ttl_ns), decide),
            None => Call::new(Err(ClusterError::Refused(EMPTY_RANGE.into())), decide),
        }
    }

    /// [`Admin::set_ttl`] on this thread.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn set_ttl_blocking(&self, range: impl KeyBounds, ttl: Option<Duration>) -> Result<(), ClusterError> {
        self.set_ttl(range, ttl).wait()
    }

    /// The ranges whose rows expire, in the order of their keys.
    pub fn ttls(&self) -> Call<Vec<TtlRule>, ClusterError> {
        self.client.ask(MetaRequest::Ttls, |reply| Ok(rules_of(reply)?.0))
    }

    /// [`Admin::ttls`] on this thread.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn ttls_blocking(&self) -> Result<Vec<TtlRule>, ClusterError> {
        self.ttls().wait()
    }

    /// The rules that a recovery of the meta shard has removed, until the next change.
    #[doc(hidden)]
    pub fn removed_ttls(&self) -> Call<Vec<TtlRule>, ClusterError> {
        self.client.ask(MetaRequest::Ttls, |reply| Ok(rules_of(reply)?.1))
    }
}

fn rules_of(reply: Reply) -> Result<(Vec<TtlRule>, Vec<TtlRule>), ClusterError> {
    let MetaReply::Ttls(all, removed) = reply.into_meta()? else { return Err(misfit()) };
    Ok((
        all.iter().map(|(rule, overdue_ns)| rule.shown(*overdue_ns)).collect(),
        removed.iter().map(|rule| rule.shown(0)).collect(),
    ))
}
