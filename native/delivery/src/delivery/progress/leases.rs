//! Reports the leases on open records and restored ones.

use super::{KeyOrder, LeaseInfo, Open, OpenRecords, Origin, Policy, Progress, Resumed, Status};
use hashbrown::HashMap;

/// A lease may outlast its stored end by this much, because a restart prolongs it.
const LEASE_MARGIN_NS: i64 = 120_000_000_000;

/// A view of the parts of the progress that have leases. `attempts` starts and ends them.
#[derive(Clone, Copy)]
pub(crate) struct Leases<'a> {
    open: &'a OpenRecords,
    keys: &'a KeyOrder,
    resumed: &'a Resumed,
    next: u64,
}

impl Progress {
    #[inline]
    pub(crate) fn leases(&self) -> Leases<'_> {
        Leases { open: &self.open, keys: &self.keys, resumed: &self.resumed, next: self.next }
    }
}

impl<'a> Leases<'a> {
    /// Describes the latest lease of a listed record, which may still be awaiting replay.
    pub(super) fn info(&self, offset: u64) -> LeaseInfo {
        let open = self.open.get(offset).or_else(|| self.keys.early.get(&offset)).map(|open| open.lease);
        open.or_else(|| self.resumed.lease_infos.get(&offset).copied()).unwrap_or_default()
    }

    /// Returns when the latest lease of a listed record began; 0 if that is unknown.
    #[inline]
    pub(crate) fn start_ns(&self, offset: u64) -> i64 {
        self.info(offset).leased_ns
    }

    /// Returns `true` if an ack id with this expiry is not that of the record's latest lease, even though it
    /// may have the same delivery number. A previous leader then granted it, and crashed before storing it.
    pub(crate) fn has_other(&self, offset: u64, until_ms: u64) -> bool {
        let tag = self.info(offset).tag;
        tag != 0 && tag != LeaseInfo::tag_of(until_ms)
    }

    /// Returns how many more records may be leased. More than that can become ready when retry delays end.
    pub(crate) fn left(&self, policy: &Policy) -> usize {
        let count = self.open.leased_count() + self.restored().count();
        policy.in_flight_max.saturating_sub(count)
    }

    /// Returns `true` if one more record may be leased.
    #[inline]
    pub(crate) fn may_grant(&self, policy: &Policy) -> bool {
        self.open.leased_count() + self.resumed.listed.len() < policy.in_flight_max || self.left(policy) > 0
    }

    /// Returns the offset and expiry of each restored lease that has not been replayed.
    fn restored(&self) -> impl Iterator<Item = (u64, i64)> + use<'a> {
        self.resumed.leases_from(self.next)
    }

    /// Returns `true` if the keys of some restored leases are unknown until a replay.
    pub(crate) fn has_unreplayed(&self) -> bool {
        self.restored().next().is_some()
    }

    /// Returns `true` if a replay would reject an ack that can still arrive. That is the case while
    /// a lease that was not inherited may be running.
    pub(crate) fn awaits_acks(&self, now_ns: i64) -> bool {
        let mut ahead = self.resumed.listed.range(self.next..);
        self.resumed.leased_until_ns > now_ns && ahead.any(|(_, known)| known.leased_until_ns() == Some(0))
    }

    /// Returns the first offset of each run of leases that one pull granted, in offset order.
    pub(super) fn runs(&self) -> Vec<(u64, LeaseInfo)> {
        let leased = self.open.iter().filter(|(_, open)| matches!(open.status, Status::InFlight { .. }));
        let mut leases: Vec<_> = leased.map(|(offset, open)| (*offset, open.lease)).collect();
        leases.extend(self.restored().map(|(offset, _)| (offset, self.info(offset))));
        leases.sort_unstable_by_key(|(offset, _)| *offset);
        leases.dedup_by_key(|(_, lease)| *lease);
        leases
    }

    /// With key order, returns the keys in `wanted` that have a lease. This visits the smaller of the two sets.
    pub(crate) fn keys_among<T>(&self, wanted: &HashMap<u64, T>) -> Vec<u64> {
        let is_leased = |open: &Open| matches!(open.status, Status::InFlight { .. });
        if wanted.len() >= self.open.len() {
            let keys = self.open.values().filter(|open| is_leased(open)).map(|open| open.key);
            return keys.filter(|key| wanted.contains_key(key)).collect();
        }
        let has_lease = |key: &u64| {
            self.keys.blockers.get(key).and_then(|offset| self.open.get(*offset)).is_some_and(is_leased)
                || self.keys.leased_follower(self.open, *key).is_some()
        };
        wanted.keys().copied().filter(has_lease).collect()
    }

    /// Returns the origins of the keyed records that a TTL or compaction may remove while they are leased.
    pub(super) fn removable(self, is_compacted: bool) -> impl Iterator<Item = (u64, Origin)> + use<'a> {
        let open = self.open.iter().filter_map(move |(offset, open)| {
            let Status::InFlight { until_ns, .. } = open.status else { return None };
            let is_removable = is_compacted || open.expiry_ns < until_ns.saturating_add(LEASE_MARGIN_NS);
            (is_removable && open.key != 0).then(|| (*offset, open.origin()))
        });
        open.chain(self.restored().filter_map(move |(at, _)| Some((at, *self.resumed.origins.get(&at)?))))
    }

    /// Returns the numbers of restored leases on replayed and on not yet replayed records.
    pub(crate) fn inherited_counts(&self) -> (usize, usize) {
        (self.open.inherited_count(), self.restored().count())
    }
}
