//! Finds the outcomes and the history records of purged jobs.

use super::Outcome;
use super::history::ORIGIN_HEADER;
use crate::batch::{self, BatchError, RecordRef};
use crate::delivery::subscription::PartitionId;
use crate::ids::{MessageId, Position, slot_of_topic_id};
use crate::log::Log;
use std::ops::Range;

/// Returns the offset below which a partition is purged, or `None` if its topic is unknown.
///
/// Retention does not change it.
#[must_use]
pub fn purged_below(log: &Log, (topic_id, partition): PartitionId) -> Option<u64> {
    let config = log.topics().get(log.topics().find_id(topic_id)?).config.as_deref();
    Some(config.and_then(|it| it.purged_below.get(usize::from(partition))).copied().unwrap_or(0))
}

impl Outcome<'_> {
    /// Returns `true` if the message was purged from `partition_id`, or its topic is gone.
    ///
    /// A redriven copy outlives a purge of its original, so its outcomes never count.
    pub(crate) fn is_purged(&self, log: &Log, partition_id: PartitionId) -> bool {
        !self.job.is_redriven() && purged_below(log, partition_id).is_none_or(|end| self.offset < end)
    }
}

/// A search for the records of purged jobs in one partition of a history topic.
///
/// A record can name a topic that this node does not know, either because the topic is gone or because
/// it is new. It counts as gone if it is in `gone_topic_ids`, or the record is older than `gone_before_ms`.
pub struct HistorySearch<'a> {
    /// The history's partition.
    pub partition_id: PartitionId,
    /// The deleted topics that are known to be purged.
    pub gone_topic_ids: &'a [u64],
    /// A time before which every topic is known to this node.
    pub gone_before_ms: i64,
}

/// The result of [`HistorySearch::find`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PurgedRecords {
    /// The offsets of the purged jobs' records, in ascending order.
    pub ranges: Vec<Range<u64>>,
    /// The offset of the first other record.
    pub first_kept: Option<u64>,
    /// Whether a record was kept only because its topic may be new.
    pub has_undecided: bool,
}

impl HistorySearch<'_> {
    /// Searches the records at `offsets` in concatenated batches.
    ///
    /// # Errors
    /// If a batch is malformed.
    pub fn find(
        &self,
        log: &Log,
        mut batches: &[u8],
        offsets: Range<u64>,
    ) -> Result<PurgedRecords, BatchError> {
        let (mut found, mut inflated) = (PurgedRecords::default(), Vec::new());
        while !batches.is_empty() {
            let records = batch::records(batches, &mut inflated)?;
            let rest = &batches[records.header().length..];
            for record in records {
                let record = record?;
                let offset = record.offset as u64;
                if !offsets.contains(&offset) {
                    continue;
                }
                let is_purged = self.is_purged(log, &record);
                found.has_undecided |= is_purged.is_none();
                match found.ranges.last_mut() {
                    _ if is_purged != Some(true) => _ = found.first_kept.get_or_insert(offset),
                    Some(last) if last.end == offset => last.end += 1,
                    _ => found.ranges.push(offset..offset + 1),
                }
            }
            batches = rest;
        }
        Ok(found)
    }

    /// Returns whether a record belongs to a purged job, or `None` if that is not known yet.
    fn is_purged(&self, log: &Log, record: &RecordRef<'_>) -> Option<bool> {
        let mut headers = record.headers;
        let origin = headers.find(|(name, _)| *name == ORIGIN_HEADER).map(|(_, id)| MessageId::parse(id));
        let Some(Ok(MessageId { topic_id, partition, position: Position::Offset(offset) })) = origin else {
            return Some(false);
        };
        if let Some(end) = purged_below(log, (topic_id, partition)) {
            return Some(offset < end);
        }
        if self.gone_topic_ids.contains(&topic_id) {
            return Some(true);
        }
        if self.was_mirror(log) {
            // An imported record names a topic of another cluster.
            return Some(false);
        }
        let is_old = record.timestamp_ms < self.gone_before_ms;
        (is_old && log.replication.has_metadata(slot_of_topic_id(topic_id))).then_some(true)
    }

    fn was_mirror(&self, log: &Log) -> bool {
        let topic = log.topics().find_id(self.partition_id.0).map(|index| log.topics().get(index));
        topic.and_then(|it| it.config.as_deref()).is_some_and(|config| config.mirror.is_some())
    }
}
