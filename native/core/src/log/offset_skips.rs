//! Skips the offsets that lost messages may have had, so that no message id is reused.
//!
//! The skipped offsets are hidden, like transaction markers. A restore writes them to the transaction
//! checkpoint, and after a forced removal each leader appends a *skip entry*. See `docs/design/backup.md`.

use super::{Log, LOST_TAIL_OFFSETS};
use crate::batch;
use crate::envelope::{FLAG_CONTROL, FLAG_IMPORTED, FLAG_TRANSACTIONAL};
use crate::import::ImportEntry;
use std::collections::BTreeSet;

/// Assumes that a partition averages less than one message per microsecond.
const NS_PER_OFFSET: u64 = 1_000;

/// The slots that may have lost committed messages, and when that last happened.
#[derive(Default)]
pub struct LostSlots {
    /// The slots.
    pub slots: BTreeSet<u16>,
    /// The time of the loss, ns since the Unix epoch.
    pub at_ns: i64,
}

/// Returns the most offsets that a partition of this age can have assigned, including earlier skips.
fn assigned_max(age_ns: i64) -> u64 {
    u64::try_from(age_ns).unwrap_or_default() / NS_PER_OFFSET
}

/// Returns the offset at which a partition that ends at `end` continues. It depends on the topic's age,
/// because the number of lost messages is unknown, and two restores of the same data must differ.
#[must_use]
pub fn offset_after_skip(end: u64, age_ns: i64) -> u64 {
    let assigned = assigned_max(age_ns);
    // A promoted mirror can have started at a high offset.
    LOST_TAIL_OFFSETS + if end < assigned { assigned } else { end + assigned }
}

impl Log {
    /// Appends a skip entry to each partition of the led `slots` that has had none since its loss.
    pub(super) fn skip_lost_offsets(&mut self, slots: &[(u16, u32)], now_ns: i64) {
        let lost = &self.replication.lost_slots;
        let slots: BTreeSet<u16> =
            slots.iter().map(|(slot, _)| *slot).filter(|slot| lost.slots.contains(slot)).collect();
        if slots.is_empty() {
            return;
        }
        let mut skips = Vec::new();
        // A mirror imports the same records at the same offsets again.
        for topic in self.topics().created_after(None).filter(|topic| topic.active_mirror().is_none()) {
            let age_ns = lost.at_ns - topic.created_ns;
            for &handle in topic.handles.as_slice() {
                let partition = self.partition(handle);
                let has_skipped = partition.end >= LOST_TAIL_OFFSETS + assigned_max(age_ns);
                if age_ns >= 0 && !has_skipped && slots.contains(&partition.slot) {
                    skips.push((handle, offset_after_skip(partition.end, age_ns)));
                }
            }
        }
        for (handle, to) in skips {
            let from = std::mem::replace(&mut self.storage.partitions[handle].end, to - 1);
            self.storage.partitions.expiry.add_unreadable(handle, to - 1 - from);
            let flags = FLAG_IMPORTED | FLAG_TRANSACTIONAL | FLAG_CONTROL;
            let entry =
                ImportEntry { batch: batch::encode_skip(from), flags, offsets: 1, records: 0, ttl_s: None };
            self.append_imported(handle, &entry, now_ns);
            self.storage.partitions[handle].apply_visible_transactions();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_later_restore_continues_above_an_earlier_one(
            end in 0..1_u64 << 40,
            age_ns in 0..1_i64 << 58,
            later_ns in 0..1_i64 << 50,
        ) {
            let first = offset_after_skip(end, age_ns);
            prop_assert!(first >= end + LOST_TAIL_OFFSETS);
            if (end < assigned_max(age_ns)) == (end < assigned_max(age_ns + later_ns)) {
                prop_assert!(offset_after_skip(end, age_ns + later_ns) >= first + assigned_max(later_ns));
            }
        }
    }
}
