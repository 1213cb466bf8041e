//! Keeps a redriven copy from running beside another message with its key.
//!
//! The copies are in a partition of their own, which the subscription's owner serves. The owner *claims* the
//! key of each copy that is leased or about to be, and every other partition withholds the claimed keys. A
//! claim is *granted*, and its copy delivered, once no other partition has a lease with the key. A copy waits
//! only for leases, so there is no deadlock.
//!
//! The owner sends its claims with every pull from a shard, and the shard responds with the claimed keys that
//! it has leased. Both travel as a [`KeyReport`] for the topic id [`KEY_CLAIMS`]:
//!
//! | Field | From the owner | From a shard |
//! |---|---|---|
//! | `until_ns` | The version of the claims, negated if some keys are unknown | The version that it applies |
//! | `keys` | The claimed keys | Those that are leased |
//! | `partitions` | Empty | Its slots |

use super::{KeyReport, Subscription};
use crate::log::Log;
use hashbrown::{HashMap, HashSet};

/// The topic id of the reports about claims. No topic has it.
pub const KEY_CLAIMS: u64 = u64::MAX;

#[derive(Clone, Copy)]
struct Claim {
    /// The first version that included it.
    version: i64,
    is_granted: bool,
}

#[derive(Default)]
pub(super) struct KeyClaims {
    by_key: HashMap<u64, Claim>,
    /// Increases with each new claim.
    version: i64,
    /// Whether restored copies are leased whose keys are unknown, so that every key counts as claimed.
    is_incomplete: bool,
    /// Whether the claims came from the owner on another node.
    is_remote: bool,
    /// The index of the partition with the copies, if it is served here, and whether it has changed.
    source: Option<u32>,
    is_outdated: bool,
    /// The last responses of the other shards.
    responses: Vec<KeyReport>,
}

impl KeyClaims {
    /// Copies that wait for a grant at one time. This bounds the size of the reports.
    pub const PENDING_MAX: usize = 1_024;

    #[inline]
    pub fn is_active(&self) -> bool {
        !self.by_key.is_empty() || self.is_incomplete
    }

    /// Returns `true` if a copy, or else another message, with this key may be leased.
    pub fn allows(&self, key: u64, is_copy: bool) -> bool {
        match self.by_key.get(&key) {
            Some(claim) => is_copy && claim.is_granted,
            None => !is_copy && !self.is_incomplete,
        }
    }

    /// Notes that the partition with this index has changed.
    #[inline]
    pub fn note_change(&mut self, at: u32, is_redrive: bool) {
        if is_redrive {
            (self.source, self.is_outdated) = (Some(at), true);
        }
    }

    /// Forgets the index of the copies' partition, because the partitions were reindexed.
    pub fn invalidate(&mut self) {
        (self.source, self.is_outdated) = (None, true);
    }

    /// Applies the reports from other nodes: the owner's claims, or the responses to this node's.
    pub fn apply(&mut self, reports: Vec<KeyReport>) {
        let (claims, responses): (Vec<_>, _) = reports.into_iter().partition(|it| it.partitions.is_empty());
        self.responses = responses;
        if let Some(claims) = claims.first().filter(|_| self.source.is_none()) {
            let claim = Claim { version: claims.until_ns.saturating_abs(), is_granted: false };
            self.by_key = claims.keys.iter().map(|(_, key)| (*key, claim)).collect();
            (self.version, self.is_incomplete, self.is_remote) = (claim.version, claims.until_ns < 0, true);
        } else if std::mem::take(&mut self.is_remote) {
            self.by_key.clear();
            (self.is_incomplete, self.is_outdated) = (false, true);
        }
    }
}

impl Subscription {
    /// Derives the claims from the copies, if those have changed.
    #[inline]
    pub(super) fn refresh_claims(&mut self) {
        if self.claims.is_outdated && (!self.claims.is_remote || self.claims.source.is_some()) {
            self.rebuild_claims();
        }
    }

    fn rebuild_claims(&mut self) {
        let claims = &mut self.claims;
        let known = std::mem::take(&mut claims.by_key);
        (claims.is_outdated, claims.is_incomplete, claims.is_remote) = (false, false, false);
        let Some(at) = claims.source.filter(|_| self.policy.by_key) else { return };
        let progress = &self.sources[at as usize].progress;
        claims.version += 1;
        claims.is_incomplete = progress.has_unreplayed_leases();
        let new = Claim { version: claims.version, is_granted: false };
        claims.by_key.extend(progress.active_keys().map(|key| (key, *known.get(&key).unwrap_or(&new))));
    }

    /// Returns `true` if this node claims keys, so that the other shards must be told.
    pub(super) fn has_own_claims(&mut self) -> bool {
        self.refresh_claims();
        self.claims.is_active() && !self.claims.is_remote
    }

    /// Returns this node's claims for the other shards. Shards below feature level 12 ignore claims.
    pub fn key_claims(&mut self) -> Option<KeyReport> {
        (self.has_own_claims() && self.policy.allows_job_state).then(|| KeyReport {
            topic_id: KEY_CLAIMS,
            partitions: Vec::new(),
            until_ns: if self.claims.is_incomplete { -self.claims.version } else { self.claims.version },
            keys: self.claims.by_key.keys().map(|key| (0, *key)).collect(),
        })
    }

    /// Builds a shard's response to the owner's claims. There is none while some leases lack their keys.
    pub(super) fn claims_response(&self, log: &Log) -> Option<KeyReport> {
        let leased = self.claims.is_remote.then(|| self.leased_claimed_keys(log))??;
        Some(KeyReport {
            topic_id: KEY_CLAIMS,
            partitions: self.slots().into_iter().collect(),
            until_ns: self.claims.version,
            keys: leased.into_iter().map(|key| (0, key)).collect(),
        })
    }

    /// Returns the claimed keys that other messages than copies have leased here; `None` if that is unknown.
    fn leased_claimed_keys(&self, log: &Log) -> Option<HashSet<u64>> {
        let mut keys = HashSet::new();
        for source in self.sources.iter().filter(|source| !source.is_redrive) {
            if source.progress.has_unreplayed_leases()
                && !log.topics().is_deleted(source.topic, source.topic_id)
            {
                return None;
            }
            keys.extend(source.progress.leased_keys(&self.claims.by_key));
        }
        Some(keys)
    }

    /// Grants the claims whose keys have no other lease, here or at any other shard.
    pub(super) fn grant_claims(&mut self, log: &Log) {
        if !self.has_own_claims() || self.claims.by_key.values().all(|claim| claim.is_granted) {
            return;
        }
        let Some(mut leased) = self.leased_claimed_keys(log) else { return };
        let mut version = i64::MAX;
        if self.policy.allows_job_state && self.remote_slots().next().is_some() {
            let mut covered = HashSet::<u16>::new();
            for response in &self.claims.responses {
                covered.extend(&response.partitions);
                leased.extend(response.keys.iter().map(|(_, key)| *key));
                version = version.min(response.until_ns);
            }
            if !self.remote_slots().all(|slot| covered.contains(&slot)) {
                return;
            }
        }
        for (key, claim) in &mut self.claims.by_key {
            claim.is_granted |= claim.version <= version && !leased.contains(key);
        }
    }
}
