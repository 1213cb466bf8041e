//! Bindings that pass a subscription's outcomes to their destinations in batches.
use super::Subscription;
use crate::named_tuples::ReadRequest;
use crate::reader::{Page, read_request};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::delivery::outcomes::{self, Destination, history_batches};
use sprawl_core::delivery::subscription::Subscription as Core;
use sprawl_core::job_batches::report::Reports;

/// The outcomes of one step of a destination, and their size.
const STEP_COUNT_MAX: usize = 4_096;
const STEP_BYTES_MAX: usize = 1024 * 1024;

/// The fields of the class in `sprawl/delivery/rpc/messages.py`.
type DeliveredJob = (i64, Option<String>, Option<String>, u64, Option<String>);

#[pyclass(frozen, module = "sprawl._native")]
pub struct PendingOutcomes {
    inner: outcomes::PendingOutcomes,
}

#[pymethods]
impl PendingOutcomes {
    fn __len__(&self) -> usize {
        self.inner.count()
    }

    #[getter]
    fn is_full(&self) -> bool {
        self.inner.is_full
    }

    fn history_batches<'py>(
        &self,
        py: Python<'py>,
        subscription: &Subscription,
        name: &str,
        topic: &str,
    ) -> Vec<(u16, Bound<'py, PyBytes>)> {
        let engine = subscription.engine.get().lock();
        let batches = history_batches(&engine.edge.log, (subscription.id, name), topic, &self.inner);
        drop(engine);
        let encode = |(partition, builder): (u16, sprawl_core::batch::Builder)| {
            let mut bytes = Vec::new();
            builder.finish_into(&mut bytes, 0, 0, None);
            (partition, PyBytes::new(py, &bytes))
        };
        batches.into_iter().map(encode).collect()
    }

    fn member_reports(&self, subscription_id: u64) -> Vec<(u16, Vec<u8>)> {
        Reports::of_outcomes(&self.inner, subscription_id).finish()
    }

    fn replies<'py>(&self, py: Python<'py>) -> Vec<(String, String, Bound<'py, PyBytes>)> {
        let replies = self.inner.iter().filter_map(|(_, outcome)| {
            let (topic, id) = std::str::from_utf8(outcome.job.reply_to).ok()?.rsplit_once('/')?;
            Some((topic.to_owned(), id.to_owned(), PyBytes::new(py, outcome.output.json)))
        });
        replies.collect()
    }
}

#[pymethods]
impl Subscription {
    fn waiting_destinations(&self) -> Vec<&'static str> {
        let Core { outcomes, partitions, .. } = &mut *self.lock();
        outcomes.waiting_destinations(partitions).map(Destination::name).collect()
    }

    #[pyo3(signature = (destination, count_max = STEP_COUNT_MAX))]
    fn pending_outcomes(&self, destination: &str, count_max: usize) -> PyResult<PendingOutcomes> {
        let found = Destination::ALL.into_iter().find(|it| it.name() == destination);
        let found =
            found.ok_or_else(|| PyValueError::new_err(format!("unknown destination {destination}")))?;
        let Core { outcomes, partitions, .. } = &mut *self.lock();
        let inner = outcomes.pending(partitions, found, count_max, STEP_BYTES_MAX);
        Ok(PendingOutcomes { inner })
    }

    fn awaits_history(&self, position: (u64, u16, u64)) -> bool {
        let state = self.lock();
        let progress = state.partitions.progress_in((position.0, position.1));
        progress.is_some_and(|it| {
            it.outcomes.offsets_awaiting(Destination::History).any(|offset| offset == position.2)
        })
    }

    fn delivered_job(&self, position: (u64, u16, u64)) -> Option<DeliveredJob> {
        let state = self.lock();
        let job = state.partitions.delivered_job((position.0, position.1), position.2)?;
        let text = |bytes: &[u8]| str::from_utf8(bytes).ok().map(str::to_owned);
        let [id, task] = [job.id, job.task].map(|it| text(it).filter(|it| !it.is_empty()));
        Some((job.append_ns, id, job.key.and_then(text), job.publisher, task))
    }

    fn remove_outcomes(&self, pending: &PendingOutcomes) {
        self.lock().remove_outcomes(&pending.inner);
    }

    fn count_rejected_history(&self, pending: &PendingOutcomes, count: u64) {
        let mut engine = self.engine.get().lock();
        let Core { outcomes, partitions, .. } = &mut *self.lock();
        outcomes.count_rejected_history(&mut engine.edge.log, partitions, &pending.inner, count);
    }

    fn resolve_outcomes(&self, page: Option<&Page>) -> (usize, Option<ReadRequest>) {
        let engine = self.engine.get().lock();
        let page = page.map(|page| &*page.inner);
        let (count, want) = self.lock().resolve_outcomes(&engine.edge.log, page);
        (count, want.as_ref().map(read_request))
    }

    fn store_history_with_progress(&self, name: String, topic: &str) {
        let engine = self.engine.get().lock();
        self.lock().outcomes.store_history_with_progress(&engine.edge.log, name, topic);
    }

    #[getter]
    fn history_dropped(&self) -> u64 {
        self.lock().partitions.history_dropped()
    }

    fn take_history_dropped(&self) -> u64 {
        self.lock().outcomes.take_history_dropped()
    }
}
