//! Keeps a *claimant* from running beside a message with its key in another partition.
//!
//! A claimant is a redriven copy, or a delayed message whose key may have moved when its topic gained partitions.
//! Its partition *requests* the key while it is leased or about to be. The subscription's owner turns one request
//! per key into a *claim*, and every other partition withholds the claimed keys. A claim is *granted*, and its
//! message delivered, once no partition has a lease with the key. A claimant waits only for leases, so there is no
//! deadlock.
//!
//! Each request has its own *ticket*, so a late grant cannot apply to a newer request. The owner sends its claims
//! with every pull from a shard. Claims, responses and requests all travel as a [`KeyReport`]:
//!
//! | Field | Claims | A shard's response | A shard's requests |
//! |---|---|---|---|
//! | `topic_id` | [`KEY_CLAIMS`] | [`KEY_CLAIMS`] | [`KEY_REQUESTS`] |
//! | `until_ns` | Their version | The version that it applies | 0 |
//! | `keys` | The ticket if granted, or 0, and the key | The claimed keys that are leased | The ticket and the key |
//! | `partitions` | Empty | Its slots | Its slots |
//!
//! The key [`ALL_KEYS`] stands for restored copies whose keys are unknown until a replay.

use super::{KeyReport, PartitionId, Subscription};
use crate::log::Log;
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The topic id of the reports about claims. No topic has it.
pub const KEY_CLAIMS: u64 = u64::MAX;
/// The topic id of the reports with requests. No topic has it.
const KEY_REQUESTS: u64 = u64::MAX - 1;
/// No key has this hash. While it is claimed, only claimants with a granted claim are delivered.
const ALL_KEYS: u64 = 0;

#[derive(Clone, Copy)]
struct Claim {
    ticket: i64,
    /// The first version that included it.
    version: i64,
    is_granted: bool,
}

#[derive(Clone, Copy)]
struct Request {
    ticket: i64,
    partition: PartitionId,
}

#[derive(Default)]
pub(super) struct KeyClaims {
    by_key: HashMap<u64, Claim>,
    /// Increases whenever the owner derives the claims.
    version: i64,
    /// Whether the claims come from the owner on another node.
    is_remote: bool,
    /// The requests of the local partitions, and the indexes of the partitions that may have some.
    requests: HashMap<u64, Request>,
    sources: BTreeSet<u32>,
    tickets_count: u64,
    is_outdated: bool,
    /// The last responses and requests of the other shards.
    responses: Vec<KeyReport>,
    remote_requests: Vec<(i64, u64)>,
}

impl KeyClaims {
    /// Claimants of one partition that wait for a grant at one time. This bounds the size of the reports.
    pub const PENDING_MAX: usize = 1_024;

    pub fn is_claims_report(report: &KeyReport) -> bool {
        matches!(report.topic_id, KEY_CLAIMS | KEY_REQUESTS)
    }

    #[inline]
    pub fn is_active(&self) -> bool {
        !self.by_key.is_empty() || !self.requests.is_empty()
    }

    /// Returns `true` if a claimant, or else another message, with this key may be leased in a partition.
    pub fn allows(&self, key: u64, partition: PartitionId, is_claimant: bool) -> bool {
        if !is_claimant {
            return [key, ALL_KEYS]
                .iter()
                .all(|it| !self.by_key.contains_key(it) && !self.requests.contains_key(it));
        }
        self.by_key.get(&key).zip(self.requests.get(&key)).is_some_and(|(claim, request)| {
            claim.is_granted && claim.ticket == request.ticket && request.partition == partition
        })
    }

    /// Notes that the partition with this index has changed.
    #[inline]
    pub fn note_change(&mut self, at: u32, has_claimants: bool) {
        if has_claimants {
            self.sources.insert(at);
            self.is_outdated = true;
        }
    }

    /// Forgets the indexes of the partitions, because they were reindexed.
    pub fn invalidate(&mut self) {
        self.sources.clear();
        self.is_outdated = true;
    }

    /// Applies the reports from other nodes: the owner's claims, or else the shards' responses and requests.
    pub fn apply(&mut self, reports: Vec<KeyReport>, is_remote: bool) {
        if std::mem::replace(&mut self.is_remote, is_remote) || is_remote {
            self.by_key.clear();
            self.is_outdated |= !is_remote;
        }
        let known = std::mem::take(&mut self.remote_requests);
        self.responses.clear();
        for report in reports {
            match (is_remote, report.topic_id, report.partitions.is_empty()) {
                (true, KEY_CLAIMS, true) => {
                    let version = report.until_ns;
                    let claim = |ticket| Claim { ticket, version, is_granted: ticket != 0 };
                    self.by_key.extend(report.keys.into_iter().map(|(ticket, key)| (key, claim(ticket))));
                    self.version = version;
                }
                (false, KEY_CLAIMS, false) => self.responses.push(report),
                (false, KEY_REQUESTS, _) => self.remote_requests.extend(report.keys),
                _ => {}
            }
        }
        self.is_outdated |= self.remote_requests != known;
    }

