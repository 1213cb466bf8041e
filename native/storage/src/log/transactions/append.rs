//! A leader's transactional writes: verification, fencing, batches and markers.
//!
//! The rules are those of Kafka's KIP-890. The first batch of a transaction in a partition is accepted
//! only if the coordinator has confirmed the transaction since the producer's last marker. A delayed
//! batch therefore cannot reopen a transaction that has ended.
//!
//! A batch with idempotency keys is rejected, because an abort would leave its keys behind. A
//! marker is appended even if it ends nothing, so that a deposed leader cannot acknowledge it. It
//! ignores the disk limit, and also goes into a deleted topic, which may be undeleted.

use super::partition::PartitionTransactions;
use super::state::ProducerState;
use crate::batch::{self, ControlRecord, Verified};
use crate::disk::TransactionEntry;
use crate::envelope::{ENVELOPE_LEN, FLAG_CONTROL, FLAG_TRANSACTIONAL};
use crate::log::Log;
use crate::log::append::BatchReceipt;
use crate::log::clock::millis;
use crate::log::dedup::producers::Producer;
use crate::log::partitions::partition::Partition;
use crate::log::topics::new_record::{NewRecord, Options};
use crate::problem::{Code, Problem};

/// The position of a partition before its leader asked the coordinator about a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerificationGuard {
    /// The topic.
    pub topic_id: u64,
    /// The leader epoch of the partition's slot.
    pub leader_epoch: u32,
    /// The partition's end offset.
    pub offset: u64,
}

/// A coordinator's request to end a transaction in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// The producer's id.
    pub producer_id: i64,
    /// The producer's epoch from now on.
    pub producer_epoch: i16,
    /// The leader epoch of the coordinator's slot.
    pub coordinator_epoch: u32,
    /// Whether the transaction committed.
    pub is_commit: bool,
    /// Whether `producer_epoch` is above that of the transaction's batches.
    pub is_epoch_bumped: bool,
}

fn check_epoch(id: i64, epoch: i16, known: &ProducerState) -> Result<(), Problem> {
    if epoch >= known.epoch {
        return Ok(());
    }
    let detail = format!("epoch {epoch} of producer {id} is below the newest one, {}", known.epoch);
    Err(Problem::new(Code::ProducerFenced, detail))
}

impl PartitionTransactions {
    /// Checks a batch that has a producer id but is not part of a transaction.
    pub(crate) fn check_outside_transaction(&self, producer: Producer) -> Result<(), Problem> {
        let Some(known) = self.producer(producer.id) else { return Ok(()) };
        check_epoch(producer.id, producer.epoch, &known)?;
        known.open_offset.map_or(Ok(()), |offset| {
            let detail = format!(
                "the batch is not transactional, but producer {} has had an open transaction since offset {offset}",
                producer.id
            );
            Err(Problem::new(Code::InvalidTransactionState, detail))
        })
    }
}

impl Partition {
    fn transactional_producer(&self, id: i64) -> Option<ProducerState> {
        self.transactions.as_ref()?.producer(id)
    }

    fn check_marker(&self, marker: &Marker) -> Result<(), Problem> {
        let Marker { producer_id: id, producer_epoch: epoch, coordinator_epoch, .. } = *marker;
        if id < 0 || epoch < 0 {
            let detail = format!("a marker has producer id {id} and epoch {epoch}; neither may be negative");
            return Err(Problem::new(Code::InvalidBatch, detail));
        }
        let Some(known) = self.transactional_producer(id) else { return Ok(()) };
        check_epoch(id, epoch, &known)?;
        if marker.is_epoch_bumped && epoch == known.epoch && known.open_offset.is_some() {
            let detail =
                format!("the marker is late: producer {id} has begun its next transaction at epoch {epoch}");
            return Err(Problem::new(Code::ProducerFenced, detail));
        }
        if let Some(newest) = known.coordinator_epoch.filter(|newest| coordinator_epoch < *newest) {
            let detail = format!(
                "coordinator epoch {coordinator_epoch} of producer {id} is below the newest one, {newest}"
            );
            return Err(Problem::new(Code::CoordinatorFenced, detail));
        }
        Ok(())
    }
}

