//! Tells which offsets hold messages, and which of them a retention limit would remove.
use super::retention::{PyStored, stored_of};
use super::{Engine, cloud_range};
use crate::named_tuples::CloudSpan;
use crate::segment::from_range;
use crate::ttl_index::TtlIndex;
use pyo3::prelude::*;
use sprawl_core::log::{self as core, Bounds, EvictedData, Limits, Tier};

/// The age in seconds, the size, whether it is a minimum, the count, and whether that includes unstable records.
type PyLimits = (u64, u64, bool, u64, bool);
/// The bounds of the offset, the tier to look up, the cutoff time, and the excess records and bytes.
type PyCut = (u64, u64, Option<&'static str>, i64, u64, u64);

#[pymethods]
impl Engine {
    fn count_messages(
        &self,
        partition_id: (u64, u16),
        ranges: Vec<(u64, u64)>,
        cloud_error: u64,
    ) -> (u64, u64) {
        let log = &self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1);
        let (Some(handle), Some(first), Some(last)) = (handle, ranges.first(), ranges.last()) else {
            return (0, 0);
        };
        let messages = log.message_offsets(handle, cloud_error);
        let sum: Bounds = ranges.iter().map(|&(start, end)| messages.count(start..end)).sum();
        let most = sum.most.min(messages.count(first.0..last.1).most);
        (sum.least.min(most), most)
    }

    fn estimated_cloud_start(&self, partition_id: (u64, u16)) -> Option<u64> {
        let log = &self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1)?;
        let start = log.partition(handle).retained_start;
        (start > 0 && !log.message_offsets(handle, 0).is_cloud_dense()).then_some(start)
    }

    #[pyo3(signature = (partition_id, limits, at_ns, cloud_error, *, spans = Vec::new(), stored = None))]
    fn find_cut(
        &self,
        partition_id: (u64, u16),
        limits: PyLimits,
        at_ns: i64,
        cloud_error: u64,
        spans: Vec<CloudSpan>,
        stored: Option<(Vec<PyStored>, Py<TtlIndex>)>,
    ) -> Option<PyCut> {
        let (age_s, bytes_max, is_bytes_minimum, count_max, counts_unstable) = limits;
        let ranges: Vec<_> = spans.into_iter().map(|span| cloud_range(&from_range(span))).collect();
        let ((batches, index), no_ttls) = (stored.unzip(), core::TtlIndex::default());
        let batches = stored_of(partition_id, batches.unwrap_or_default());
        let ttls = index.as_ref().map_or(&no_ttls, |index| &index.get().inner);
        let log = &mut self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1)?;
        log.expire(log.now_ns());
        let limits = Limits { age_s, bytes_max, is_bytes_minimum, count_max, counts_unstable };
        let evicted = EvictedData { ranges: &ranges, batches: &batches, ttls, cloud_error };
        let cut = log.find_cut(handle, limits, at_ns, evicted);
        let lookup = cut.lookup.map(|tier| if tier == Tier::Cloud { "cloud" } else { "disk" });
        Some((cut.offset.least, cut.offset.most, lookup, cut.before_ns, cut.records, cut.bytes))
    }

    fn defers_record_time(&self, partition_id: (u64, u16), age_s: u64, at_ns: i64) -> bool {
        let log = &self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1);
        handle.is_some_and(|handle| log.defers_record_time(handle, age_s, at_ns))
    }

    fn timestamp_cutoff_at(&self, age_s: u64, at_ns: i64) -> Option<(i64, i64, i64)> {
        let cutoff = self.lock().edge.log.timestamp_cutoff_at(age_s, at_ns)?;
        Some((cutoff.age_ms, cutoff.cutoff_ms, cutoff.safe_cutoff_ms))
    }
}
