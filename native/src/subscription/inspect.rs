//! Bindings that look up, list and count the delivery states of messages.
use super::Subscription;
use crate::named_tuples::{DeliverySummary, ListedRecord, ListingStep, ReadRequest, RecordState};
use crate::reader::{Page, read_request};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sprawl_core::delivery::progress::{self, DeliveryState};
use sprawl_core::delivery::subscription::{self as core, ConsumerLeases, ListRequest, PartitionId};

fn parse_state(name: &str) -> PyResult<DeliveryState> {
    match name {
        "waiting" => Ok(DeliveryState::Waiting),
        "delayed" => Ok(DeliveryState::Delayed),
        "blocked" => Ok(DeliveryState::Blocked),
        "leased" => Ok(DeliveryState::Leased),
        "dead_lettered" => Ok(DeliveryState::Dead),
        _ => Err(PyValueError::new_err(format!("{name} is not the state of an unsettled message"))),
    }
}

fn flatten(((topic_id, partition), offset): (PartitionId, u64)) -> (u64, u16, u64) {
    (topic_id, partition, offset)
}

fn record_state(
    position: (PartitionId, u64),
    state: progress::RecordState,
    subscription: &core::Subscription,
) -> RecordState {
    RecordState {
        position: flatten(position),
        name: state.name,
        attempts: state.attempts,
        until_ns: state.until_ns,
        leased_ns: state.leased_ns,
        blocker: state.blocker,
        last_error: subscription.partitions.last_error(position.0, position.1).unwrap_or_default().into(),
        cause: state.settlement.map_or("", progress::Settlement::name),
    }
}

#[pymethods]
impl Subscription {
    fn partition_totals(&self) -> Vec<(PartitionId, (u64, u64, u64, u64))> {
        let state = self.lock();
        let totals = state.partitions.partition_totals();
        totals.map(|(id, it)| (id, (it.dead, it.lost, it.dropped, it.filtered))).collect()
    }

    fn message_state(
        &self,
        position: (u64, u16, u64),
        key: Option<&[u8]>,
        due_ns: Option<i64>,
        now_ns: i64,
    ) -> Option<(RecordState, Vec<u64>)> {
        let (id, offset) = ((position.0, position.1), position.2);
        let inner = self.engine.get().lock();
        let subscription = &*self.lock();
        let (state, unreplayed) = subscription.state_of(id, offset, key, due_ns, now_ns)?;
        let state = subscription.partitions.with_replacement(&inner.edge.log, (id, offset), state);
        Some((record_state((id, offset), state, subscription), unreplayed))
    }

    fn list_messages(
        &self,
        wanted: (Option<String>, Option<Vec<u8>>, Option<String>),
        start: (u64, u16, u64),
        count_max: usize,
        page: Option<&Page>,
        now_ns: i64,
    ) -> PyResult<ListingStep> {
        let (state, key) = (wanted.0.as_deref().map(parse_state).transpose()?, wanted.1.as_deref());
        let (task, start) = (wanted.2.as_deref(), ((start.0, start.1), start.2));
        let request = ListRequest { key, task, state, start, count_max, now_ns };
        let inner = self.engine.get().lock();
        let subscription = &*self.lock();
        let mut step = subscription.list(&inner.edge.log, &request, page.map(|page| &page.inner));
        let previews = step.records.iter_mut().map(|record| std::mem::take(&mut record.preview)).collect();
        let ids = step.records.iter_mut().map(|it| (it.publisher_id.take(), it.origin_id.take())).collect();
        let tasks = step.records.iter_mut().map(|record| record.task.take()).collect();
        let records = step.records.into_iter().map(|record| ListedRecord {
            state: record_state(record.position, record.state, subscription),
            topic: record.topic,
            timestamp_ms: record.timestamp_ms,
            key: record.key,
        });
        Ok(ListingStep {
            records: records.collect(),
            next_position: step.next.map(flatten),
            want: step.want.as_ref().map(read_request),
            is_complete: !step.is_partial,
            previews,
            ids,
            tasks,
        })
    }

    fn locate_delays(&self, page: Option<&Page>) -> (bool, Option<ReadRequest>) {
        let inner = self.engine.get().lock();
        let step = self.lock().partitions.locate_delays(&inner.edge.log, page.map(|page| &page.inner));
        step.map_or_else(|want| (false, Some(read_request(&want))), |is_done| (is_done, None))
    }

    fn summarize(
        &self,
        partitions: (usize, usize),
        consumers_max: usize,
        leases_max: usize,
        now_ns: i64,
    ) -> DeliverySummary {
        let inner = self.engine.get().lock();
        let subscription = &*self.lock();
        let summary = subscription.summarize(&inner.edge.log, partitions.0..partitions.1, leases_max, now_ns);
        let mut consumers: Vec<_> = summary.consumers.into_iter().collect();
        consumers.sort_by_cached_key(|(_, leases)| leases.oldest.iter().min().copied());
        let lease = |(_, id, offset)| {
            Some(record_state(
                (id, offset),
                subscription.state_of(id, offset, None, None, now_ns)?.0,
                subscription,
            ))
        };
        let describe = |(consumer, leases): (u32, ConsumerLeases)| {
            (consumer, leases.count, leases.oldest.into_sorted_vec().into_iter().filter_map(lease).collect())
        };
        DeliverySummary {
            waiting: summary.waiting,
            delayed: summary.counts.delayed,
            retrying: summary.counts.retrying,
            blocked: summary.counts.blocked,
            leased: summary.counts.leased,
            dead_lettered: summary.counts.dead,
            unread_delayed: summary.unread_delayed,
            is_exact: !summary.is_estimate,
            next_due_ns: summary.counts.next_due_ns,
            last_due: summary.last_due.iter().map(|(topic_id, last)| (*topic_id, *last)).collect(),
            blocker: summary
                .blocker
                .map(|it| (record_state(it.position, it.state, subscription), it.blocked_count)),
            consumers: consumers.into_iter().take(consumers_max).map(describe).collect(),
            throttled_keys: summary.throttled_keys,
            has_too_many_keys: summary.has_too_many_keys,
        }
    }
}
