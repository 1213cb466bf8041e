//! Bindings that find the history records of purged jobs.
use super::Engine;
use crate::codec::batch_error;
use pyo3::prelude::*;
use sprawl_core::delivery::outcomes::{HistorySearch, purged_below};

/// Ranges of offsets, the first offset to keep, and whether a record is undecided.
type PyPurgedRecords = (Vec<(u64, u64)>, Option<u64>, bool);

#[pymethods]
impl Engine {
    fn purged_below(&self, partition_id: (u64, u16)) -> Option<u64> {
        purged_below(&self.lock().edge.log, partition_id)
    }

    fn history_topics(&self) -> Vec<String> {
        let log = &self.lock().edge.log;
        let histories = log.topics().created_after(None).filter(|topic| {
            topic.name.ends_with(b".history") && topic.deleted_ns == 0 && topic.active_mirror().is_none()
        });
        histories.map(|topic| topic.name_str().to_owned()).collect()
    }

    fn find_purged_history(
        &self,
        partition_id: (u64, u16),
        batches: &[u8],
        offsets: (u64, u64),
        gone_topic_ids: Vec<u64>,
        gone_before_ms: i64,
    ) -> PyResult<PyPurgedRecords> {
        let search = HistorySearch { partition_id, gone_topic_ids: &gone_topic_ids, gone_before_ms };
        let found = search.find(&self.lock().edge.log, batches, offsets.0..offsets.1).map_err(batch_error)?;
        let ranges = found.ranges.iter().map(|range| (range.start, range.end)).collect();
        Ok((ranges, found.first_kept, found.has_undecided))
    }
}
