//! The calls that set and list TTL rules. Expiry itself is implemented in `engine/core/src/expiry.rs`.

use super::cluster::mismatched_response;
use super::{Admin, Call, KeyBounds};
use crate::ClusterError;
use floe_core::bounds::half_open;
use floe_core::op::Response;
use floe_core::placement::ttl::{TtlError, TtlRule};
use floe_core::placement::{MetaRequest, MetaResponse};
use std::time::Duration;

impl Admin {
    /// Sets a time to live for a range, so that each row in it is deleted `ttl` after its last write. `None`
    /// removes the rule for exactly this range.
    ///
    /// Under a new or shorter TTL, existing rows count their age from now. Under a longer one they keep their age.
    ///
    /// A row is never deleted early. It may be deleted late, by up to a tenth of the TTL plus 3 s plus the time
    /// that the deletes take, and it can be read until then.
    ///
    /// # Errors
    /// The range is empty, the TTL is below 1 s, or the rule would overlap another one. TTLs also require a
    /// built-in store.
    pub fn set_ttl(&self, range: impl KeyBounds, ttl: Option<Duration>) -> Call<(), ClusterError> {
        let decide = |response| rules_of(response).map(drop);
        let ttl_ns = ttl.map(|ttl| ttl.as_nanos().try_into().unwrap_or(u64::MAX));
        match half_open(&range) {
            Some(range) => self.client.ask(MetaRequest::SetTtl(None, range.into(), ttl_ns), decide),
            None => Call::new(Err(ClusterError::Refused(TtlError::EmptyRange.to_string())), decide),
        }
    }

    /// Blocking version of [`Admin::set_ttl`].
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn set_ttl_blocking(&self, range: impl KeyBounds, ttl: Option<Duration>) -> Result<(), ClusterError> {
        self.set_ttl(range, ttl).wait()
    }

    /// Lists the TTL rules in key order.
    pub fn ttls(&self) -> Call<Vec<TtlRule>, ClusterError> {
        self.client.ask(MetaRequest::Ttls, |response| Ok(rules_of(response)?.0))
    }

    /// Blocking version of [`Admin::ttls`].
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn ttls_blocking(&self) -> Result<Vec<TtlRule>, ClusterError> {
        self.ttls().wait()
    }

    /// Lists the rules that a recovery of the meta shard has removed. The list is kept until the rules next change.
    #[doc(hidden)]
    pub fn removed_ttls(&self) -> Call<Vec<TtlRule>, ClusterError> {
        self.client.ask(MetaRequest::Ttls, |response| Ok(rules_of(response)?.1))
    }
}

fn rules_of(response: Response) -> Result<(Vec<TtlRule>, Vec<TtlRule>), ClusterError> {
    let MetaResponse::Ttls(all, removed) = response.into_admin_result()? else {
        return Err(mismatched_response());
    };
    Ok((
        all.iter().map(|(rule, overdue_ns)| rule.to_ttl_rule(*overdue_ns)).collect(),
        removed.iter().map(|rule| rule.to_ttl_rule(0)).collect(),
    ))
}
