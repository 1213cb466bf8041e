//! Withholds records that this partition could deliver, but that must wait for other partitions.
//!
//! The subscription decides when a record is released; see its `partition_growth` and
//! `crash_isolation` modules. None of this state is persisted: a withheld record is saved as ready.

use super::{Cause, Parked, Policy, Progress, Status};

/// Parked records whose keys are reported. Later records count as not scanned.
const REPORTED_PARKED_MAX: usize = 65_536;

/// A lease that timed out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeout {
    pub offset: u64,
    /// Position of the delivery among all deliveries of the subscription; 0 if a previous leader made it.
    pub sequence: u64,
}

impl Progress {
    /// Sets the append time of the records that are offered next.
    pub(crate) fn begin_batch(&mut self, append_ns: i64) {
        self.batch_ns = append_ns;
        self.scanned_ns = self.scanned_ns.max(append_ns);
    }

    /// Returns an append time before which [`Progress::unsettled_keys`] is complete. `end` is the partition's end offset.
    pub(crate) fn keys_known_until_ns(&self, end: u64, now_ns: i64) -> i64 {
        let is_unknown = |(_, key): &(u64, u64)| {
            self.queues.get(*key).is_some_and(|queue| !queue.is_blocked && queue.held.is_empty())
        };
        if !self.queues.starved().is_empty() || self.queues.loading().iter().any(is_unknown) {
            // The next record of some key has yet to be found in the log.
            0
        } else if let Some(omitted) = self.parked_in_order().nth(REPORTED_PARKED_MAX) {
            omitted.since_ns
        } else if self.next < end {
            self.scanned_ns
        } else {
            now_ns
        }
    }

    /// Returns the append time and key hash of the oldest unsettled record of each key.
    pub(crate) fn unsettled_keys(&self) -> impl Iterator<Item = (i64, u64)> + '_ {
        let open = self.open.values().filter(|open| !open.was_delayed).map(|open| (open.since_ns, open.key));
        let parked = self.parked_in_order().take(REPORTED_PARKED_MAX);
        let held =
            self.queues.turns().filter_map(|key| Some((self.queues.get(key)?.held.front()?.append_ns, key)));
        open.chain(parked.map(|parked| (parked.since_ns, parked.key)))
            .chain(held)
            .filter(|(_, key)| *key != 0)
    }

    /// Returns the parked records that take part in key order.
    fn parked_in_order(&self) -> impl Iterator<Item = Parked> + '_ {
        // Without blockers, no parked record has a key.
        let from = if self.blockers.is_empty() { u64::MAX } else { 0 };
        self.parked.iter_from(from).map(|(_, parked)| parked).filter(|parked| parked.ordering_key() != 0)
    }

    /// Withholds a ready record until [`Progress::unfence`] releases it. Returns `false` if the record need not wait.
    pub(crate) fn fence(&mut self, offset: u64) -> bool {
        let open = &self.open[&offset];
        let must_wait = open.key != 0 && !open.was_delayed && !open.is_in_order;
        if must_wait {
            self.set_status(offset, Status::Fenced);
        }
        must_wait
    }

    /// Releases the fenced records whose key hash and append time pass `is_in_order`. Returns `true` if there were any.
    pub(crate) fn unfence(&mut self, is_in_order: impl Fn(u64, i64) -> bool) -> bool {
        let before = self.fenced_count;
        for (offset, open) in &mut self.open {
            if open.status == Status::Fenced && is_in_order(open.key, open.since_ns) {
                (open.status, open.is_in_order) = (Status::Ready, true);
                self.ready.insert(*offset);
                self.fenced_count -= 1;
            }
        }
        self.fenced_count < before
    }

    pub(crate) fn fenced_count(&self) -> usize {
        self.fenced_count
    }

    /// Takes the leases that the last call of [`Progress::expire`] ended.
    pub(crate) fn take_timeouts(&mut self) -> Vec<Timeout> {
        std::mem::take(&mut self.timeouts)
    }

    /// Withholds a record whose lease just timed out if it has exactly one attempt left, and returns `true` if so.
    ///
    /// If an older delivery timed out too (`is_behind_timeout`), the record gets its last attempt back, but only once.
    pub(crate) fn suspect(&mut self, policy: &Policy, offset: u64, is_behind_timeout: bool) -> bool {
        let Some(open) = self.open.get_mut(&offset).filter(|_| policy.attempts_max > 1) else { return false };
        match open.status {
            Status::Ready if open.attempts.count() == policy.attempts_max - 1 => {
                _ = self.ready.remove(&offset);
            }
            Status::Dead(Cause::Attempts) if is_behind_timeout && !open.is_refunded => {
                open.is_refunded = true;
                open.attempts.untried += 1;
                self.dead_count -= 1;
            }
            _ => return false,
        }
        open.status = Status::Suspect;
        self.begin_turn(policy, offset);
        true
    }

    /// Makes a suspect record ready. Returns `false` if it was settled in the meantime.
    pub(crate) fn release_suspect(&mut self, offset: u64) -> bool {
        let is_suspect = self.open.get(&offset).is_some_and(|open| open.status == Status::Suspect);
        if is_suspect {
            self.set_status(offset, Status::Ready);
        }
        is_suspect
    }

    pub(crate) fn is_ready_or_in_flight(&self, offset: u64) -> bool {
        self.open
            .get(&offset)
            .is_some_and(|open| matches!(open.status, Status::Ready | Status::InFlight { .. }))
    }
}
