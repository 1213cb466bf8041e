//! Counters and gauges.
use super::Engine;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use sprawl_core::delivery::outcomes::Destination;
use sprawl_core::edge::stats::Publishes;

#[pymethods]
impl Engine {
    fn stats<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let mut inner = self.lock();
        let now_ns = inner.edge.log.now_ns();
        inner.edge.log.expire(now_ns);
        let (log, stats) = (&inner.edge.log, inner.edge.stats);
        let counted = log.counters();
        let counters = PyDict::new(py);
        for (name, value) in [
            ("messages_received", counted.records),
            ("message_bytes", counted.value_bytes),
            ("batches", counted.batches),
            ("duplicates", counted.duplicates),
            ("dedup_lookups", log.storage.dedup.lookups.searched_count),
            ("dedup_false_positives", log.storage.dedup.lookups.false_positive_count),
            ("partitioner_mismatches", inner.edge.partitioner_mismatches.count),
            ("dedup_rejections", log.storage.dedup.rejected_count),
            ("evicted_messages", counted.evicted_records),
            ("history_evicted_records", log.retention.history_share.evicted_count),
            ("dropped_replies", log.outcome_budget.dropped_count(Destination::Reply)),
            ("retired_messages", counted.retired_records),
            ("slots_in_doubt", counted.possibly_lossy_elections),
            ("disk_behind", counted.backlog_rejections),
            ("disk_without_room", counted.disk_full_rejections),
            ("bytes_in", stats.bytes_in),
            ("bytes_out", stats.bytes_out),
            ("publish_requests", stats.publish_requests),
            ("fetch_requests", stats.fetch_requests),
            ("cold_requests", stats.cold_requests),
            ("refused_requests", stats.rejected_requests),
            ("malformed_requests", stats.malformed_requests),
            ("limited_publishes", stats.limited_publishes),
            ("forwarded_requests", stats.forwarded_requests),
            ("forwarded_publishes", stats.forwarded_publishes),
            ("misrouted_requests", stats.misrouted_requests),
            ("messages_delivered", stats.delivered_messages),
            ("retention_checks", log.retention.schedule.checked_count()),
            ("topic_names_scanned", log.topics().scanned_count()),
            ("route_cache_hits", log.routes.hits()),
            ("route_cache_misses", log.routes.misses()),
        ] {
            counters.set_item(name, value)?;
        }
        let gauges = PyDict::new(py);
        for (name, value) in [
            ("topics", log.topics().live() as u64),
            ("memory_bytes", log.storage.memory.ring().bytes_allocated() as u64),
            ("memory_bytes_max", log.storage.memory.ring().bytes_max() as u64),
            ("log_bytes", log.storage.memory.ring().head_lsn() - log.storage.memory.ring().memory_tail()),
            ("head_lsn", log.storage.memory.ring().head_lsn()),
            ("memory_tail", log.storage.memory.ring().memory_tail()),
            ("messages", log.partitions().total_message_count(log.topics())),
            ("route_cache_size", log.routes.len() as u64),
            ("route_cache_capacity", log.routes.capacity() as u64),
            ("dedup_keys", log.storage.dedup.key_count() as u64),
            ("dedup_job_ids", log.storage.dedup.job_ids.count() as u64),
            ("dedup_excess_producers", log.storage.dedup.excess_producers.count() as u64),
            ("dedup_memory_bytes", log.storage.dedup.bytes() as u64),
            ("dedup_capacity_used_percent", log.storage.dedup.used_percent() as u64),
            ("history_bytes", log.retention.history_share.stored_bytes),
            ("history_pending_bytes", log.outcome_budget.waiting_bytes(Destination::History) as u64),
            ("buffered_bytes", inner.edge.buffered() as u64),
            ("unsent_bytes", inner.edge.unsent.used()),
            ("held_answers_bytes", inner.edge.held_response_bytes() as u64),
            ("moved_messages", log.partitions().disk_records()),
            ("cold_messages", log.partitions().cloud_records()),
            ("unsynced_messages", log.storage.disk.unsynced_records(log.partitions())),
            ("unsynced_bytes", log.storage.disk.unsynced_bytes(&log.storage.memory)),
        ] {
            gauges.set_item(name, value)?;
        }
        let result = PyDict::new(py);
        result.set_item("counters", counters)?;
        result.set_item("gauges", gauges)?;
        Ok(result)
    }

    fn complete_publishes(&self, count: u64, started_ns: i64, now_ns: i64) {
        self.lock().edge.publish_latency.complete(Publishes { started_ns, count }, now_ns);
    }
}
