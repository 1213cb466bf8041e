//! Reports the delivery state of one record without changing it.

use super::parking::OVERDUE_NS;
use super::{Attempts, Policy, Progress, Saved, Status};
use crate::limits::{SUBSCRIPTION_OPEN_MAX, SUBSCRIPTION_RETRIES_MAX};

/// The delivery state of one record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordState {
    /// The state's name. `Subscription.message_state` in `sprawl/_native.pyi` lists them.
    pub name: &'static str,
    /// Attempts made so far.
    pub attempts: u16,
    /// End of the lease or delay in Unix nanoseconds; 0 if there is none.
    pub until_ns: i64,
    /// Offset of the open record that blocks this one.
    pub blocker: Option<u64>,
    /// Earlier restored records whose keys are unknown until a pull replays them. If one has this
    /// record's key, this record is unsettled and follows it.
    pub unreplayed: Vec<u64>,
}

impl RecordState {
    fn named(name: &'static str) -> Self {
        Self { name, ..Self::default() }
    }

    fn open(name: &'static str, attempts: Attempts, until_ns: i64) -> Self {
        Self { attempts: attempts.count(), until_ns, ..Self::named(name) }
    }

    fn of_status(status: Status, attempts: Attempts) -> Self {
        let (name, until_ns) = match status {
            Status::Ready => ("ready", 0),
            Status::InFlight { until_ns, .. } => ("leased", until_ns),
            Status::Waiting { until_ns } => ("retry", until_ns),
            Status::Fenced => ("fenced", 0),
            Status::Suspect => ("suspect", 0),
            Status::Dead(_) => ("dead", 0),
        };
        Self::open(name, attempts, until_ns)
    }

    fn of_saved(saved: Saved) -> Self {
        match saved {
            Saved::Settled => Self::named("settled"),
            Saved::Dead(attempts, _) => Self::open("dead", attempts, 0),
            Saved::Open { attempts, until_ns: 0, .. } => Self::open("ready", attempts, 0),
            Saved::Open { attempts, is_in_flight, until_ns } => {
                Self::open(if is_in_flight { "leased" } else { "retry" }, attempts, until_ns)
            }
        }
    }
}

impl Progress {
    /// Returns the state of the record at `offset`. `key` is its key hash or 0, and `None` if it was
    /// published with a delay.
    #[must_use]
    pub fn state_of(&self, policy: &Policy, offset: u64, key: Option<u64>) -> RecordState {
        if self.is_invalid() {
            return RecordState::named("invalid_progress");
        }
        if self.is_cancelled(offset) {
            return RecordState::named("cancelled");
        }
        if let Some(open) = self.open.get(&offset) {
            return RecordState::of_status(open.status, open.attempts);
        }
        if let Some(saved) = self.resumed.listed.get(&offset).filter(|_| offset >= self.next) {
            return RecordState::of_saved(*saved);
        }
        let is_held =
            self.early.contains_key(&offset) || key.is_some_and(|key| self.is_in_backlog(offset, key));
        let key = key.unwrap_or(0);
        let is_keyed = policy.by_key && key != 0;
        let blocker = self.blockers.get(&key).filter(|at| **at < offset);
        if let Some((due, parked)) = self.parked.get(offset).filter(|_| blocker.is_none()) {
            let status = if matches!(due.ns, 0 | OVERDUE_NS) {
                Status::Ready
            } else {
                Status::Waiting { until_ns: due.ns }
            };
            return RecordState::of_status(status, parked.attempts);
        }
        let is_unsettled = is_held || self.parked.get(offset).is_some() || self.is_unscanned(offset, key);
        let name = match blocker {
            _ if !is_unsettled => "settled",
            Some(at) => return RecordState { blocker: Some(*at), ..RecordState::named("held") },
            None if is_held && policy.is_fair => {
                let active_count =
                    self.queues.get(key).filter(|_| key != 0).map_or(0, |queue| queue.active_count);
                if (1..=active_count).contains(&policy.in_flight_per_key_max) {
                    "key_limit"
                } else {
                    "turn"
                }
            }
            None if self.has_room(policy) => "unread",
            None if self.parked.len() >= SUBSCRIPTION_RETRIES_MAX
                || !self.waiting.is_empty() && self.unsettled_count() >= SUBSCRIPTION_OPEN_MAX =>
            {
                "retry_limit"
            }
            None => "full",
        };
        let mut state = RecordState::named(name);
        if is_keyed && offset >= self.next.max(self.keyed_from) {
            state.unreplayed.extend(self.resumed.listed.range(self.next..offset).map(|(at, _)| *at));
        }
        state
    }

    /// Returns `true` if a replay would reject an ack that can still arrive. That is the case while
    /// a lease that was not inherited may be running.
    pub(crate) fn awaits_acks(&self, now_ns: i64) -> bool {
        let mut ahead = self.resumed.listed.range(self.next..);
        self.resumed.leased_until_ns > now_ns && ahead.any(|(_, known)| known.leased_until_ns() == Some(0))
    }

    /// Returns `true` if restored delayed records below `start_offset` may still be counted as pending.
    pub(crate) fn may_count_removed_delays(&self, start_offset: u64) -> bool {
        let unloaded = self.schedule.as_ref().and_then(|schedule| schedule.next_unloaded());
        start_offset > 0 && unloaded.is_some_and(|range| range.start <= start_offset)
    }

    /// Returns `true` if a record that the scan has not reached, and that is not listed, is known to be
    /// unsettled.
    fn is_unscanned(&self, offset: u64, key: u64) -> bool {
        if offset < self.next {
            return false;
        }
        let follows_listed = self.resumed.has_unknown_keys || self.resumed.keys.contains_key(&key);
        offset >= self.resumed.end || (key != 0 && offset >= self.keyed_from && follows_listed)
    }
}
