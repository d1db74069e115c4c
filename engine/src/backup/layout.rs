//! Recreates the source cluster's shard boundaries and pins in the cluster being restored.
//!
//! Boundaries and pins are set before the first row is written, so that a pinned range does not split while it
//! fills. An *automatic* boundary is one that the source created on its own, and that may therefore be merged away.
//! The restore marks such boundaries as automatic only after the last row, because the empty shards would otherwise
//! merge during the restore.

use super::manifest::{Manifest, Splitting};
use super::{BackupError, Reporter};
use crate::client::Client;
use crate::error::ClusterError;
use floe_core::key_text::escape;
use floe_core::op::HeldView;
use floe_core::placement::{ClusterStatus, RangePin};
use floe_shard::KeyRange;
use floe_shard::transaction::Span;
use std::collections::BTreeSet;

/// Limits on the number and total size of the boundaries in one request. They are half of what may be pending in
/// the registry.
const KEYS_MAX: usize = 256;
const KEYS_BYTES_MAX: usize = 128 << 10;

/// Returns the boundaries between these shards that the cluster created automatically.
pub(super) fn automatic_boundaries(
    client: &Client,
    shards: &[HeldView],
    reporter: &mut Reporter<'_>,
) -> Result<BTreeSet<Vec<u8>>, BackupError> {
    let mut automatic = BTreeSet::new();
    for keys in in_request_batches(shards.iter().skip(1).map(|shard| shard.span.start())) {
        automatic.extend(reporter.retry(|| client.automatic_among(&keys).wait())?);
    }
    Ok(automatic)
}

/// Splits and pins `range` as in the source. The cluster's own pins and settings are kept.
pub(super) fn restore_layout(
    client: &Client,
    manifest: &Manifest,
    range: &KeyRange,
    cluster: &ClusterStatus,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    let own = Splitting::of(&cluster.policy);
    if let Some(Splitting { split_bytes, split_load, merge_after_seconds }) =
        manifest.splitting.filter(|splitting| *splitting != own)
    {
        // Repeating the same size would turn an automatic one into a fixed one.
        let size = if split_bytes == own.split_bytes {
            String::new()
        } else {
            format!(" --split-size {}", split_bytes >> 20)
        };
        reporter.warn(format!(
            "this cluster's split and merge settings differ from those of the backup's source; to match them, run \
             `floe balance{size} --split-load {split_load} --merge-after {merge_after_seconds}`"
        ));
    }

    let starts = manifest.shards.iter().map(|shard| shard.span.start());
    let wanted = BTreeSet::from_iter(starts.filter(|key| is_strictly_inside(key, range)));
    reporter.begin("splitting", wanted.len() + 1);
    let is_allowed = |key: &&[u8]| !cluster.pins.iter().any(|pin| forbids_split(pin, key));
    for keys in in_request_batches(wanted.iter().copied().filter(is_allowed)) {
        reporter.retry(|| client.admin().split_all_blocking(&keys))?;
        reporter.add(keys.len(), 0);
    }

    let pins = set_pins(client, manifest, range, &cluster.pins, reporter)?;
    // The cluster may already have boundaries inside a restored pin that forbids splits. Try to merge them away.
    let present = if pins.iter().all(|pin| pin.may_split) { Vec::new() } else { client.admin().shards() };
    for key in present.iter().map(|(_, range)| &range.start[..]).filter(|key| !wanted.contains(key)) {
        let Some(pin) = pins.iter().find(|pin| forbids_split(pin, key)) else { continue };
        if let Some(why) = rejection_reason(reporter.retry(|| client.admin().merge_blocking(key)))? {
            reporter
                .warn(format!("the cluster's own boundary \"{}\" divides the pin {pin}: {why}", escape(key)));
        }
    }
    Ok(())
}

/// Sets the backup's pins, except on ranges that the cluster has pinned differently. Returns the pins that were
/// set.
fn set_pins<'a>(
    client: &Client,
    manifest: &'a Manifest,
    range: &KeyRange,
    own_pins: &[RangePin],
    reporter: &mut Reporter<'_>,
) -> Result<Vec<&'a RangePin>, BackupError> {
    let mut set = Vec::new();
    for pin in &manifest.pins {
        let span = Span::from(KeyRange { start: pin.start.clone().into(), end: pin.end.clone().into() });
        let own = own_pins.iter().find(|own| own.start == pin.start && own.end == pin.end);
        if span.clip(range).is_none() {
            continue;
        }
        if let Some(own) = own.filter(|own| *own != pin) {
            reporter.warn(format!(
                "the cluster keeps its pin {own}; the backup has {pin}, which `floe pin` can set"
            ));
        } else if span.is_within(range) {
            match rejection_reason(reporter.retry(|| client.admin().pin(pin.clone()).wait()))? {
                Some(why) => reporter.progress.refused_pins.push(format!("{pin}: {why}")),
                None => set.push(pin),
            }
        } else if own.is_none() {
            reporter.warn(format!(
                "the pin {pin} extends beyond these keys, and isn't restored; set it with `floe pin`"
            ));
        }
    }
    Ok(set)
}

/// Marks the source's automatic boundaries within `range` as automatic again, so that their shards may merge.
pub(super) fn mark_automatic(
    client: &Client,
    manifest: &Manifest,
    range: &KeyRange,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    let keys = manifest.automatic.iter().map(|key| &key[..]).filter(|key| is_strictly_inside(key, range));
    let released =
        in_request_batches(keys).try_for_each(|keys| reporter.retry(|| client.make_automatic(&keys).wait()));
    if let Some(why) = rejection_reason(released)? {
        reporter.warn(format!("restored boundaries will not be merged automatically: {why}"));
    }
    Ok(())
}

/// Returns the reason if the cluster rejected the call. Other errors are propagated.
pub(super) fn rejection_reason(result: Result<(), BackupError>) -> Result<Option<String>, BackupError> {
    match result {
        Err(BackupError::Cluster(ClusterError::Refused(why) | ClusterError::Denied(why))) => Ok(Some(why)),
        result => result.map(|()| None),
    }
}

fn is_strictly_inside(key: &[u8], range: &KeyRange) -> bool {
    range.contains(key) && range.start != key
}

fn forbids_split(pin: &RangePin, key: &[u8]) -> bool {
    !pin.may_split && *pin.start < *key && (pin.end.is_empty() || *key < *pin.end)
}

fn in_request_batches<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> impl Iterator<Item = Vec<Vec<u8>>> {
    std::iter::from_fn(move || {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < KEYS_MAX
            && bytes < KEYS_BYTES_MAX
            && let Some(key) = keys.next()
        {
            bytes += key.len();
            batch.push(key.to_vec());
        }
        (!batch.is_empty()).then_some(batch)
    })
}
