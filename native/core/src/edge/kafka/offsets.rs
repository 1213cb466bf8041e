//! Resolves the timestamp of a ListOffsets request to an offset.
//!
//! The log is indexed by append time, while Kafka searches by record timestamp. A record is created
//! before it is appended, so the search seeks by append time and then scans forward.

use super::error::ErrorCode;
use super::partition::{batch_reader, led_partition, take_corruption};
use super::records::{batches, records};
use crate::edge::fetch::begin_at;
use crate::edge::position::Place;
use crate::edge::reader::Reader;
use crate::edge::Edge;
use crate::limits::{KAFKA_TURN_BYTES_MAX, READ_SCAN_BYTES_MAX};
use crate::log::Start;

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// How far a producer's clock may be ahead without the search missing its records.
const CLOCK_SKEW_MS: i64 = 1_000;

/// A search in one partition.
pub struct OffsetSearch {
    /// The driver supplies the pages that this reader wants between steps.
    pub reader: Reader,
    timestamp_ms: i64,
}

impl OffsetSearch {
    /// Starts a search.
    ///
    /// # Errors
    /// The partition does not exist, or this node is not its leader.
    pub fn new(edge: &mut Edge, topic: &str, partition: i32, timestamp_ms: i64) -> Result<Self, ErrorCode> {
        let mut place = led_partition(edge, topic, partition)?;
        let log = &mut edge.log;
        let earliest = log.resolve(place.part, Start::Earliest);
        match timestamp_ms {
            LATEST => place.next = log.part(place.part).visible,
            EARLIEST => {}
            _ => {
                let since_ns = timestamp_ms.saturating_sub(CLOCK_SKEW_MS).saturating_mul(1_000_000);
                begin_at(log, &mut place, Start::Time(since_ns));
            }
        }
        place.next = place.next.max(earliest);
        Ok(Self { reader: batch_reader(place), timestamp_ms })
    }

    /// Does a bounded amount of work. Returns the offset and timestamp once they are known, with -1
    /// for either if there is none.
    pub fn step(&mut self, edge: &mut Edge, now_ns: i64) -> Option<(i64, i64)> {
        if matches!(self.timestamp_ms, LATEST | EARLIEST) {
            return Some((self.reader.places()[0].next as i64, -1));
        }
        let Edge { log, clock, scratch, inflated, .. } = edge;
        scratch.clear();
        let pulled = self.reader.pull(log, clock, READ_SCAN_BYTES_MAX, u64::MAX, now_ns, scratch);
        let corrupt = take_corruption(&mut self.reader).map(|offset| offset as i64);
        // Some producers leave the largest timestamp unset.
        let candidates =
            batches(scratch).filter(|(it, _)| !(0..self.timestamp_ms).contains(&it.max_timestamp_ms));
        let mut inflated_bytes = 0;
        for (header, bytes) in candidates.take_while(|(it, _)| corrupt.is_none_or(|at| it.base_offset < at)) {
            // The reader limits only the compressed size.
            if inflated_bytes >= KAFKA_TURN_BYTES_MAX {
                let next = header.base_offset as u64;
                self.reader = batch_reader(Place { next, ..self.reader.places()[0] });
                return None;
            }
            if let Some(record) = records(bytes, inflated).find(|it| it.timestamp_ms >= self.timestamp_ms) {
                return Some((record.offset, record.timestamp_ms));
            }
            inflated_bytes += inflated.len();
        }
        // An unreadable record may be the match, so the consumer must not start after it.
        corrupt.map(|offset| (offset, self.timestamp_ms)).or((!pulled.more).then_some((-1, -1)))
    }
}
