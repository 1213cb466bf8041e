//! Queries that cover all peers in one pass, so that the driver need not poll each peer.

use super::super::Log;
use super::Role;
use std::collections::{BTreeMap, BTreeSet};

/// The messages that are waiting to be built for one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending {
    /// The peer's number.
    pub peer: u16,
    /// Whether [`Log::build_ack`] may return a message.
    pub acks: bool,
    /// Whether [`Log::feed`] or [`Log::take_wants`] may return something.
    pub entries: bool,
    /// Whether [`Log::committed`] may return a message.
    pub commits: bool,
}

impl Log {
    /// Returns the peers with pending messages, in ascending order.
    pub fn pending(&self) -> impl Iterator<Item = Pending> + '_ {
        let peers = self.replicas.iter().flat_map(|replicas| &replicas.peers);
        peers
            .map(|(&peer, state)| Pending {
                peer,
                acks: !state.ack_queue.is_empty(),
                entries: !state.send_queue.is_empty() || !state.wants.is_empty(),
                commits: !state.watermark_queue.is_empty(),
            })
            .filter(|pending| pending.acks || pending.entries || pending.commits)
    }

    /// Returns the leaders for which [`Log::build_position_report`] may return a message.
    #[must_use]
    pub fn leaders_not_streaming(&self) -> BTreeSet<u16> {
        let streams = self.replicas.iter().flat_map(|replicas| replicas.streams.iter().flatten());
        streams
            .filter_map(|stream| match &stream.role {
                Role::Following(following) if !following.is_started => Some(following.leader),
                _ => None,
            })
            .collect()
    }

    /// Returns the number of envelopes that each follower has not fsynced, over the led slots in
    /// which it counts toward the quorum. Followers that lack nothing are omitted.
    #[must_use]
    pub fn follower_lag(&self) -> BTreeMap<u16, u64> {
        let mut lag = BTreeMap::new();
        for &slot in self.replicas.iter().flat_map(|replicas| &replicas.led) {
            let end = self.ends.next(slot);
            let stream = self.stream_of(slot).filter(|_| end > 0);
            let Some(Role::Leading(followers)) = stream.map(|stream| &stream.role) else { continue };
            for follower in followers.iter().filter(|follower| follower.counts && follower.synced < end) {
                *lag.entry(follower.peer).or_default() += end - follower.synced;
            }
        }
        lag
    }

    /// Returns how many replicas of a led slot can acknowledge a write, and how many it has. Both
    /// include this node.
    #[must_use]
    pub fn in_sync_replicas(&self, slot: u16) -> (usize, usize) {
        let Some(Role::Leading(followers)) = self.stream_of(slot).map(|stream| &stream.role) else {
            return (1, 1);
        };
        let assigned = || followers.iter().filter(|follower| follower.counts);
        let connected = assigned().filter(|follower| follower.next.is_some() || follower.has_acked);
        (1 + connected.count(), 1 + assigned().count())
    }

    /// Returns one follower's entry of [`Log::follower_lag`].
    #[must_use]
    pub fn behind(&self, peer: u16) -> u64 {
        self.follower_lag().get(&peer).copied().unwrap_or(0)
    }
}
