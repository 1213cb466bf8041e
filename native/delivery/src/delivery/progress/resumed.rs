//! The state that a progress record has restored, until the log is read again.

use super::attempt_counts::Attempts;
use super::held_ranges::HeldRanges;
use super::open_record::{Cause, LeaseInfo, Origin, RESTORED_CONSUMER, Stale, Status};
use super::policy::Policy;
use crate::limits::SUBSCRIPTION_IN_FLIGHT_MAX;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The persisted state of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Saved {
    Open {
        attempts: Attempts,
        is_in_flight: bool,
        /// End of the retry delay or lease in Unix nanoseconds; 0 if deliverable now.
        until_ns: i64,
    },
    /// A record that ran out of attempts is encoded as open, and is marked dead again on replay.
    Dead(Attempts, Cause),
    /// Listed only because later records with the same key may be open.
    Settled,
}

impl Saved {
    pub(super) fn new(attempts: Attempts, status: Status) -> Self {
        let (is_in_flight, until_ns) = match status {
            Status::Dead(cause) => return Self::Dead(attempts, cause),
            Status::InFlight { until_ns, .. } => (true, until_ns),
            Status::Waiting { until_ns } => (false, until_ns),
            Status::Ready | Status::Fenced | Status::Withheld | Status::Suspect => (false, 0),
        };
        Self::Open { attempts, is_in_flight, until_ns }
    }

    /// Returns the status and the attempts of an unsettled record.
    pub(super) fn status(self) -> Option<(Status, Attempts)> {
        Some(match self {
            Self::Settled => return None,
            Self::Dead(attempts, cause) => (Status::Dead(cause), attempts),
            Self::Open { attempts, until_ns: 0, .. } => (Status::Ready, attempts),
            Self::Open { attempts, is_in_flight: true, until_ns } => {
                (Status::InFlight { until_ns, consumer: RESTORED_CONSUMER }, attempts)
            }
            Self::Open { attempts, until_ns, .. } => (Status::Waiting { until_ns }, attempts),
        })
    }

    /// Returns the end of the retry delay; 0 if there is none.
    pub(super) fn waits_until_ns(self) -> i64 {
        match self {
            Self::Open { is_in_flight: false, until_ns, .. } => until_ns,
            _ => 0,
        }
    }

    /// Returns the lease expiry if the record was in flight; `Some(0)` if the lease was not
    /// inherited.
    pub(super) fn leased_until_ns(self) -> Option<i64> {
        match self {
            Self::Open { is_in_flight: true, until_ns, .. } => Some(until_ns),
            _ => None,
        }
    }

    /// Returns the lease expiry if the record still has a lease.
    pub(super) fn lease_end_ns(self) -> Option<i64> {
        self.leased_until_ns().filter(|until_ns| *until_ns != 0)
    }
}

/// Restored state, kept until the log has been replayed up to `end`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resumed {
    /// An unlisted record below this offset is settled, unless it is in the pages or in `held`, or
    /// `Progress::infers_keys` and an earlier record of its key is listed.
    pub(super) end: u64,
    pub(super) held: HeldRanges,
    /// A lower bound for the records in `held`, once it was needed.
    pub(super) first_held: Option<u64>,
    /// Whether key order and fair delivery apply.
    pub(super) is_ordered: bool,
    pub(super) is_fair: bool,
    /// Listed records below this offset are reopened without reading the log. Those that have no
    /// entry in `origins` were delayed, and have no key.
    pub(super) replay_from: u64,
    pub(super) origins: BTreeMap<u64, Origin>,
    /// Whether the records that were restored from pages do not block their keys yet.
    pub(super) has_new_parked: bool,
    pub(super) listed: BTreeMap<u64, Saved>,
    /// The listed records that may be leased or dead, so that finding them does not scan every retry.
    pub(super) leased: BTreeSet<u64>,
    pub(super) dead: BTreeSet<u64>,
    pub(super) lease_infos: BTreeMap<u64, LeaseInfo>,
    /// Whether the leases in the progress pages stay valid.
    pub(super) inherits_leases: bool,
    /// Keys of the listed records replayed so far, each with its newest settled offset.
    pub(super) keys: HashMap<u64, Option<u64>>,
    /// Whether a listed record disappeared before replay, so any later record may have been held by
    /// it.
    pub(super) has_unknown_keys: bool,
    /// Expiry of the last outstanding lease.
    pub(super) leased_until_ns: i64,
}

