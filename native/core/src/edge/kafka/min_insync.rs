//! Applies a topic's `min.insync.replicas` to Produce requests with `acks=all`.
//!
//! A commit needs only a majority of replicas. For a higher minimum, the request polls until enough
//! of them have fsynced its batch, which leaves the commit path of other topics unchanged.

use super::error::{ErrorCode, Rejection};
use crate::log::Log;

/// The replicas that an appended batch needs beyond its commit.
pub(super) struct ReplicaWait {
    slot: u16,
    epoch: u32,
    /// The slot's sequence after the batch.
    end: u64,
    minimum: u64,
}

impl ReplicaWait {
    /// Starts to wait for the latest append to a slot. Returns `None` if its commit is enough.
    pub fn after_append(log: &Log, slot: u16, minimum: u64) -> Option<Self> {
        let replicas = log.replication.in_sync_replicas(slot).1 as u64;
        if minimum.min(replicas) <= replicas / 2 + 1 {
            return None;
        }
        let position = log.replication.position(slot)?;
        Some(Self { slot, epoch: position.epoch, end: position.end, minimum })
    }

    /// Returns whether enough replicas have the batch. After an error, the producer retries it.
    pub fn poll(&self, log: &Log, has_timed_out: bool) -> Result<bool, Rejection> {
        let Some(synced) = log.replication.count_synced_replicas(self.slot, self.epoch, self.end) else {
            return Err(ErrorCode::NotLeaderOrFollower.into());
        };
        let (in_sync, replicas) = log.replication.in_sync_replicas(self.slot);
        let required = self.minimum.min(replicas as u64);
        if synced as u64 >= required {
            return Ok(true);
        }
        let code = if (in_sync as u64) < required {
            ErrorCode::NotEnoughReplicasAfterAppend
        } else if has_timed_out {
            ErrorCode::RequestTimedOut
        } else {
            return Ok(false);
        };
        let minimum = self.minimum;
        let message =
            format!("{synced} of {replicas} replicas have the batch, and min.insync.replicas is {minimum}");
        Err(Rejection::new(code, message))
    }
}

/// Rejects a batch before its append. As in Kafka, the minimum is capped at the number of replicas.
pub(super) fn require_in_sync(log: &Log, slot: u16, minimum: u64) -> Result<(), Rejection> {
    let (in_sync, replicas) = log.replication.in_sync_replicas(slot);
    if in_sync as u64 >= minimum.min(replicas as u64) {
        return Ok(());
    }
    let message =
        format!("{in_sync} of {replicas} replicas are in sync, and min.insync.replicas is {minimum}");
    Err(Rejection::new(ErrorCode::NotEnoughReplicas, message))
}
