//! The write rates of topics and slots, and the publish latency.
use super::LogActivity;
use pyo3::prelude::*;
use sprawl_core::log::WriteCounts;

/// Slot, records, bytes.
type PyWork = (u16, u64, u64);

#[pymethods]
impl LogActivity {
    fn topic_traffic(&self, now_ns: i64) -> Vec<(Option<String>, u64, u64)> {
        let log = &mut self.lock().edge.log;
        let (named, other) = log.activity.topic_traffic(now_ns, &log.storage.topics);
        let named = named.into_iter().map(|(name, total)| (Some(name), total));
        named.chain([(None, other)]).map(|(name, total)| (name, total.records, total.bytes)).collect()
    }

    fn busiest(
        &self,
        since: u64,
        looks_max: usize,
        count_max: usize,
        watched: Vec<String>,
    ) -> (Vec<(String, u64)>, u64) {
        let log = &self.lock().edge.log;
        log.storage.busiest_topics(since, looks_max, count_max, &watched, log.leadership())
    }

    fn take_work(&self, count_max: usize, record_bytes: u64) -> (Vec<PyWork>, Vec<PyWork>, (u64, u64)) {
        let log = &mut self.lock().edge.log;
        let taken = log.activity.take_slot_load(count_max, record_bytes.max(1), &log.replication.leadership);
        let plain = |slots: Vec<(u16, WriteCounts)>| {
            slots.into_iter().map(|(slot, work)| (slot, work.records, work.bytes)).collect()
        };
        let total = taken.led_total;
        (plain(taken.led), plain(taken.followed), (total.records, total.bytes))
    }

    fn publish_latency(&self) -> (Vec<u64>, u128) {
        let latency = &self.lock().edge.publish_latency;
        (latency.counts.to_vec(), latency.sum_ns)
    }
}
