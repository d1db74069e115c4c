//! Reconciles a backup's TTL rules with those of the cluster that it is restored into.
//!
//! Rows are often restored because a TTL was too short, and the operator has since corrected the rule. A restore
//! therefore never shortens a TTL. It also reports every rule that it changes and every difference that remains.

use super::layout::rejection_reason;
use super::manifest::Manifest;
use super::{BackupError, Options, Reporter};
use crate::client::Client;
use floe_core::placement::ttl::TtlRule;
use floe_shard::KeyRange;
use floe_shard::transaction::Span;

/// Sets the backup's rules within `range`. This is the last step of a restore, so that all rows get a full TTL.
pub(super) fn restore(
    client: &Client,
    manifest: &Manifest,
    range: &KeyRange,
    options: &Options,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    let mut saved = Vec::new();
    for (keys, ttl) in &manifest.ttls {
        saved.extend(common_keys(keys, range).map(|keys| TtlRule::new(keys, *ttl)));
    }

    // The cluster's own rules.
    let mut own = Vec::new();
    let listed = reporter.retry(|| client.admin().ttls_blocking()).map(|rules| own = rules);
    if let Some(why) = rejection_reason(listed)? {
        for rule in &saved {
            reporter.warn(format!("the backup's TTL {rule} isn't restored: {why}"));
        }
        return Ok(());
    }

    for rule in own.iter().filter(|rule| common_keys(&rule.range, range).is_some()) {
        if saved.iter().all(|saved| common_keys(&saved.range, &rule.range).is_none()) {
            reporter.warn(format!(
                "the cluster's TTL {rule} applies to restored rows that had none in the backup"
            ));
        }
    }

    for rule in &saved {
        let existing = own.iter().find(|own| common_keys(&own.range, &rule.range).is_some());
        let warning = match existing {
            Some(own) if own.range.covers(&rule.range) && own.ttl == rule.ttl => continue,
            None if options.without_ttls => continue,
            None => set_rule(client, rule, reporter)?
                .unwrap_or_else(|| format!("the backup's TTL {rule} is now in force; `floe ttl` changes it")),
            Some(own) if own.range == rule.range && own.ttl < rule.ttl && !options.without_ttls => {
                set_rule(client, rule, reporter)?.unwrap_or_else(|| {
                    format!("the backup's longer TTL {rule} has replaced the cluster's {own}")
                })
            }
            Some(own) => format!("the cluster keeps its TTL {own}; the backup has {rule}"),
        };
        reporter.warn(warning);
    }
    Ok(())
}

/// Sets a rule. Returns a warning if the cluster rejects it.
fn set_rule(
    client: &Client,
    rule: &TtlRule,
    reporter: &mut Reporter<'_>,
) -> Result<Option<String>, BackupError> {
    let result = reporter.retry(|| client.admin().set_ttl_blocking(rule.range.clone(), Some(rule.ttl)));
    Ok(rejection_reason(result)?.map(|why| format!("the backup's TTL {rule} isn't restored: {why}")))
}

fn common_keys(one: &KeyRange, other: &KeyRange) -> Option<KeyRange> {
    Span::from(one.clone()).clip(other)
}
