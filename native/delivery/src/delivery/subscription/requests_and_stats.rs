//! Requests, results and counters of a subscription.

use crate::delivery::progress::{Cause, Progress, Totals};
use crate::delivery::shard_scope::PartitionId;
use crate::read::encode::Form;
use std::collections::BTreeMap;

pub(super) const MS_NS: i64 = 1_000_000;

/// A seek target: partition, next offset, and an append time still to be resolved (0 if none).
pub type Position = (PartitionId, u64, i64);

/// The kinds of record persisted for each partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// An encoded `Progress`.
    Progress,
    /// Expiry times of the leases listed in the progress record.
    Leases,
    /// The progress page with this number. It is always stored in the partition's slot.
    Page(u64),
}

/// A record to persist: kind, topic id, partition and value. `None` is a tombstone.
pub type Unsaved = (RecordKind, u64, u16, Option<Vec<u8>>);

/// The parameters of a pull.
#[derive(Clone, Copy, Debug)]
pub struct PullRequest {
    /// Maximum number of messages.
    pub messages_max: u64,
    /// Response size limit. The last message may exceed it.
    pub bytes_max: usize,
    /// Lease duration for each delivered record.
    pub lease_ns: i64,
    /// `Json`, `Ndjson`, `Sse` or `WsJson`.
    pub form: Form,
    /// Id of the requesting consumer.
    pub consumer: u32,
    /// Whether the leases count as attempts only once they are started.
    pub is_prefetch: bool,
    /// Whether it is a `ReceiveMessage`, which may lease several records of a key from a FIFO queue.
    pub is_sqs_receive: bool,
}

/// The result of a pull.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pulled {
    /// Number of messages written to the output.
    pub messages: u64,
    /// Whether the pull stopped at a limit, so more messages may be available.
    pub more: bool,
    /// Whether it leased a record in key order. If a crash loses that lease, the key may run twice at once.
    pub needs_commit: bool,
}

/// Why an action was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckError {
    /// The delivery attempt has already ended.
    Stale,
    /// The ack id is malformed or its signature is invalid.
    Forged,
    /// The ack id belongs to another subscription.
    Foreign,
    /// This shard does not serve the partition; another node may.
    Elsewhere,
}

/// A record waiting to be copied to the dead-letter topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dead {
    /// Id of the source topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Offset of the record.
    pub offset: u64,
    /// Number of delivery attempts.
    pub attempts: u16,
    /// Why delivery was abandoned.
    pub cause: Cause,
}

/// Monotonic counters since the subscription was created or loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Deliveries, including redeliveries.
    pub delivered: u64,
    /// Deliveries of a record after its first.
    pub redelivered: u64,
    /// Deliveries that are no longer in flight, however they ended.
    pub released: u64,
    /// Records acknowledged explicitly or automatically.
    pub acked: u64,
    /// Records negatively acknowledged.
    pub nacked: u64,
    /// Leases that timed out.
    pub expired: u64,
    /// Records that were dead-lettered, lost, dropped or filtered out.
    pub totals: Totals,
    /// Times a pull stopped at a partition's in-flight limit while more records were available.
    pub blocked: u64,
}

/// Backlog and lag of a subscription in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionStats {
    /// Index of the topic.
    pub topic: u32,
    /// Partition number.
    pub partition: u16,
    /// All records below this offset are settled.
    pub floor: u64,
    /// Offset after the last visible record.
    pub end: u64,
    /// Number of records at or above the floor, settled or not.
    pub behind: u64,
    /// Number of unsettled records.
    pub backlog: u64,
    /// Whether `backlog` is exact. It omits held records until they are replayed, and includes
    /// expired, compacted and filtered ones until they are scanned.
    pub is_counted: bool,
    /// Number of records leased to consumers.
    pub in_flight: u64,
    /// Number of records awaiting redelivery.
    pub waiting: u64,
    /// Number of scanned records that were published with a delay and are not released yet.
    pub delayed: u64,
    /// Number of records blocked by an earlier record with the same key.
    pub held: u64,
    /// Number of records waiting to be dead-lettered.
    pub dead: u64,
    /// Backlog size, estimated from the partition's mean record size.
    pub bytes: u64,
    /// Append time of the first record at or above the floor, in Unix nanoseconds; 0 if none.
    pub oldest_ns: i64,
    /// Whether `oldest_ns` is exact. For a record outside the memory tier it can be a lower bound.
    pub is_dated: bool,
    /// When TTL or age-based retention removes that record; 0 if never.
    pub until_ns: i64,
}

/// Returns the tombstones that delete all persisted state of a partition.
pub(super) fn tombstones(
    (topic_id, number): PartitionId,
    progress: &Progress,
) -> impl Iterator<Item = Unsaved> + '_ {
    let kinds = [RecordKind::Progress, RecordKind::Leases].into_iter();
    kinds
        .chain(progress.pages.numbers().map(RecordKind::Page))
        .map(move |kind| (kind, topic_id, number, None))
}

/// Half-open offset ranges that can no longer be delivered, by topic id, partition and reason.
pub(super) type Gaps = BTreeMap<(u64, u16, &'static str), (u64, u64)>;

pub(super) fn widen(gaps: &mut Gaps, partition_id: (u64, u16, &'static str), from: u64, to: u64) {
    let gap = gaps.entry(partition_id).or_insert((from, to));
    *gap = (gap.0.min(from), gap.1.max(to));
}
