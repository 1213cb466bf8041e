//! Reports the delivery state of one record without changing it.

use super::{Attempts, Policy, Progress, Settlement, Status};
use crate::limits::{SUBSCRIPTION_OPEN_MAX, SUBSCRIPTION_RETRIES_MAX};

/// The error of a record whose lease expired, unless a consumer has given one.
const LEASE_EXPIRED_REASON: &str = "lease expired";

/// The state of an unsettled record, as the API reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryState {
    /// Due, and not leased yet.
    Waiting,
    /// Waits for the end of a delay or for a retry.
    Delayed,
    /// Waits for an earlier record with its key.
    Blocked,
    /// A consumer has it.
    Leased,
    /// Its dead letter is not stored yet.
    Dead,
}

/// The delivery state of one record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordState {
    /// The state's name. `Subscription.message_state` in `sprawl/_native.pyi` lists them.
    pub name: &'static str,
    /// Attempts made so far.
    pub attempts: u16,
    /// End of the lease or delay in Unix nanoseconds; 0 if there is none.
    pub until_ns: i64,
    /// Start of the lease; 0 if there is none, or if it is unknown.
    pub leased_ns: i64,
    /// Offset of the open record that blocks this one.
    pub blocker: Option<u64>,
    /// Why it was settled, if the name is `settled`.
    pub settlement: Option<Settlement>,
    /// Whether the record has no state of its own, so that a replay may still find a blocker.
    pub is_inferred: bool,
}

impl RecordState {
    fn named(name: &'static str) -> Self {
        Self { name, ..Self::default() }
    }

    /// Returns the state that the API reports; `None` if the record is settled.
    #[must_use]
    pub fn delivery_state(&self) -> Option<DeliveryState> {
        Some(match self.name {
            "settled" | "cancelled" => return None,
            "delayed" | "retry" => DeliveryState::Delayed,
            "held" | "fenced" | "invalid_progress" => DeliveryState::Blocked,
            "leased" | "stopping" => DeliveryState::Leased,
            "dead" => DeliveryState::Dead,
            _ => DeliveryState::Waiting,
        })
    }
}

impl Status {
    pub(super) fn is_waiting_at(self, now_ns: i64) -> bool {
        matches!(self, Self::Waiting { until_ns } if until_ns > now_ns)
    }

    pub(super) fn delivery_state(self, now_ns: i64) -> DeliveryState {
        match self {
            _ if self.is_waiting_at(now_ns) => DeliveryState::Delayed,
            Self::Ready | Self::Suspect | Self::Waiting { .. } => DeliveryState::Waiting,
            Self::InFlight { .. } => DeliveryState::Leased,
            Self::Fenced | Self::Withheld => DeliveryState::Blocked,
            Self::Dead(_) => DeliveryState::Dead,
        }
    }
}

impl Progress {
    /// Returns the state of the record at `offset`. `key` is its key hash or 0, and `due_ns` the end of
    /// the delay that it was published with.
    #[must_use]
    pub fn state_of(
        &self,
        policy: &Policy,
        offset: u64,
        key: u64,
        due_ns: Option<i64>,
        now_ns: i64,
    ) -> RecordState {
        let mut state = self.state_without_delay(policy, offset, due_ns.is_none().then_some(key), now_ns);
        if let Some(due_ns) = due_ns.filter(|_| !self.delays.is_promoted(offset)) {
            if state.is_inferred && self.is_delayed(offset, due_ns) {
                state.name = "unread";
            }
            if due_ns > now_ns && matches!(state.name, "unread" | "full" | "retry_limit" | "retry") {
                (state.name, state.until_ns) = ("delayed", due_ns);
            }
        }
        state.settlement = (state.name == "settled")
            .then(|| self.settlements.cause(offset, due_ns.is_none().then_some(key)));
        state
    }

    /// Returns the status of an unsettled record that is listed or parked.
    pub(super) fn status_of(&self, offset: u64) -> Option<(Status, Attempts)> {
        if let Some(open) = self.open.get(offset).or_else(|| self.keys.early.get(&offset)) {
            return Some((open.status, open.attempts));
        }
        let parked = self.parked.get(offset).map(|(due, parked)| (Status::of_parked(due), parked.attempts));
        parked.or_else(|| self.resumed.listed.get(&offset).filter(|_| offset >= self.next)?.status())
    }

