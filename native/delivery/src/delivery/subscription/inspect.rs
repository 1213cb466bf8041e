//! Looks up the delivery state of messages without changing it.

use super::local_partition::Source;
use super::scan::{hash_of, key_hash};
use super::{PartitionId, Subscription};
use crate::batch::{self, RecordRef};
use crate::delivery::progress::{DeliveryState, RecordState};
use crate::log::{Batch, Log, expiry_ns, given_ttl_s};

impl Subscription {
    /// Returns the state of a record with this key and due time, or `None` if its partition is not served
    /// here.
    ///
    /// Also returns the earlier restored records whose keys are unknown until a pull replays them. If one
    /// has this record's key, this record is unsettled and follows it.
    #[must_use]
    pub fn state_of(
        &self,
        partition_id: PartitionId,
        offset: u64,
        key: Option<&[u8]>,
        due_ns: Option<i64>,
        now_ns: i64,
    ) -> Option<(RecordState, Vec<u64>)> {
        let progress = &self.partitions.find(partition_id)?.progress;
        let hash = hash_of(key);
        let mut state = progress.state_of(&self.policy, offset, hash, due_ns, now_ns);
        let token_ns = self.key_rates.next_token_ns(hash, now_ns);
        if matches!(state.name, "unread" | "turn" | "ready") {
            if self.key_limits.override_of(hash).is_paused {
                state.name = "key_paused";
            } else if let Some(until_ns) = token_ns {
                (state.name, state.until_ns) = ("key_rate", until_ns);
            } else if self.key_limits.room(hash) <= 0 && progress.open.key_with_turn(offset).is_none() {
                state.name = "key_limit";
            }
        }
        let may_follow = key.is_some() && due_ns.is_none() && state.is_inferred;
        Some((state, progress.unreplayed(&self.policy, offset, hash).take_while(|_| may_follow).collect()))
    }

    /// Passes each unsettled record of a batch at or above `from` to `visit`. The state is `None` if the
    /// record has expired or does not match the filter. Returns the number of bytes decoded.
    pub(super) fn visit_unsettled(
        &self,
        (log, source): (&Log, &Source),
        batch: &Batch<'_>,
        from: u64,
        now_ns: i64,
        mut visit: impl FnMut(&RecordRef<'_>, Option<RecordState>),
    ) -> usize {
        let (append_ns, filter) = (batch.envelope.append_ns, self.selector.filter_for(log, source));
        let is_over = |ns: i64| (1..=now_ns).contains(&ns);
        let ttl_s = is_over(batch.envelope.expiry_ns).then(|| {
            given_ttl_s(&batch.envelope, batch.bytes, || log.topics().ttl_s(source.topic, append_ns))
        });
        let mut inflated = Vec::new();
        let records = batch::records(batch.bytes, &mut inflated).into_iter().flatten().flatten();
        for record in records.filter(|record| record.offset as u64 >= from) {
            let (offset, due_ns) =
                (record.offset as u64, log.storage.clock.reported_due_ns(record.headers, append_ns));
            let mut found = source.progress.state_of(&self.policy, offset, key_hash(&record), due_ns, now_ns);
            let Some(state) = found.delivery_state() else { continue };
            let is_expired = ttl_s.is_some_and(|ttl_s| is_over(expiry_ns(record.ttl_s, ttl_s, append_ns)));
            let is_started = matches!(state, DeliveryState::Leased | DeliveryState::Dead);
            if !is_started && source.is_replaced(log, offset) {
                continue;
            }
            let is_unread = !is_started && offset >= source.progress.unread_from();
            if (state == DeliveryState::Waiting || state == DeliveryState::Blocked && is_unread)
                && self.policy.is_within_delay(append_ns, now_ns)
            {
                (found.name, found.until_ns, found.blocker) =
                    ("delayed", append_ns + self.policy.delay_ns, None);
            }
            let is_kept = is_started || !is_expired && filter.takes(&record);
            visit(&record, is_kept.then_some(found));
        }
        batch.bytes.len() + inflated.len()
    }
}
