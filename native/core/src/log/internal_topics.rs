//! Ids of the internal `$sys.*` topics, in which the log stores its own metadata.

use crate::envelope::{KIND_MANIFEST, KIND_SUBSCRIPTIONS, KIND_TOPICS};

/// Topic id of `$sys.topics`, whose partition *i* lies in slot *i*.
pub const CONFIGS_ID: u64 = 1;
/// Topic id of `$sys.manifest`, whose partition *i* lies in slot *i*.
pub const MANIFESTS_ID: u64 = 2;
/// Topic id of `$sys.subscriptions`, whose partition *i* lies in slot *i*.
pub const SUBSCRIPTIONS_ID: u64 = 3;
/// The greatest id of a topic of the log itself: no topic of a client has one up to this.
pub const INTERNAL_ID_MAX: u64 = SUBSCRIPTIONS_ID;

/// The internal topic of a kind of envelopes, if it is one of states.
pub(super) fn internal_id(kind: u8) -> Option<u64> {
    match kind {
        KIND_TOPICS => Some(CONFIGS_ID),
        KIND_MANIFEST => Some(MANIFESTS_ID),
        KIND_SUBSCRIPTIONS => Some(SUBSCRIPTIONS_ID),
        _ => None,
    }
}
