//! Counts and finds the unsettled records by state, from memory. [`Progress::state_of`] defines the states.

use super::key_queues::QUEUES_MAX;
use super::{Attempts, DeliveryState, Policy, Progress, RESTORED_CONSUMER, Status};
use std::ops::Range;

/// The number of offsets that one search for candidates covers.
const SEARCH_OFFSETS: u64 = 16_384;

/// Numbers of unsettled records. All others are waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateCounts {
    /// Records that wait for the end of a delay or for a retry.
    pub delayed: u64,
    /// The delayed records that were delivered before.
    pub retrying: u64,
    /// Records that wait for an earlier one with their key.
    pub blocked: u64,
    /// Records that a consumer has.
    pub leased: u64,
    /// Records whose dead letter is not stored yet.
    pub dead: u64,
    /// The earliest due time of the delayed records.
    pub next_due_ns: Option<i64>,
    /// Their latest known due time, or 0.
    pub last_due_ns: i64,
    /// Whether some of them were restored, and their due times are not loaded yet.
    pub has_unloaded: bool,
}

impl StateCounts {
    pub(crate) fn add_delayed(&mut self, count: u64, due_ns: i64) {
        if count > 0 {
            self.delayed += count;
            self.last_due_ns = self.last_due_ns.max(due_ns);
            self.next_due_ns = Some(self.next_due_ns.map_or(due_ns, |ns| ns.min(due_ns)));
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.delayed + self.blocked + self.leased + self.dead
    }
}

impl Progress {
    /// Iterates over the open, parked and restored records in a range, except the early ones.
    pub(super) fn statuses(
        &self,
        Range { start, end }: Range<u64>,
    ) -> impl Iterator<Item = (u64, Status, Attempts)> + '_ {
        let parked = self.parked.iter_from(start).take_while(move |(due, _)| due.offset < end);
        let parked = parked.map(|(due, parked)| (due.offset, Status::of_parked(due), parked.attempts));
        self.listed_statuses(start..end).chain(parked)
    }