impl Log {
    /// Returns whether a producer's transaction was open when the partition lost its last entries. Its
    /// abort marker may be among them, and then the producer's next writes belong to another transaction.
    fn may_have_lost_marker(&self, handle: u32, known: &ProducerState) -> bool {
        let Some(first) = known.open_offset else { return false };
        let partition = self.partition(handle);
        self.storage.recovered.has_corruption_after(handle, first)
            || (known.append_ns <= self.replication.lost_slots.at_ns
                && partition.transactions.as_ref().is_some_and(|it| it.has_skip_after(first)))
    }

    /// Returns the first offset of the transaction that a commit marker must abort instead, because the
    /// marker may be that of a later one. Only an epoch for each transaction tells them apart.
    fn ambiguous_start(&self, handle: u32, marker: &Marker) -> Option<u64> {
        let known =
            self.partition(handle).transactional_producer(marker.producer_id).filter(|_| marker.is_commit)?;
        let is_identified = marker.is_epoch_bumped && marker.producer_epoch - 1 == known.epoch;
        known.open_offset.filter(|_| !is_identified && self.may_have_lost_marker(handle, &known))
    }

    fn current_guard(&self, handle: u32) -> VerificationGuard {
        let partition = self.partition(handle);
        VerificationGuard {
            topic_id: self.topics().get(partition.topic).id,
            leader_epoch: self.leadership().slots().epoch(partition.slot),
            offset: partition.end,
        }
    }

    /// Returns the guard to take before asking the coordinator, or `None` if the producer's
    /// transaction is already open in the partition. A mirror rejects the batch without asking.
    #[must_use]
    pub fn verification_guard(&self, handle: u32, producer_id: i64, epoch: i16) -> Option<VerificationGuard> {
        let known = self.partition(handle).transactional_producer(producer_id);
        let is_open = known.is_some_and(|known| known.epoch == epoch && known.open_offset.is_some());
        self.unconditional_guard(handle).filter(|_| !is_open)
    }

    /// Like [`Log::verification_guard`], for a sender that must be checked even if the transaction is open.
    #[must_use]
    pub fn unconditional_guard(&self, handle: u32) -> Option<VerificationGuard> {
        self.storage.topic_of(handle).active_mirror().is_none().then(|| self.current_guard(handle))
    }

    /// Returns whether the partition has had neither a marker of the producer nor a new leader since
    /// `guard` was taken.
    #[must_use]
    pub fn is_guard_valid(&self, handle: u32, producer_id: i64, guard: VerificationGuard) -> bool {
        let marker_end = self.partition(handle).transactions.as_ref().map_or(0, |transactions| {
            let known = transactions.producer(producer_id).filter(|known| known.marker_end > 0);
            known.map_or(transactions.committed.evicted_marker_end, |known| known.marker_end)
        });
        let current = self.current_guard(handle);
        (guard.topic_id, guard.leader_epoch) == (current.topic_id, current.leader_epoch)
            && (marker_end..=current.offset).contains(&guard.offset)
    }

    /// Appends a batch that [`batch::verify_transactional`] accepts to its producer's transaction.
    /// The first one needs a `guard`. The response must wait for the level `disk`.
    ///
    /// # Errors
    /// `producer_fenced`, `concurrent_transactions`, `invalid_transaction_state`, or as for
    /// [`Log::publish_batch`]. Nothing is stored.
    pub fn publish_transactional(
        &mut self,
        topic: u32,
        bytes: &[u8],
        verified: &Verified,
        guard: Option<VerificationGuard>,
        options: &Options,
        now_ns: i64,
    ) -> Result<BatchReceipt, Problem> {
        let invalid = |detail| Problem::new(Code::InvalidBatch, detail);
        let producer = Producer::of(&verified.header)
            .ok_or_else(|| invalid("a transactional batch needs a producer id"))?;
        if verified.has_keys {
            return Err(invalid("the records of a transaction cannot have idempotency keys"));
        }
        let (topics, partitions) = (&self.storage.topics, &self.storage.partitions);
        let options = Options { producer: Some(producer), ..*options };
        let handle = self.led_partition(topic, &NewRecord::default(), &options)?;
        topics.get(topic).check_writable(false)?;
        self.check_transactional_batch(handle, producer, guard)?;
        let options = Options { partition: Some(partitions[handle].number.into()), ..options };
        self.append_batch::<true>(topic, bytes, verified, &options, now_ns)
    }