    /// Replaces the requests with one for each key of `claimants`. A partition keeps a key while it needs it.
    fn update_requests(&mut self, claimants: &[(u64, PartitionId)]) {
        let known = std::mem::take(&mut self.requests);
        for (key, partition) in claimants {
            if let Some(request) = known.get(key).filter(|request| request.partition == *partition) {
                self.requests.insert(*key, *request);
            }
        }
        for &(key, partition) in claimants {
            self.requests.entry(key).or_insert_with(|| {
                self.tickets_count += 1;
                let seed = partition.0.wrapping_add(u64::from(partition.1));
                let hash = xxh3_64_with_seed(&self.tickets_count.to_le_bytes(), seed);
                Request { ticket: (hash >> 1).max(1) as i64, partition }
            });
        }
    }

    /// Replaces the claims with one for each requested key. A claim lasts as long as its request.
    fn update_claims(&mut self) {
        let known = std::mem::take(&mut self.by_key);
        self.version += 1;
        let local = self.requests.iter().map(|(key, request)| (request.ticket, *key));
        for (ticket, key) in self.remote_requests.iter().copied().chain(local) {
            if let Some(claim) = known.get(&key).filter(|claim| claim.ticket == ticket) {
                self.by_key.insert(key, *claim);
            } else {
                self.by_key.entry(key).or_insert(Claim { ticket, version: self.version, is_granted: false });
            }
        }
    }
}

impl Subscription {
    /// Derives the requests and claims again, if the claimants have changed.
    #[inline]
    pub(super) fn refresh_claims(&mut self) {
        if self.claims.is_outdated {
            self.rebuild_claims();
        }
    }

    fn rebuild_claims(&mut self) {
        let (claims, mut claimants) = (&mut self.claims, Vec::new());
        claims.is_outdated = false;
        claims.sources.retain(|at| {
            let (source, before) = (&mut self.sources[*at as usize], claimants.len());
            let (partition, progress) = (source.id(), &mut source.progress);
            if self.policy.by_key {
                let keys = progress.claimant_keys(source.is_redrive, KeyClaims::PENDING_MAX);
                let unknown = (source.is_redrive && progress.leases().has_unreplayed()).then_some(ALL_KEYS);
                claimants.extend(keys.chain(unknown).map(|key| (key, partition)));
            }
            progress.open.has_claimants = claimants.len() > before;
            progress.open.has_claimants
        });
        claims.update_requests(&claimants);
        if !claims.is_remote {
            claims.update_claims();
        }
    }

    /// Returns `true` if this node has claims or requests that the other nodes must learn.
    pub(super) fn has_claims_to_send(&mut self) -> bool {
        self.refresh_claims();
        let claims = &self.claims;
        if claims.is_remote { !claims.requests.is_empty() } else { !claims.by_key.is_empty() }
    }

    /// Returns the owner's claims for the shards, or a shard's requests for the owner.
    pub fn key_claims(&mut self, log: &Log) -> Option<KeyReport> {
        if !self.has_claims_to_send() {
            return None;
        }
        if self.claims.is_remote {
            let keys = self.claims.requests.iter().map(|(key, request)| (request.ticket, *key)).collect();
            let partitions = self.slots().into_iter().collect();
            return Some(KeyReport { topic_id: KEY_REQUESTS, partitions, until_ns: 0, keys });
        }
        self.grant_claims(log);
        let ticket = |claim: &Claim| if claim.is_granted { claim.ticket } else { 0 };
        let keys = self.claims.by_key.iter().map(|(key, claim)| (ticket(claim), *key)).collect();
        Some(KeyReport { topic_id: KEY_CLAIMS, partitions: Vec::new(), until_ns: self.claims.version, keys })
    }

    /// Builds a shard's response to the owner's claims. There is none while some leases lack their keys.
    pub(super) fn claims_response(&self, log: &Log) -> Option<KeyReport> {
        let has_claims = self.claims.is_remote && !self.claims.by_key.is_empty();
        let leased = has_claims.then(|| self.leased_claimed_keys(log))??;
        Some(KeyReport {
            topic_id: KEY_CLAIMS,
            partitions: self.slots().into_iter().collect(),
            until_ns: self.claims.version,
            keys: leased.into_iter().map(|key| (0, key)).collect(),
        })
    }

    /// Returns the claimed keys that are leased here; `None` if that is unknown.
    fn leased_claimed_keys(&self, log: &Log) -> Option<HashSet<u64>> {
        let mut keys = HashSet::new();
        for source in &self.sources {
            if source.progress.leases().has_unreplayed()
                && !log.topics().is_deleted(source.topic, source.topic_id)
            {
                return None;
            }
            keys.extend(source.progress.leases().keys_among(&self.claims.by_key));
        }
        Some(keys)
    }

    /// On the owner, grants the claims whose keys have no lease, here or at any shard.
    pub(super) fn grant_claims(&mut self, log: &Log) {
        self.refresh_claims();
        if self.claims.is_remote || self.claims.by_key.values().all(|claim| claim.is_granted) {
            return;
        }
        let Some(mut leased) = self.leased_claimed_keys(log) else { return };
        let mut version = i64::MAX;
        if self.remote_slots().next().is_some() {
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