    fn listed_statuses(&self, range: Range<u64>) -> impl Iterator<Item = (u64, Status, Attempts)> + '_ {
        let restored = self.resumed.listed.range(self.next.clamp(range.start, range.end)..range.end);
        let restored = restored.filter_map(|(offset, saved)| {
            saved.status().map(|(status, attempts)| (*offset, status, attempts))
        });
        self.open.range(range).map(|(offset, open)| (*offset, open.status, open.attempts)).chain(restored)
    }

    /// Adds the scanned records to `counts`. Returns `false` if the state of some is not known yet.
    pub(crate) fn count_states(&self, policy: &Policy, now_ns: i64, counts: &mut StateCounts) -> bool {
        let parked = self.parked.count_after(now_ns, |record| record.attempts.delivered > 0);
        counts.add_delayed(u64::from(parked.total), parked.next_ns);
        counts.retrying += u64::from(parked.retries);
        counts.last_due_ns = counts.last_due_ns.max(parked.last_ns);
        for (_, status, attempts) in self.listed_statuses(0..u64::MAX) {
            match status.delivery_state(now_ns) {
                DeliveryState::Delayed => {
                    counts.add_delayed(1, status.until_ns());
                    counts.retrying += u64::from(attempts.delivered > 0);
                }
                DeliveryState::Blocked => counts.blocked += 1,
                DeliveryState::Leased => counts.leased += 1,
                DeliveryState::Dead => counts.dead += 1,
                DeliveryState::Waiting => {}
            }
        }
        counts.blocked += self.keys.blocked_count() + self.keys.early.len() as u64;
        self.unpostponed(policy, now_ns).for_each(|(count, due_ns)| counts.add_delayed(count, due_ns));
        let mut is_exact = self.are_states_known(policy);
        if let Some(schedule) = &self.delays.schedule {
            let (count, due_ns) = schedule.count_after(now_ns);
            counts.add_delayed(count, due_ns);
            counts.last_due_ns = counts.last_due_ns.max(schedule.last_due_ns(now_ns));
            counts.has_unloaded |= !schedule.unloaded().is_empty();
            is_exact &= due_ns > now_ns;
        }
        is_exact
    }

    /// Finds the records that only the queue's delay keeps from a pull, and that no pull has postponed yet.
    /// Returns their number and first due time for each key.
    fn unpostponed(&self, policy: &Policy, now_ns: i64) -> impl Iterator<Item = (u64, i64)> {
        let limit = if policy.delay_ns > 0 { QUEUES_MAX } else { 0 };
        let is_early = move |append_ns: i64| policy.is_within_delay(append_ns, now_ns);
        let ready = self.open.ready().iter().take(limit).filter_map(|offset| self.open.get(*offset));
        let ready = ready.filter(move |open| !open.was_delayed && is_early(open.since_ns));
        let queues = self.keys.queues.pending().take(limit).filter_map(|key| self.keys.queues.get(key));
        let held = queues.filter(|queue| !queue.is_blocked).filter_map(move |queue| {
            let due_count = queue.held.partition_point(|held| !is_early(held.append_ns));
            Some((queue.backlog()?.count - due_count as u64, queue.held.get(due_count)?.append_ns))
        });
        ready.map(|open| (1, open.since_ns)).chain(held).map(|(count, ns)| (count, ns + policy.delay_ns))
    }

    /// Returns an upper bound for the due times of the retries, which is at least `now_ns`.
    #[must_use]
    pub fn last_retry_ns(&self, now_ns: i64) -> i64 {
        let listed = self.listed_statuses(0..u64::MAX).map(|(_, status, _)| status);
        let statuses = listed.chain(self.keys.early.values().map(|it| it.status));
        let delayed = statuses.filter(|it| matches!(it.delivery_state(now_ns), DeliveryState::Delayed));
        let parked_ns = self.parked.count_after(now_ns, |_| false).last_ns;
        delayed.map(Status::until_ns).fold(now_ns.max(parked_ns), i64::max)
    }

    /// Counts the scanned records that wait for the end of a delay or for a retry.
    pub(crate) fn not_due_count(&self, policy: &Policy, now_ns: i64) -> u64 {
        let waiting = self.open.waiting().iter().filter_map(|offset| self.open.get(*offset));
        let restored = self.resumed.listed.range(self.next..).map(|(_, saved)| saved.waits_until_ns());
        let listed = waiting.map(|open| open.status.until_ns()).chain(restored).filter(|ns| *ns > now_ns);
        listed.count() as u64
            + self.unpostponed(policy, now_ns).map(|(count, _)| count).sum::<u64>()
            + u64::from(self.parked.count_after(now_ns, |record| record.attempts.delivered > 0).total)
            + self.delays.schedule.as_ref().map_or(0, |schedule| schedule.count_after(now_ns).0)
    }

    /// Returns `false` until a seek by time is resolved, and a replay has found the keys that block others.
    pub(crate) fn are_states_known(&self, policy: &Policy) -> bool {
        self.since_ns == 0
            && self.resumed.held.is_empty()
            && self.unreplayed(policy, self.unread_from(), 0).next().is_none()
    }

    /// Returns the consumer id, start time and offset of each lease. The first two are 0 if unknown.
    pub(crate) fn lease_holders(&self) -> impl Iterator<Item = (u32, i64, u64)> + '_ {
        self.listed_statuses(0..u64::MAX).filter_map(|(offset, status, _)| match status {
            Status::InFlight { consumer, .. } => {
                let lease = self.leases().info(offset);
                Some((
                    if consumer == RESTORED_CONSUMER { lease.worker } else { consumer },
                    lease.leased_ns,
                    offset,
                ))
            }
            _ => None,
        })
    }

    /// Finds the offsets at or above `from` that may be in the `wanted` state, or else in any.
    ///
    /// Returns ranges that are sorted by their start and may overlap, and the offset at which the search
    /// stopped. Only the log shows which records are in those ranges.
    pub(crate) fn candidates(
        &self,
        policy: &Policy,
        wanted: Option<DeliveryState>,
        from: u64,
        now_ns: i64,
    ) -> (Vec<Range<u64>>, u64) {
        let wants = |state| wanted.is_none_or(|wanted| wanted == state);
        let wants_deferred = wants(DeliveryState::Waiting) || wants(DeliveryState::Delayed);
        let may_block = self.is_invalid() || policy.by_key && !self.keys.blockers.is_empty();
        let schedule = self.delays.schedule.as_deref().filter(|_| wants_deferred);
        let wants_queued = wants(DeliveryState::Blocked) && self.keys.queues.delayed_count() > 0;
        let wants_ready = wants_queued || wants_deferred && policy.delay_ns > 0;
        let mut ranges: Vec<_> = schedule.iter().flat_map(|it| it.unloaded()).cloned().collect();
        if wants_deferred || wants(DeliveryState::Blocked) && may_block {
            ranges.push(if self.is_counted() { self.unread_from() } else { self.next }..u64::MAX);
        }
        let mut queues = Vec::new();
        if self.keys.queues.len() <= QUEUES_MAX {
            let state = |is_blocked| if is_blocked { DeliveryState::Blocked } else { DeliveryState::Waiting };
            queues.extend(self.keys.queues.iter().map(|(_, it)| it).filter(|it| wants(state(it.is_blocked))));
        } else if wants(DeliveryState::Waiting) || wants(DeliveryState::Blocked) && may_block {
            ranges.push(self.floor()..self.unread_from());
        }
        ranges.extend(queues.iter().filter_map(|it| it.overflow).map(|rest| rest.from..rest.last + 1));
        ranges.retain(|range| range.end > from);
        let held =
            queues.iter().map(|it| it.held.range(it.held.partition_point(|held| held.offset < from)..));
        let early = queues.iter().map(|it| it.early.range(from..));
        let firsts = [
            self.open.range(from..).next().map(|(offset, _)| *offset),
            self.resumed.listed.range(from..).next().map(|(offset, _)| *offset),
            self.parked.first_from(from).filter(|_| wants_deferred || wants_queued),
            schedule.and_then(|it| it.loaded_from(from).next()).map(|due| due.offset),
            held.clone().filter_map(|mut it| it.next()).map(|held| held.offset).min(),
            early.clone().filter_map(|mut it| it.next()).min().copied(),
            ranges.iter().map(|range| range.start.max(from)).min(),
        ];
        let Some(start) = firsts.into_iter().flatten().min() else { return (ranges, u64::MAX) };
        let end = start.saturating_add(SEARCH_OFFSETS);
        let scheduled = schedule.into_iter().flat_map(|it| it.loaded_from(from));
        let offsets = scheduled
            .take_while(|due| due.offset < end)
            .map(|due| (due.offset, Status::Waiting { until_ns: due.ns }))
            .chain(self.statuses(start..end).map(|(at, status, _)| (at, status)))
            .filter_map(|(offset, status)| {
                (wants(status.delivery_state(now_ns)) || wants_ready && status == Status::Ready)
                    .then_some(offset)
            })
            .chain(held.flat_map(|it| it.map(|held| held.offset).take_while(|offset| *offset < end)))
            .chain(early.flat_map(|it| it.copied().take_while(|offset| *offset < end)));
        ranges.extend(offsets.map(|offset| offset..offset + 1));
        ranges.sort_unstable_by_key(|range| range.start);
        (ranges, end)
    }
}