    fn check_transactional_batch(
        &self,
        handle: u32,
        producer: Producer,
        guard: Option<VerificationGuard>,
    ) -> Result<(), Problem> {
        let Producer { id, epoch, sequence } = producer;
        let known = self.partition(handle).transactional_producer(id);
        if let Some(known) = &known {
            check_epoch(id, epoch, known)?;
            match known.open_offset {
                Some(offset) if epoch == known.epoch && self.may_have_lost_marker(handle, known) => {
                    let detail = format!(
                        "the partition lost entries after producer {id} began a transaction at offset {offset}; abort it"
                    );
                    return Err(Problem::new(Code::InvalidTransactionState, detail));
                }
                Some(_) if epoch == known.epoch => return Ok(()),
                Some(offset) => {
                    let detail = format!(
                        "the transaction that producer {id} began at offset {offset} has not ended yet"
                    );
                    return Err(Problem::new(Code::ConcurrentTransactions, detail));
                }
                None => {}
            }
        }
        if !guard.is_some_and(|guard| self.is_guard_valid(handle, id, guard)) {
            let detail = format!("producer {id} has no open transaction in the partition at epoch {epoch}");
            return Err(Problem::new(Code::InvalidTransactionState, detail));
        }
        if sequence != 0 && known.is_some_and(|known| known.is_bumped || known.epoch < epoch) {
            let detail = format!("sequence {sequence} is above the next one expected, 0");
            return Err(Problem::new(Code::SequenceGap, detail));
        }
        Ok(())
    }

    /// Appends a commit or abort marker, and returns its offset. The response must wait for the
    /// level `disk`.
    ///
    /// A marker is written even if it ends nothing, so that only a leader with a quorum can
    /// acknowledge it. It ignores the disk limit, because an open transaction keeps space in use.
    ///
    /// # Errors
    /// `producer_fenced` or `coordinator_fenced` for a stale marker. `no_leader`, `disk_behind` or
    /// `storage_full` if it must be retried.
    pub fn write_marker(&mut self, handle: u32, marker: &Marker, now_ns: i64) -> Result<u64, Problem> {
        let now_ns = self.storage.clock.advance(now_ns);
        self.leadership().check_partition_leader(handle, &self.storage.topics, &self.storage.partitions)?;
        self.partition(handle).check_marker(marker)?;
        if self.storage.topic_of(handle).active_mirror().is_some()
            && self.partition(handle).transactional_producer(marker.producer_id).is_none()
        {
            // The transaction's batches were rejected, and the next offset belongs to the source.
            return Ok(self.partition(handle).end.saturating_sub(1));
        }
        self.skip_before_first_write(handle, now_ns)?;
        let ambiguous_start = self.ambiguous_start(handle, marker);
        let is_commit = marker.is_commit && ambiguous_start.is_none();
        let control = ControlRecord { is_commit, coordinator_epoch: marker.coordinator_epoch };
        let bytes = control.encode(marker.producer_id, marker.producer_epoch, millis(now_ns));
        self.storage.admit_marker(handle, ENVELOPE_LEN + bytes.len(), &self.replication)?;
        self.seal_partition(handle);
        let partition = self.partition(handle);
        let base = partition.end;
        let entry = TransactionEntry {
            topic_id: self.topics().get(partition.topic).id,
            base,
            producer_id: marker.producer_id,
            append_ns: now_ns,
            expiry_ns: 0,
            records: 1,
            producer_epoch: marker.producer_epoch,
            partition: partition.number,
            slot: partition.slot,
            marker: Some(control),
            imported_records: None,
        };
        let discarded = ambiguous_start.map(|first| (entry.topic_id, entry.partition, first, base));
        self.replication.discarded_transactions.extend(discarded);
        self.storage.partitions.track_transactional(handle, entry);
        self.storage.partitions.count_control(handle, base..base + 1, now_ns);
        self.store(
            handle,
            base,
            1,
            now_ns,
            0,
            FLAG_TRANSACTIONAL | FLAG_CONTROL,
            bytes.len(),
            |out, epoch| {
                out.copy_from_slice(&bytes);
                batch::stamp(out, i64::try_from(base).expect("offsets are below 2^63"), epoch);
            },
        );
        self.storage.partitions[handle].apply_visible_transactions();
        Ok(base)
    }
}
