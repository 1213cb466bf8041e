//! Resolves the timestamp of a ListOffsets request to an offset.
//!
//! The log is indexed by append time, while Kafka searches by record timestamp. A record is usually
//! created before it is appended, so a search seeks by append time and then scans forward. The
//! driver finds earlier records that are stamped in the future by scanning offset ranges, whose
//! largest timestamps it caches (`sprawl/kafka/reads/time_index.py`).

use super::error::ErrorCode;
use super::partition::{batch_reader, led_partition, require_leader, take_corruption};
use super::records::{batches, records};
use crate::edge::read::query_params::begin_at;
use crate::edge::read::reader::Reader;
use crate::edge::read::reader_partition::ReadPosition;
use crate::edge::Edge;
use crate::limits::{KAFKA_TURN_BYTES_MAX, READ_SCAN_BYTES_MAX};
use crate::log::{Isolation, Log, Start};

/// How far a producer's clock may be ahead without the seek passing its records.
const CLOCK_SKEW_MS: i64 = 1_000;

/// The offsets of a partition that need no search.
pub struct PartitionOffsets {
    /// The topic id and the leader's epoch. While they are the same, no offset is reused.
    pub history: (u64, u32),
    /// The log start offset.
    pub earliest: u64,
    /// The offset after the records that are only in the cloud, or 0.
    pub cloud_end: u64,
    /// The high watermark, or the last stable offset for `read_committed`.
    pub latest: u64,
}

impl PartitionOffsets {
    /// Looks up a partition.
    ///
    /// # Errors
    /// The partition does not exist, or this node is not its leader.
    pub fn new(
        edge: &mut Edge,
        topic: &str,
        partition: i32,
        isolation: Isolation,
    ) -> Result<Self, ErrorCode> {
        let position = led_partition(edge, topic, partition)?;
        Ok(Self::at(&mut edge.log, position, isolation))
    }

    pub(super) fn at(log: &mut Log, position: ReadPosition, isolation: Isolation) -> Self {
        let earliest = log.resolve(position.handle, Start::Earliest);
        let local = log.partition(position.handle);
        Self {
            history: (position.topic_id, log.leadership().slots().epoch(local.slot)),
            earliest,
            cloud_end: local.cloud_end(),
            latest: isolation.end(local).max(earliest),
        }
    }
}

/// The result of one step of a search.
pub struct Scanned {
    /// The first offset that has not been scanned.
    pub end: u64,
    /// The bytes that the step read, including decompressed ones.
    pub bytes: usize,
    /// The largest timestamp in the step, and the first offset that has it. Both are -1 for none.
    pub largest: (i64, i64),
    /// Whether the search has ended. It has found a record if `largest` reaches its timestamp.
    pub is_done: bool,
}

/// A search for the first record of a partition whose timestamp is at least a given one.
pub struct OffsetSearch {
    /// The driver supplies the pages that this reader wants between steps.
    pub reader: Reader,
    timestamp_ms: i64,
    /// The end of the offset range, or `None` after a seek by append time.
    end: Option<u64>,
}

impl OffsetSearch {
    /// Starts a search in a range of offsets or, without one, at the append time `timestamp_ms`.
    ///
    /// # Errors
    /// The partition does not exist, or this node is not its leader.
    pub fn new(
        edge: &mut Edge,
        topic: &str,
        partition: i32,
        timestamp_ms: i64,
        range: Option<(u64, u64)>,
        isolation: Isolation,
    ) -> Result<Self, ErrorCode> {
        let mut position = led_partition(edge, topic, partition)?;
        let log = &mut edge.log;
        let earliest = log.resolve(position.handle, Start::Earliest);
        if let Some((start, _)) = range {
            position.next = start;
        } else {
            let since_ns = timestamp_ms.saturating_sub(CLOCK_SKEW_MS).saturating_mul(1_000_000);
            begin_at(log, &mut position, Start::Time(since_ns));
        }
        position.next = position.next.max(earliest);
        Ok(Self { reader: batch_reader(position, isolation), timestamp_ms, end: range.map(|(_, end)| end) })
    }

    /// Does a bounded amount of work.
    ///
    /// # Errors
    /// The topic was deleted, or this node is no longer the leader.
    pub fn step(&mut self, edge: &mut Edge, now_ns: i64) -> Result<Scanned, ErrorCode> {
        require_leader(edge, self.reader.positions()[0])?;
        let Edge { log, clock, scratch, inflated, .. } = edge;
        scratch.clear();
        let pulled = self.reader.pull(log, clock, READ_SCAN_BYTES_MAX, u64::MAX, now_ns, scratch);
        // After a seek, an unreadable record may be the match, so the consumer must not start after it.
        let corrupt = take_corruption(&mut self.reader).filter(|_| self.end.is_none());
        let end = corrupt.or(self.end).unwrap_or(u64::MAX);
        let next = self.reader.positions()[0].next.min(end);
        let mut scanned = Scanned {
            end: next,
            bytes: scratch.len(),
            largest: (-1, -1),
            is_done: !pulled.more || next == end,
        };
        // A batch header's largest timestamp is not reliable, so every record is read.
        for (header, bytes) in batches(scratch).take_while(|(it, _)| (it.base_offset as u64) < end) {
            // The reader limits only the compressed size.
            if scanned.bytes - scratch.len() >= KAFKA_TURN_BYTES_MAX {
                let next = header.base_offset as u64;
                self.reader =
                    batch_reader(ReadPosition { next, ..self.reader.positions()[0] }, self.reader.isolation);
                return Ok(Scanned { end: next, is_done: false, ..scanned });
            }
            for record in records(bytes, inflated).take_while(|it| (it.offset as u64) < end) {
                if record.timestamp_ms > scanned.largest.0 {
                    scanned.largest = (record.timestamp_ms, record.offset);
                }
                if record.timestamp_ms >= self.timestamp_ms {
                    return Ok(Scanned { end: record.offset as u64 + 1, is_done: true, ..scanned });
                }
            }
            scanned.bytes += inflated.len();
        }
        if let Some(offset) = corrupt {
            (scanned.largest, scanned.is_done) = ((self.timestamp_ms, offset as i64), true);
        }
        Ok(scanned)
    }
}
