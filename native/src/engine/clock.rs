//! The log's time, and the downtime that does not count towards retention.
use super::LogClock;
use pyo3::prelude::*;

#[pymethods]
impl LogClock {
    fn set_lead(&self, lead_ns: i64) {
        let clock = &mut self.lock().edge.log.storage.clock;
        (clock.ahead_of_wall_ns, clock.behind_wall_ns) = (lead_ns.max(0), lead_ns.saturating_neg().max(0));
    }

    fn add_downtime(&self, start_ns: i64, end_ns: i64) {
        self.lock().edge.log.storage.add_downtime(start_ns, end_ns);
    }

    fn newest_ns(&self) -> i64 {
        self.lock().edge.log.now_ns()
    }

    fn downtime(&self) -> Vec<(i64, i64)> {
        self.lock().edge.log.storage.clock.downtime.spans().to_vec()
    }

    fn kept_until(&self, since_ns: i64, until_ns: i64) -> i64 {
        self.lock().edge.log.storage.clock.downtime.kept_until(since_ns, until_ns)
    }
}
