//! The transactions of each partition. See `docs/design/transactions.md`.
//!
//! | Module | Contents |
//! |---|---|
//! | `state` | The result of applying committed batches and markers: producers and open transactions |
//! | `aborted`, `hidden` | The offsets that readers skip: exactly while stored, and as counts afterwards |
//! | `partition` | Adds the uncommitted entries |
//! | `queries` | The last stable offset, hidden offsets and producers of a partition |
//! | `append` | The leader's checks and writes |
//! | `checkpoint` | Encodes the state, and advances it by a sealed window |
//!
//! The state follows from the committed batches and markers, so all replicas derive the same one.
//! The last stable offset is computed on each read, and retention never passes it. Segments omit
//! markers and aborted records, so the state does not grow with the cloud tier.

mod aborted;
mod append;
pub mod checkpoint;
mod hidden;
pub(super) mod partition;
mod queries;
mod state;

pub use append::{Marker, VerificationGuard};
pub use partition::PartitionTransactions;

use super::partitions::Partitions;
use super::topics::Topics;
use crate::disk::{Corruption, TransactionEntry};
use std::ops::Range;

/// Offsets of a partition whose aborted batches have left the local log.
pub struct ForgottenAborts {
    /// The partition's slot.
    pub slot: u16,
    /// The topic.
    pub topic_id: u64,
    /// The partition's number.
    pub partition: u16,
    /// The offsets, in ascending order.
    pub ranges: Vec<Range<u64>>,
}

impl Partitions {
    fn transactions_mut(&mut self, handle: u32) -> &mut PartitionTransactions {
        if self[handle].transactions.is_none() {
            self.transactional.insert(handle);
        }
        self[handle].transactions.get_or_insert_with(Box::default)
    }

    /// Registers an appended batch or marker. It takes effect for readers once it is visible.
    pub(crate) fn track_transactional(&mut self, handle: u32, entry: TransactionEntry) {
        self.transactions_mut(handle).push(entry);
    }

    /// Iterates over the handles of the partitions that have had a transaction.
    pub fn transactional_handles(&self) -> impl Iterator<Item = u32> + '_ {
        self.transactional.iter().copied().filter(|handle| self[*handle].has_transactions())
    }

    /// Returns the number of aborted records in `offsets` that [`Partitions::readable`] includes.
    #[must_use]
    pub fn aborted_count(&self, handle: u32, offsets: Range<u64>) -> u64 {
        let partition = &self[handle];
        partition.transactions.as_ref().map_or(0, |transactions| {
            let offsets = offsets.start.max(partition.local_start())..offsets.end.min(partition.end);
            transactions.aborted.count(offsets, self.expiry.newest_applied_ns())
        })
    }

    /// Returns a partition's number of messages, which excludes markers and aborted records.
    #[must_use]
    pub fn message_count(&self, handle: u32) -> u64 {
        self.readable(handle).saturating_sub(self.aborted_count(handle, 0..u64::MAX))
    }

    /// Returns the sum of [`Partitions::message_count`] over the partitions of live topics.
    #[must_use]
    pub fn total_message_count(&self, topics: &Topics) -> u64 {
        let live =
            self.transactional_handles().filter(|handle| topics.get(self[*handle].topic).deleted_ns == 0);
        self.records_held().saturating_sub(live.map(|handle| self.aborted_count(handle, 0..u64::MAX)).sum())
    }

    /// Forgets the aborted batches that had already left the local log at the previous call. The
    /// delay lets reads that loaded them finish.
    pub fn forget_removed_aborts(&mut self, topics: &Topics) -> Vec<ForgottenAborts> {
        self.transactional = self.transactional_handles().collect();
        let mut forgotten = Vec::new();
        for handle in self.transactional.clone() {
            let start = self[handle].local_start();
            let ranges = self.transactions_mut(handle).aborted.forget_removed(start);
            let partition = &self[handle];
            if !ranges.is_empty() {
                let topic_id = topics.get(partition.topic).id;
                forgotten.push(ForgottenAborts {
                    slot: partition.slot,
                    topic_id,
                    partition: partition.number,
                    ranges,
                });
            }
        }
        forgotten
    }

    /// Replaces a partition's transaction state with a checkpoint, which its aborted ranges follow.
    pub fn restore_transactions(&mut self, handle: u32, value: &[u8]) -> Result<(), Corruption> {
        let state = checkpoint::decode_state(value)?;
        *self.transactions_mut(handle) = PartitionTransactions::new(state);
        Ok(())
    }

    /// Like [`Partitions::restore_transactions`], but keeps the aborted ranges and what is known of their batches.
    pub fn update_transactions(&mut self, handle: u32, value: &[u8]) -> Result<(), Corruption> {
        let mut updated = PartitionTransactions::new(checkpoint::decode_state(value)?);
        let transactions = self.transactions_mut(handle);
        updated.aborted = std::mem::take(&mut transactions.aborted);
        *transactions = updated;
        Ok(())
    }

    /// Adds checkpointed aborted ranges to a partition.
    pub fn restore_aborted(&mut self, handle: u32, value: &[u8]) -> Result<(), Corruption> {
        let batches = checkpoint::decode_aborted(value)?;
        let aborted = &mut self.transactions_mut(handle).aborted;
        for range in batches {
            aborted.insert(range);
        }
        Ok(())
    }

    /// Stops subtracting `offsets` from the message count, because the local log has no batches there.
    pub fn mark_aborted_missing(&mut self, handle: u32, offsets: Range<u64>) {
        self.transactions_mut(handle).mark_missing(offsets);
    }
}
