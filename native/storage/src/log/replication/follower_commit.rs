//! Lets a follower learn of a commit one round trip before its leader could report it.
//!
//! With three replicas, the leader and one follower are a majority. A follower that receives the
//! leader's synced end can therefore apply the leader's commit rule itself. These queries move no
//! high watermark. `sprawl/broker/follower_commits.py` uses them.

use super::Replication;
use super::replicas::{Role, Stream};
use crate::log::Log;

/// The end of a leader's log in one slot. Its last entry is of the leader's own epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderEnd {
    /// The slot.
    pub slot: u16,
    /// The leader's epoch.
    pub epoch: u32,
    /// The sequence after the last entry.
    pub end: u64,
}

/// The state of a synced [`LeaderEnd`] on a follower, in order of progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Confirmation {
    /// This replica cannot tell whether the entries commit.
    Unknown,
    /// The entries, or a later leader's high watermark, have yet to arrive.
    AwaitsLeader,
    /// The next local fsync commits the entries.
    AwaitsFsync,
    /// Every later leader has the entries.
    Committed,
}

impl Log {
    /// Returns the ends of those `slots` that have uncommitted entries, or `None` unless this node
    /// leads them all and any one follower completes their quorums.
    pub fn uncommitted_ends(&mut self, slots: impl Iterator<Item = u16>) -> Option<Vec<LeaderEnd>> {
        // A pending batch has no sequence yet.
        self.seal(self.storage.clock.now_ns());
        let mut ends = Vec::new();
        for slot in slots {
            let stream = self.replication.stream_of(slot)?;
            let Role::Leading(followers) = &stream.role else { return None };
            if stream.uncommitted.is_empty() {
                continue;
            }
            let end = LeaderEnd { slot, epoch: stream.epoch, end: self.replication.ends.next(slot) };
            // A joint quorum has three followers. One that begins later first copies these entries.
            let followers_count = followers.iter().filter(|follower| follower.counts).count();
            if followers_count != 2 || !self.replication.has_entry(end) {
                return None;
            }
            ends.push(end);
        }
        Some(ends)
    }
}

impl Replication {
    /// Returns whether this node has synced up to `end`, and still leads in that epoch.
    #[must_use]
    pub fn has_synced_as_leader(&self, end: LeaderEnd) -> bool {
        self.stream_of(end.slot).is_some_and(|stream| {
            matches!(stream.role, Role::Leading(_)) && stream.epoch == end.epoch && stream.synced >= end.end
        })
    }

    /// Returns whether this node is an assigned follower of a slot, and keeps up with its leader.
    #[must_use]
    pub fn can_confirm_commits(&self, slot: u16) -> bool {
        self.stream_of(slot).is_some_and(|stream| {
            matches!(&stream.role, Role::Following(following) if following.is_caught_up)
                && stream.is_in_sync()
                && self.counts_in_quorum(slot, stream)
        })
    }

    /// Returns whether the entries below `end`, which their leader has synced, are committed.
    #[must_use]
    pub fn confirm_commit(&self, end: LeaderEnd) -> Confirmation {
        let Some(stream) = self.stream_of(end.slot).filter(|it| it.is_stored && !it.is_installing) else {
            return Confirmation::Unknown;
        };
        let has_entry = self.has_entry(end);
        match &stream.role {
            _ if has_entry && stream.committed >= end.end => Confirmation::Committed,
            // These are the conditions under which this node would acknowledge the entries.
            Role::Following(following)
                if stream.epoch == end.epoch
                    && following.matched >= end.end
                    && self.counts_in_quorum(end.slot, stream) =>
            {
                if stream.synced >= end.end {
                    Confirmation::Committed
                } else {
                    Confirmation::AwaitsFsync
                }
            }
            _ if has_entry || stream.epoch <= end.epoch => Confirmation::AwaitsLeader,
            _ => Confirmation::Unknown,
        }
    }

    fn has_entry(&self, end: LeaderEnd) -> bool {
        end.epoch > 0 && end.end > 0 && self.ends.epoch_at(end.slot, end.end - 1) == end.epoch
    }

    fn counts_in_quorum(&self, slot: u16, stream: &Stream) -> bool {
        let table = self.leadership.slots();
        table.epoch(slot) == stream.epoch && table.replicas(slot).contains(&self.leadership.here())
    }
}
