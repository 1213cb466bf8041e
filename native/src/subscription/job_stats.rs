//! The binding that collects a subscription's measurements of jobs.
use super::Subscription;
use pyo3::prelude::*;
use sprawl_core::delivery::job_stats::Durations;
use sprawl_core::delivery::outcomes::OutcomeKind;

/// The count of each bucket, and the sum in nanoseconds.
type Histogram = (Vec<u64>, u128);

/// The fields of `TaskCounts` in `sprawl/delivery/subscriptions/task_series.py`.
type TaskCounts = (String, [u64; OutcomeKind::ALL.len()], Histogram, bool, bool, bool);

fn histogram(durations: Durations) -> Histogram {
    (durations.counts.to_vec(), durations.sum_ns)
}

#[pymethods]
impl Subscription {
    fn take_job_stats(&self) -> Option<(u64, Histogram, Histogram)> {
        let stats = self.lock().take_job_stats()?;
        Some((stats.failed, histogram(stats.waits), histogram(stats.durations)))
    }

    fn take_task_stats(&self) -> Vec<TaskCounts> {
        let taken = self.lock().outcomes.tasks.take();
        taken
            .map(|(name, it)| {
                (
                    name,
                    it.outcomes,
                    histogram(it.durations),
                    it.is_unknown,
                    it.has_run,
                    it.has_unrecorded_failure,
                )
            })
            .collect()
    }
}