impl Resumed {
    /// Marks the restored records that have no attempts left as dead. Their dead letters must not
    /// wait for a pull, because the idempotency key of one that is already stored would expire.
    pub(super) fn mark_exhausted(&mut self, policy: &Policy) {
        for (offset, known) in &mut self.listed {
            if let Saved::Open { attempts, is_in_flight: false, .. } = *known
                && attempts.are_used_up(policy)
            {
                *known = Saved::Dead(attempts, Cause::Attempts);
                self.dead.insert(*offset);
            }
        }
    }

    /// Returns the offset and expiry of each restored lease that has not been replayed.
    pub(super) fn leases_from(&self, next: u64) -> impl Iterator<Item = (u64, i64)> + '_ {
        let leased = self.leased.range(next..);
        leased.filter_map(|offset| Some((*offset, self.listed.get(offset)?.lease_end_ns()?)))
    }

    /// Returns `true` if a restored record is still leased or dead. Expiry must not free its key yet.
    pub(crate) fn outlives_ttl(&self, offset: u64) -> bool {
        let known = self.listed.get(&offset);
        known.is_some_and(|known| known.lease_end_ns().is_some() || matches!(known, Saved::Dead(..)))
    }

    /// Acknowledges a record that the replay has not reached.
    pub(super) fn ack(&mut self, offset: u64, attempt: u16, until_ns: i64, now_ns: i64) -> Result<(), Stale> {
        let (is_open, until_ns) = match self.listed.get(&offset) {
            // Its lease may have been extended since the ack id was made.
            Some(Saved::Open { attempts, is_in_flight: true, .. }) if attempts.delivered == attempt => {
                (true, until_ns.max(self.leased_until_ns))
            }
            // Delivered after the state was persisted.
            Some(Saved::Open { attempts, .. }) => (attempts.delivered < attempt, until_ns),
            Some(Saved::Dead(..) | Saved::Settled) => (false, until_ns),
            None => {
                let has_room = self.listed.len() < SUBSCRIPTION_IN_FLIGHT_MAX;
                (offset >= self.end && has_room, until_ns)
            }
        };
        if !is_open || until_ns <= now_ns {
            return Err(Stale);
        }
        self.listed.insert(offset, Saved::Settled);
        Ok(())
    }

    /// Returns the restored state of the next scanned record; `None` if the record is new.
    pub(super) fn replay(&mut self, offset: u64, key: u64, keyed_from: u64) -> Option<Saved> {
        let listed = self.listed.get(&offset).copied();
        if offset >= self.end {
            self.listed.remove(&offset);
            return listed;
        }
        match listed {
            Some(Saved::Settled) => {
                if key != 0 {
                    self.keys.entry(key).or_default();
                    self.settle(offset, key);
                }
                Some(Saved::Settled)
            }
            Some(open) => {
                self.listed.remove(&offset);
                if key != 0 {
                    self.keys.entry(key).or_default();
                }
                Some(open)
            }
            None if self.is_held(offset, key, keyed_from) => {
                Some(Saved::Open { attempts: Attempts::default(), is_in_flight: false, until_ns: 0 })
            }
            None => Some(Saved::Settled),
        }
    }

    /// Returns `true` if an unlisted record below `end` is known to be held, as far as the replay has come.
    pub(super) fn is_held(&self, offset: u64, key: u64, keyed_from: u64) -> bool {
        self.held.contains(offset, key)
            || key != 0 && offset >= keyed_from && (self.has_unknown_keys || self.keys.contains_key(&key))
    }

    /// Notes that `[from, to)` is unreadable. The keys of listed records in it are unknown, so all
    /// later keyed records are treated as open unless listed as settled. The entries stay listed so
    /// that the next restore does the same.
    pub(super) fn mark_unreadable(&mut self, from: u64, to: u64) {
        let from = from.max(self.replay_from).min(to);
        self.has_unknown_keys |= from < self.end && self.listed.range(from..to).next().is_some();
    }

    /// Lists a record settled during replay, so that the next restore knows that only later records
    /// of its key may be open.
    pub(super) fn settle(&mut self, offset: u64, key: u64) {
        if let Some(newest) = self.keys.get_mut(&key).filter(|newest| **newest < Some(offset)) {
            if let Some(before) = newest.replace(offset) {
                self.listed.remove(&before);
            }
            self.listed.insert(offset, Saved::Settled);
        }
    }

    /// Returns `true` if the restored state covers no record at or above `offset`.
    pub(crate) fn is_new_from(&self, offset: u64) -> bool {
        self.end <= offset && self.listed.range(offset..).next().is_none()
    }

    /// Returns the latest lease expiry.
    pub(super) fn last_lease_ns(&self, listed: &[(u64, Saved)]) -> i64 {
        listed.iter().filter_map(|(_, known)| known.leased_until_ns()).fold(self.leased_until_ns, i64::max)
    }
}