    /// Returns the restored records whose keys are unknown, and which may block the one at `offset`.
    pub(crate) fn unreplayed(
        &self,
        policy: &Policy,
        offset: u64,
        key: u64,
    ) -> impl Iterator<Item = u64> + use<'_> {
        let may_be_held = offset >= self.keyed_from
            || self.is_in_held_range(offset, key)
            || self.keys.is_in_backlog(offset, key);
        let end = if policy.by_key && may_be_held { offset.max(self.next) } else { self.next };
        self.resumed.listed.range(self.next..end).map(|(offset, _)| *offset)
    }

    fn describe(&self, offset: u64, (status, attempts): (Status, Attempts), now_ns: i64) -> RecordState {
        let (name, until_ns, leased_ns) = match status {
            Status::InFlight { until_ns, .. } => {
                let name = if self.cancelled.contains(offset) { "stopping" } else { "leased" };
                (name, until_ns, self.leases().info(offset).leased_ns)
            }
            Status::Waiting { until_ns } if until_ns > now_ns => {
                let wait = self.replacements.remote_waits.get(&offset);
                if wait.is_some_and(|it| it.postponed_until_ns == until_ns) {
                    ("checking", 0, 0)
                } else {
                    ("retry", until_ns, 0)
                }
            }
            Status::Ready | Status::Waiting { .. } => ("ready", 0, 0),
            Status::Fenced => ("fenced", 0, 0),
            Status::Withheld => ("held", 0, 0),
            Status::Suspect => ("suspect", 0, 0),
            Status::Dead(_) => ("dead", 0, 0),
        };
        let withheld = self.open.get(offset).filter(|_| status == Status::Withheld);
        let blocker = withheld.and_then(|open| self.keys.leased_follower(&self.open, open.key));
        RecordState { attempts: attempts.count(), until_ns, leased_ns, blocker, ..RecordState::named(name) }
    }

    /// `key` is `None` for a record that was published with a delay.
    fn state_without_delay(
        &self,
        policy: &Policy,
        offset: u64,
        key: Option<u64>,
        now_ns: i64,
    ) -> RecordState {
        if self.is_invalid() {
            return RecordState::named("invalid_progress");
        }
        if self.cancelled.contains(offset) && !self.is_stopping(offset) {
            return RecordState::named("cancelled");
        }
        if let Some(open) = self.open.get(offset) {
            return self.describe(offset, (open.status, open.attempts), now_ns);
        }
        if let Some(saved) = self.resumed.listed.get(&offset).filter(|_| offset >= self.next) {
            return saved
                .status()
                .map_or(RecordState::named("settled"), |it| self.describe(offset, it, now_ns));
        }
        let is_held = self.keys.early.contains_key(&offset)
            || key.is_some_and(|key| self.keys.is_in_backlog(offset, key));
        let key = key.unwrap_or(0);
        let parked = self.parked.get(offset);
        let queued_key = parked
            .map(|(_, it)| it)
            .filter(|it| {
                self.keys
                    .queues
                    .get(it.key)
                    .is_some_and(|queue| queue.delayed.contains(&(it.since_ns, offset)))
            })
            .map(|it| it.key)
            .or_else(|| self.keys.early.get(&offset).map(|open| open.key));
        let is_queued = is_held || queued_key.is_some();
        // A delayed blocker can follow the records that wait for it.
        let blocker =
            self.keys.blockers.get(&queued_key.unwrap_or(key)).filter(|at| **at < offset || is_queued);
        if let Some((due, parked)) = parked.filter(|_| blocker.is_none()) {
            return self.describe(offset, (Status::of_parked(due), parked.attempts), now_ns);
        }
        let is_unsettled = is_held || parked.is_some() || self.is_unscanned(offset, key);
        let name = match blocker {
            _ if !is_unsettled => "settled",
            Some(at) => return RecordState { blocker: Some(*at), ..RecordState::named("held") },
            None if is_held && policy.is_fair => "turn",
            None if self.has_room(policy) => "unread",
            None if self.parked.len() >= SUBSCRIPTION_RETRIES_MAX
                || !self.open.waiting().is_empty() && self.unsettled_count() >= SUBSCRIPTION_OPEN_MAX =>
            {
                "retry_limit"
            }
            None => "full",
        };
        RecordState { is_inferred: true, ..RecordState::named(name) }
    }

    /// Returns `true` if a record that the scan has not reached, and that is not listed, is known to be
    /// unsettled.
    fn is_unscanned(&self, offset: u64, key: u64) -> bool {
        offset >= self.next
            && (offset >= self.resumed.end || self.resumed.is_held(offset, key, self.keyed_from))
    }

    /// Returns the reason that a consumer last gave for an unsettled record, or else whether it timed out.
    #[must_use]
    pub fn last_error(&self, offset: u64) -> Option<&str> {
        let (_, attempts) = self.status_of(offset)?;
        let given = self.last_errors.by_offset().get(&offset).map(|text| &**text);
        given.or(attempts.has_timed_out().then_some(LEASE_EXPIRED_REASON))
    }
}
