//! Ids of the internal `$sys.*` topics, in which the log stores its own metadata.

use crate::envelope::{KIND_MANIFEST, KIND_SUBSCRIPTIONS, KIND_TOPICS};

/// Topic id of `$sys.topics`. In every internal topic, partition *i* belongs to slot *i*.
pub const CONFIGS_ID: u64 = 1;
/// Topic id of `$sys.manifest`.
pub const MANIFESTS_ID: u64 = 2;
/// Topic id of `$sys.subscriptions`.
pub const SUBSCRIPTIONS_ID: u64 = 3;
/// The highest internal topic id. All client topics have higher ids.
pub const INTERNAL_ID_MAX: u64 = SUBSCRIPTIONS_ID;
/// The partition under which local records are indexed. No slot has this number.
pub(super) const LOCAL_PARTITION: u16 = crate::limits::SLOTS_COUNT as u16;

/// Returns the internal topic that stores envelopes of this kind, if any.
pub(super) fn internal_id(kind: u8) -> Option<u64> {
    match kind {
        KIND_TOPICS => Some(CONFIGS_ID),
        KIND_MANIFEST => Some(MANIFESTS_ID),
        KIND_SUBSCRIPTIONS => Some(SUBSCRIPTIONS_ID),
        _ => None,
    }
}
