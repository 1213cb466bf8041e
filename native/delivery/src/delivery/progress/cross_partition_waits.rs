//! Withholds records that this partition could deliver, but that must wait for other partitions.
//!
//! The subscription decides when a record is released; see its `partition_growth`, `key_locks` and
//! `crash_isolation` modules. None of this state is persisted: a withheld record is saved as ready.

use super::{Policy, Progress, Status};

/// Parked records whose keys are reported. Later records count as not scanned.
const REPORTED_PARKED_MAX: usize = 65_536;

impl Progress {
    /// Withholds a record whose lease just timed out, if [`super::OpenRecords::suspect`] selects it.
    pub(crate) fn suspect(&mut self, policy: &Policy, offset: u64, is_behind_timeout: bool) -> bool {
        let is_suspect = !self.keys.is_follower(&self.open, offset)
            && self.open.suspect(policy, offset, is_behind_timeout);
        if is_suspect {
            self.keys.begin_turn(&mut self.open, policy.is_fair, offset);
        }
        is_suspect
    }

    /// Sets the append time of the records that are offered next.
    pub(crate) fn begin_batch(&mut self, append_ns: i64) {
        self.batch_ns = append_ns;
        self.scanned_ns = self.scanned_ns.max(append_ns);
    }

    /// Returns an append time before which [`Progress::unsettled_keys`] is complete. `end` is the partition's end offset.
    pub(crate) fn keys_known_until_ns(&self, end: u64, now_ns: i64) -> i64 {
        let is_unknown = |(_, key): &(u64, u64)| {
            self.keys.queues.get(*key).is_some_and(|queue| !queue.is_blocked && queue.held.is_empty())
        };
        if self.leases().has_unreplayed()
            || !self.keys.queues.starved().is_empty()
            || self.keys.queues.loading().iter().any(is_unknown)
        {
            // A leased record, or the next record of some key, has yet to be found in the log.
            0
        } else if let Some(omitted) = self.keys.parked_in_order(&self.parked).nth(REPORTED_PARKED_MAX) {
            omitted.since_ns
        } else if self.next < end {
            // After a restore, the scan may have no room to start.
            let open = self.open.values().filter(|open| !open.was_delayed && !self.is_replaying());
            open.map(|open| open.since_ns).fold(self.scanned_ns, i64::max)
        } else {
            now_ns
        }
    }

    /// Returns the append time and key hash of the oldest unsettled record of each key. A delayed
    /// record that is leased without a lock has the time 0.
    pub(crate) fn unsettled_keys(&self) -> impl Iterator<Item = (i64, u64)> + '_ {
        let open = self.open.values().filter_map(|open| {
            let lacks_lock = !open.is_contender && matches!(open.status, Status::InFlight { .. });
            let since_ns = if open.was_delayed { lacks_lock.then_some(0)? } else { open.since_ns };
            Some((since_ns, open.key))
        });
        let parked = self.keys.parked_in_order(&self.parked).take(REPORTED_PARKED_MAX);
        let held = self
            .keys
            .queues
            .pending()
            .filter_map(|key| Some((self.keys.queues.get(key)?.held.front()?.append_ns, key)));
        open.chain(parked.map(|parked| (parked.since_ns, parked.key)))
            .chain(held)
            .chain(self.backlogs_behind_delayed())
            .filter(|(_, key)| *key != 0)
    }

    /// Returns the first append time and the key hash of each backlog whose blocker is a delayed record. A backlog that
    /// is not in memory counts as older than any record.
    fn backlogs_behind_delayed(&self) -> impl Iterator<Item = (i64, u64)> + '_ {
        self.keys.queues.iter().filter(|(_, queue)| queue.backlog().is_some()).filter_map(|(key, queue)| {
            let blocker = *self.keys.blockers.get(&key)?;
            let open = self.open.get(blocker).map(|open| open.was_delayed);
            let was_delayed = open.or_else(|| Some(self.parked.get(blocker)?.1.was_delayed))?;
            was_delayed.then(|| (queue.held.front().map_or(1, |held| held.append_ns), key))
        })
    }
}
