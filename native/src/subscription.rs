//! Python bindings for subscriptions. Each call handles a batch of messages or acknowledgements.
mod acks;
pub mod consumer_queues;
pub mod consumer_requests;
mod dead_letters;
mod erasure;
mod heartbeats;
mod inspect;
mod job_batches;
mod job_stats;
mod key_limits;
pub mod outcomes;
pub mod progress_records;
mod replaced;
mod settled;

pub use acks::{AckRequest, ForwardedAcks};
pub use dead_letters::{DeadLetterBatch, DeadLetterCopier, DeadLetterStep};

use crate::engine::Engine;
use crate::errors::to_py;
use crate::named_tuples::PendingDeadLetter;
use crate::reader::{Page, read_request};
use crate::record_read::{LoadedRecords, RecordRead};
use progress_records::{ProgressWrite, append};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::delivery::ack_id::{ACK_KEY_LEN, AckKeys};
use sprawl_core::delivery::progress::{CancelResult, Cause, Policy, Progress};
use sprawl_core::delivery::subscription::{self as core, Counts, KeyReport, PartitionId, Read, RecordKind};
use sprawl_core::disk::SlotBits;
use sprawl_core::edge::Edge;
use sprawl_core::read::query_params::{self, From};
use sprawl_core::read::reader::Filter;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Signs and verifies ack ids.
#[pyclass(frozen, module = "sprawl._native")]
pub struct AckSeal {
    keys: Mutex<AckKeys>,
}

/// Key number and key material.
type PyAckKey = (u8, [u8; ACK_KEY_LEN]);

fn ack_keys(keys: &[PyAckKey]) -> PyResult<AckKeys> {
    if keys.is_empty() {
        return Err(PyValueError::new_err("ack ids need a key"));
    }
    Ok(AckKeys::new(keys))
}

#[pymethods]
impl AckSeal {
    #[new]
    fn new(keys: Vec<PyAckKey>) -> PyResult<Self> {
        Ok(Self { keys: Mutex::new(ack_keys(&keys)?) })
    }

    #[pyo3(name = "use")]
    fn use_keys(&self, keys: Vec<PyAckKey>) -> PyResult<()> {
        *self.lock() = ack_keys(&keys)?;
        Ok(())
    }
}

impl AckSeal {
    fn lock(&self) -> MutexGuard<'_, AckKeys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct Subscription {
    engine: Py<Engine>,
    id: u64,
    /// Slot that stores the records; `None` for the legacy layout, unprefixed in slot 0.
    slot: Option<u16>,
    /// Nonzero if sharded. Each partition's progress is then stored in that partition's slot.
    revision: u32,
    /// Whether consumers acknowledge explicitly. Otherwise leases do not survive a leader change.
    consumers_settle: bool,
    seal: Py<AckSeal>,
    inner: Mutex<core::Subscription>,
    /// The counters at the last call of `take_counts`.
    reported: Mutex<Counts>,
}

/// An immutable set of slots that many subscriptions can share.
#[pyclass(frozen, module = "sprawl._native")]
pub struct SlotSet {
    bits: Arc<SlotBits>,
}

#[pymethods]
impl SlotSet {
    #[new]
    #[allow(clippy::large_types_passed_by_value)] // PyO3 makes the array
    fn new(bits: SlotBits) -> Self {
        Self { bits: Arc::new(bits) }
    }
}

/// Encodes slots as a little-endian bitset without trailing zero bytes.
fn slot_bits(py: Python<'_>, slots: impl IntoIterator<Item = u16>) -> Bound<'_, PyBytes> {
    let mut bits = Vec::new();
    for slot in slots {
        let at = usize::from(slot / 8);
        bits.resize(bits.len().max(at + 1), 0);
        bits[at] |= 1 << (slot % 8);
    }
    PyBytes::new(py, &bits)
}

/// Slot, partition, progress and leases.
type PySnapshot<'py> = (u16, PartitionId, Bound<'py, PyBytes>, Bound<'py, PyBytes>);

/// The fields of a [`KeyReport`].
type PyKeyReport = (u64, Vec<u16>, i64, Vec<(i64, u64)>);

/// Backlog and lag of a subscription in one partition.
#[pyclass(frozen, get_all, module = "sprawl._native")]
pub struct PartitionStats {
    topic: String,
    topic_id: u64,
    partition: u16,
    floor: u64,
    end: u64,
    behind: u64,
    backlog: u64,
    is_counted: bool,
    in_flight: u64,
    waiting: u64,
    delayed: u64,
    held: u64,
    dead: u64,
    bytes: u64,
    oldest_ns: Option<i64>,
    is_dated: bool,
    until_ns: Option<i64>,
}

impl Subscription {
    fn lock(&self) -> MutexGuard<'_, core::Subscription> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn cancel_result_name(result: CancelResult) -> &'static str {
    match result {
        CancelResult::Cancelled => "cancelled",
        CancelResult::Uncertain => "uncertain",
        CancelResult::Stopping => "stopping",
        CancelResult::Settled => "settled",
        CancelResult::LimitReached => "limit",
    }
}

/// Decodes stored progress. With a lease record, its leases stay valid.
fn decode(state: &[u8], leases: Option<&[u8]>) -> Progress {
    let decoded = leases.map_or_else(|| Progress::decode(state), |leases| Progress::inherit(state, leases));
    decoded.unwrap_or_else(|| Progress::invalid(state))
}

#[pymethods]
impl Subscription {
    #[new]
    #[pyo3(signature = (engine, id, topics, *, slot, consumers_settle, dead_letter, ack_seal, in_flight_max, by_key, retry_ns, attempts_max, drops_oldest, headers, is_fair = false, in_flight_per_key_max = 0, key_interval_ns = 0, revision = 0, redrive_topic = None, has_history = false, is_sqs_queue = false))]
    #[allow(clippy::too_many_arguments, clippy::fn_params_excessive_bools)] // keyword-only settings
    fn new(
        engine: Py<Engine>,
        id: u64,
        topics: Vec<String>,
        slot: Option<u16>,
        consumers_settle: bool,
        dead_letter: String,
        ack_seal: Py<AckSeal>,
        in_flight_max: usize,
        by_key: bool,
        retry_ns: Vec<i64>,
        attempts_max: u16,
        drops_oldest: bool,
        headers: Vec<(String, String)>,
        is_fair: bool,
        in_flight_per_key_max: usize,
        key_interval_ns: i64,
        revision: u32,
        redrive_topic: Option<String>,
        has_history: bool,
        is_sqs_queue: bool,
    ) -> Self {
        let policy = Policy {
            in_flight_max,
            by_key,
            retry_ns,
            attempts_max,
            drops_oldest,
            is_fair,
            in_flight_per_key_max,
            key_interval_ns,
            has_outcomes: true,
            has_history,
            is_sqs_queue,
            ..Policy::default()
        };
        let headers = headers.into_iter().map(|(name, value)| (name.into_bytes(), value.into_bytes()));
        let filter = Filter { key: None, headers: headers.collect() };
        let mut subscription = core::Subscription::new(id, topics, dead_letter, policy, filter)
            .with_redrive_topic(redrive_topic);
        if revision > 0 {
            subscription = subscription.sharded();
        }
        subscription.adopt_all(&engine.get().lock().edge.log);
        let (inner, reported) = (Mutex::new(subscription), Mutex::default());
        Self { engine, id, slot, revision, consumers_settle, seal: ack_seal, inner, reported }
    }

    fn set_delay(&self, delay_ns: i64) {
        self.lock().set_delay(delay_ns);
    }

    fn seek(&self, start: &str, now_ns: i64) -> PyResult<()> {
        let start = query_params::from(start, now_ns).map_err(to_py)?;
        let mut inner = self.engine.get().lock();
        let (log, subscription) = (&mut inner.edge.log, &mut self.lock());
        let done = match start {
            From::Start(start) => subscription.seek(log, start),
            From::Cursor(entries) => subscription.resume(log, &entries),
        };
        done.map_err(to_py)
    }

    fn seek_in(&self, offsets: Vec<(String, u16, u64)>) -> PyResult<()> {
        let mut inner = self.engine.get().lock();
        self.lock().seek_in(&mut inner.edge.log, &offsets).map_err(to_py)
    }

    fn serve(
        &self,
        slots: &SlotSet,
        states: Vec<(PartitionId, Vec<u8>, Option<Vec<u8>>)>,
    ) -> PyResult<Vec<PartitionId>> {
        if self.revision == 0 {
            return Err(PyValueError::new_err("this subscription is not sharded"));
        }
        let states: Vec<_> =
            states.into_iter().map(|(id, state, leases)| (id, decode(&state, leases.as_deref()))).collect();
        let invalid =
            states.iter().filter(|(_, progress)| progress.is_invalid()).map(|(id, _)| *id).collect();
        let inner = self.engine.get().lock();
        self.lock().serve(&inner.edge.log, Arc::clone(&slots.bits), states);
        Ok(invalid)
    }

    fn serves(&self, partition_id: PartitionId) -> bool {
        self.lock().partitions.serves(partition_id)
    }

    fn snapshot<'py>(&self, py: Python<'py>) -> Vec<PySnapshot<'py>> {
        let convert = |(slot, partition_id, state, leases): (u16, PartitionId, Vec<u8>, Option<Vec<u8>>)| {
            (slot, partition_id, PyBytes::new(py, &state), PyBytes::new(py, &leases.unwrap_or_default()))
        };
        self.lock().snapshot().map(convert).collect()
    }

    #[pyo3(signature = (revision, besides, now_ns))]
    fn write_starts(&self, revision: u32, besides: Option<&Self>, now_ns: i64) -> PyResult<()> {
        let kept: Vec<_> = self.lock().snapshot().collect();
        let is_new = |partition_id: PartitionId| {
            besides.is_none_or(|known| !known.lock().partitions.serves(partition_id))
        };
        let start = |(_, (topic_id, partition), state, _)| {
            self.record(self.slot, revision, (RecordKind::Progress, topic_id, partition, Some(state)))
        };
        let records: Vec<_> =
            kept.into_iter().filter(|(_, partition_id, ..)| is_new(*partition_id)).map(start).collect();
        append(&mut self.engine.get().lock().edge.log, self.slot(), &records, now_ns).map_err(to_py)
    }

    #[getter]
    fn slots(&self) -> Vec<u16> {
        self.lock().partitions.slots().into_iter().collect()
    }

    #[getter]
    fn has_remote(&self) -> bool {
        self.revision > 0 && self.lock().partitions.remote_slots().next().is_some()
    }

    #[getter]
    fn remote_slots<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        slot_bits(py, self.lock().partitions.remote_slots())
    }

    fn take_remote_updates<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        let mut inner = self.engine.get().lock();
        slot_bits(py, self.lock().take_remote_updates(&mut inner.edge.log))
    }

    fn in_flight_by_consumer(&self) -> Vec<(u32, u64, u64)> {
        self.lock().in_flight.iter().collect()
    }

    fn seek_positions(&self) -> Vec<(u16, core::Position)> {
        self.lock().partitions.seek_positions().collect()
    }

    fn seek_to(&self, positions: Vec<core::Position>) {
        let now_ns = self.engine.get().lock().edge.log.now_ns();
        self.lock().seek_to(&positions, now_ns);
    }

    #[getter]
    fn fenced_topics(&self) -> Vec<u64> {
        let core::Subscription { fences, partitions, .. } = &mut *self.lock();
        fences.fenced_topics(partitions).collect()
    }

    fn key_reports(&self, topic_ids: Vec<u64>, keys_max: usize, now_ns: i64) -> Vec<PyKeyReport> {
        let mut inner = self.engine.get().lock();
        let core::Subscription { fences, partitions, .. } = &*self.lock();
        let keys_max = keys_max / topic_ids.len().max(1);
        topic_ids
            .into_iter()
            .filter_map(|id| fences.key_report(&mut inner.edge.log, partitions, id, keys_max, now_ns))
            .filter(|report| !report.partitions.is_empty())
            .map(|report| (report.topic_id, report.partitions, report.until_ns, report.keys))
            .collect()
    }

    fn key_locks(&self) -> Vec<PyKeyReport> {
        let inner = self.engine.get().lock();
        let core::Subscription { fences, partitions, .. } = &mut *self.lock();
        let locks = fences.locks.report(&inner.edge.log, partitions).into_iter();
        locks.map(|report| (report.topic_id, report.partitions, report.until_ns, report.keys)).collect()
    }

    fn coordinate(&self, allows_suspects: bool, reports: Vec<PyKeyReport>, is_owner: bool, locks_epoch: u64) {
        let report =
            |(topic_id, partitions, until_ns, keys)| KeyReport { topic_id, partitions, until_ns, keys };
        let subscription = &mut *self.lock();
        subscription.isolation.is_paused = !allows_suspects;
        subscription.key_rates.set_remote_owner(!is_owner);
        subscription.fences.set_key_reports(
            &mut subscription.partitions,
            reports.into_iter().map(report).collect(),
            is_owner,
            locks_epoch,
        );
    }

    fn take_key_usage(&self) -> Vec<u8> {
        self.lock().key_rates.take_usage()
    }

    fn add_key_usage(&self, usage: &[u8], now_ns: i64) {
        self.lock().key_rates.add_usage(usage, now_ns);
    }

    fn key_rate_updates(&self, version: u64) -> (Vec<u8>, u64) {
        self.lock().key_rates.updates_since(version)
    }

    fn apply_key_rate_updates(&self, updates: &[u8], now_ns: i64) {
        self.lock().key_rates.apply_updates(updates, now_ns);
    }

    #[getter]
    fn has_suspects(&self) -> bool {
        let core::Subscription { isolation, partitions, .. } = &*self.lock();
        isolation.has_suspects(partitions)
    }

    #[getter]
    fn leased_until_ns(&self) -> i64 {
        self.lock().partitions.leased_until_ns()
    }

    fn take_freed(&self) -> bool {
        self.lock().take_freed()
    }

    fn reads(&self, topic: &str, partition: u16) -> bool {
        let inner = self.engine.get().lock();
        self.lock().partitions.includes(&inner.edge.log, topic, partition)
    }

    fn cursor(&self, topic: &str, partition: u16) -> Option<u64> {
        let inner = self.engine.get().lock();
        self.lock().partitions.cursor(&inner.edge.log, topic, partition)
    }

    fn restore(&self, topic_id: u64, partition: u16, state: &[u8]) -> bool {
        let progress = decode(state, None);
        let is_valid = !progress.is_invalid();
        let inner = self.engine.get().lock();
        self.lock().restore(&inner.edge.log, topic_id, partition, progress);
        is_valid
    }

    fn inherit(&self, topic_id: u64, partition: u16, state: &[u8], leases: &[u8]) -> bool {
        let progress = decode(state, Some(leases));
        let is_valid = !progress.is_invalid();
        let inner = self.engine.get().lock();
        self.lock().restore(&inner.edge.log, topic_id, partition, progress);
        is_valid
    }

    fn follow(&self, topic_id: u64, partition: u16, state: &[u8]) -> bool {
        let progress = decode(state, None);
        let is_valid = !progress.is_invalid();
        let mut inner = self.engine.get().lock();
        self.lock().follow(&mut inner.edge.log, topic_id, partition, progress);
        is_valid
    }

    fn mark_all_dirty(&self) {
        self.lock().mark_all_dirty();
    }

    fn mark_dirty(&self, partition_id: PartitionId) {
        self.lock().mark_dirty(partition_id);
    }

    fn kept_from(&self, partition_id: PartitionId) -> Option<u64> {
        self.lock().partitions.progress_in(partition_id).map(Progress::kept_from)
    }

    fn mark_start_positions(&self) {
        self.lock().partitions.mark_start_positions();
    }

    fn start_position(&self, partition_id: PartitionId) -> Option<u64> {
        self.lock().partitions.start_position(partition_id)
    }

    #[staticmethod]
    fn unmatched_ranges(
        workers: Vec<Py<Self>>,
        partition_id: PartitionId,
        first: u64,
        end: u64,
        count_max: usize,
    ) -> (Vec<(u64, u64)>, Option<u64>) {
        let Some(worker) = workers.first() else { return (vec![(first, end)], None) };
        let inner = worker.get().engine.get().lock();
        let removed = inner.edge.log.storage.settled.of(partition_id.0, partition_id.1);
        let states: Vec<_> = workers.iter().map(|it| it.get().lock()).collect();
        let progress: Vec<_> =
            states.iter().filter_map(|it| it.partitions.progress_in(partition_id)).collect();
        let (ranges, next) = Progress::unmatched_ranges(&progress, first..end, removed, count_max);
        (ranges.into_iter().map(|range| (range.start, range.end)).collect(), next)
    }

    fn backlog_in(&self, partition_id: PartitionId) -> Option<(u64, bool)> {
        let inner = self.engine.get().lock();
        self.lock().partitions.backlog_in(&inner.edge.log, partition_id)
    }

    fn settled_ranges(
        &self,
        partition_id: PartitionId,
        first: u64,
        count_max: usize,
    ) -> (Vec<(u64, u64)>, Option<u64>) {
        let inner = self.lock();
        let found = inner.partitions.progress_in(partition_id).map(|it| it.settled_ranges(first, count_max));
        let (ranges, next) = found.unwrap_or_default();
        (ranges.into_iter().map(|range| (range.start, range.end)).collect(), next)
    }

    fn cancel(
        &self,
        partition_id: PartitionId,
        offset: u64,
        key: Option<&[u8]>,
        due_ns: Option<i64>,
        now_ns: i64,
    ) -> Option<&'static str> {
        self.lock().cancel(partition_id, offset, key, due_ns, now_ns).map(cancel_result_name)
    }

    fn promote(&self, partition_id: PartitionId, offset: u64, due_ns: Option<i64>, now_ns: i64) -> bool {
        self.lock().promote(partition_id, offset, due_ns, now_ns)
    }

    fn promote_retries(&self, start: (u64, u16, u64), now_ns: i64) -> (usize, Option<(u64, u16, u64)>) {
        let (count, next) = self.lock().promote_retries(((start.0, start.1), start.2), now_ns);
        (count, next.map(|((topic_id, partition), offset)| (topic_id, partition, offset)))
    }

    #[pyo3(signature = (now_ns, until_ns, partition_ids = None))]
    fn mark_recovered(&self, now_ns: i64, until_ns: i64, partition_ids: Option<Vec<PartitionId>>) {
        let inner = self.engine.get().lock();
        self.lock().partitions.mark_recovered(&inner.edge.log, partition_ids.as_deref(), now_ns, until_ns);
    }

    fn park_dead(&self, is_parked: bool) -> bool {
        self.lock().park_dead(is_parked)
    }

    fn prolong_leases(&self, until_ns: i64) {
        self.lock().prolong_leases(until_ns);
    }

    fn set_seeks(&self, seeks: u32) {
        self.lock().partitions.set_seeks(seeks);
    }

    fn is_ahead(&self, topic_id: u64, partition: u16, offset: u64) -> bool {
        let inner = self.engine.get().lock();
        self.lock().partitions.is_ahead(&inner.edge.log, topic_id, partition, offset)
    }

    fn states<'py>(&self, py: Python<'py>) -> Vec<(u64, u16, Bound<'py, PyBytes>)> {
        let states = self.lock().states();
        states
            .into_iter()
            .map(|(topic, partition, state)| (topic, partition, PyBytes::new(py, &state)))
            .collect()
    }

    fn adopt(&self, topics: Vec<u32>) -> Vec<u32> {
        let mut inner = self.engine.get().lock();
        let mut state = self.lock();
        topics.into_iter().flat_map(|topic| state.adopt(&mut inner.edge.log, topic)).collect()
    }

    fn hold(&self) {
        let mut inner = self.engine.get().lock();
        self.lock().hold(&mut inner.edge.log);
    }

    fn advance_hold(&self) -> bool {
        let mut inner = self.engine.get().lock();
        self.lock().advance_hold(&mut inner.edge.log, self.slot())
    }

    fn release_hold(&self) {
        let mut inner = self.engine.get().lock();
        self.lock().release_hold(&mut inner.edge.log);
    }

    #[getter]
    fn handles(&self) -> Vec<u32> {
        self.lock().partitions.handles().collect()
    }

    #[getter]
    fn awaited(&self) -> Vec<String> {
        self.lock().selector.awaited().cloned().collect()
    }

    #[getter]
    fn want<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let read = self.lock().reads.want().cloned();
        let convert = |read| match read {
            Read::Page(want) => read_request(&want).into_bound_py_any(py),
            Read::Records(inner) => RecordRead { inner }.into_bound_py_any(py),
        };
        read.map(convert).transpose()
    }

    fn feed(&self, result: &Bound<'_, PyAny>) -> PyResult<()> {
        if let Ok(records) = result.cast::<LoadedRecords>() {
            if let Some(loaded) = records.get().take() {
                self.lock().feed_records(loaded);
            }
            return Ok(());
        }
        let page = Arc::clone(&result.cast::<Page>()?.get().inner);
        let inner = self.engine.get().lock();
        self.lock().feed(&inner.edge.log, page);
        Ok(())
    }

    #[getter]
    fn has_unscanned(&self) -> bool {
        self.lock().has_unscanned()
    }

    fn scan_ahead(&self, now_ns: i64) {
        let mut inner = self.engine.get().lock();
        let Edge { log, clock, encoded, .. } = &mut inner.edge;
        self.lock().scan_ahead(log, (clock, encoded, &self.seal.get().lock()), now_ns);
    }

    #[getter]
    fn has_page(&self) -> bool {
        self.lock().reads.has_page()
    }

    fn release_page(&self) {
        self.lock().reads.release_page();
    }

    fn credit(&self, consumer: u32, messages_max: u64, bytes_max: u64) -> (i64, i64) {
        self.lock().in_flight.credit(consumer, messages_max, bytes_max)
    }

    fn ack_all(&self, consumer: u32) {
        self.lock().ack_all(consumer);
    }

    fn follow_clock(&self) {
        let lag_ns = self.engine.get().lock().edge.log.storage.clock.behind_wall_ns;
        self.lock().set_clock_lag(lag_ns);
    }

    #[getter]
    fn due_ns(&self) -> i64 {
        self.lock().due_ns()
    }

    fn dead(&self, count_max: usize) -> Vec<PendingDeadLetter> {
        let dead = self.lock().dead(count_max);
        let tuple = |dead: core::Dead| PendingDeadLetter {
            topic_id: dead.topic_id,
            partition: dead.partition,
            offset: dead.offset,
            attempts: dead.attempts,
            is_terminated: dead.cause == Cause::Terminated,
        };
        dead.into_iter().map(tuple).collect()
    }

    #[getter]
    fn has_pending_progress(&self) -> bool {
        self.lock().partitions.has_pending_progress()
    }

    fn drop_pending_progress(&self) {
        self.lock().drop_pending_progress();
    }

    /// Appends tombstones for all persisted progress.
    fn forget(&self, now_ns: i64) -> PyResult<()> {
        let mut inner = self.engine.get().lock();
        let log = &mut inner.edge.log;
        if !log.storage.disk.has_disk() {
            return Ok(());
        }
        let mut write = ProgressWrite::default();
        self.add_records(self.lock().written(), &mut write);
        write.append(log, now_ns).map_err(to_py)
    }

    #[getter]
    fn partitions_count(&self) -> usize {
        self.lock().partitions.len()
    }

    fn partition_stats(&self, first: usize, count: usize) -> Vec<PartitionStats> {
        let inner = self.engine.get().lock();
        let state = self.lock();
        let log = &inner.edge.log;
        let convert = |at: core::PartitionStats| {
            let topic = log.topics().get(at.topic);
            let known = |ns: i64| (ns != 0).then_some(ns);
            PartitionStats {
                topic: topic.name_str().into(),
                topic_id: topic.id,
                partition: at.partition,
                floor: at.floor,
                end: at.end,
                behind: at.behind,
                backlog: at.backlog,
                is_counted: at.is_counted,
                in_flight: at.in_flight,
                waiting: at.waiting,
                delayed: at.delayed,
                held: at.held,
                dead: at.dead,
                bytes: at.bytes,
                oldest_ns: known(at.oldest_ns),
                is_dated: at.is_dated,
                until_ns: known(at.until_ns),
            }
        };
        state.partition_stats(log, first, count).map(convert).collect()
    }

    fn settle_removed(&self, first: usize, end: usize) -> bool {
        let inner = self.engine.get().lock();
        self.lock().settle_removed(&inner.edge.log, first..end)
    }

    fn reconcile(&self, first: usize, end: usize, now_ns: i64) -> (bool, bool) {
        let mut inner = self.engine.get().lock();
        let Edge { log, clock, encoded, .. } = &mut inner.edge;
        let (mut state, keys) = (self.lock(), self.seal.get().lock());
        let result = state.reconcile(log, (clock, encoded, &keys), first..end, now_ns);
        (result.is_changed, result.more)
    }

    fn needs_reload(&self, first: usize, end: usize, now_ns: i64) -> bool {
        let inner = self.engine.get().lock();
        self.lock().needs_reload(&inner.edge.log, first..end, now_ns)
    }

    fn measure_lag(&self, first: usize, cost_max: usize) -> (u64, i64, usize, usize) {
        let inner = self.engine.get().lock();
        let lag = self.lock().measure_lag(&inner.edge.log, first, cost_max);
        (lag.backlog, lag.due_ns, lag.next, lag.cost)
    }

    fn backlog(&self, first: usize, count: usize) -> u64 {
        let inner = self.engine.get().lock();
        self.lock().partitions.backlog(&inner.edge.log, first, count)
    }

    fn due_count(&self, first: usize, count: usize, now_ns: i64) -> u64 {
        let inner = self.engine.get().lock();
        self.lock().due_count(&inner.edge.log, first, count, now_ns)
    }

    #[getter]
    fn in_flight_count(&self) -> u64 {
        let counts = self.lock().counts();
        counts.delivered - counts.released
    }

    #[getter]
    fn dead_count(&self) -> u64 {
        self.lock().totals().dead
    }

    #[getter]
    fn lost(&self) -> u64 {
        self.lock().totals().lost
    }

    #[getter]
    fn blocked(&self) -> u64 {
        self.lock().counts().blocked
    }

    fn take_counts(&self) -> [u64; 10] {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let new = self.lock().counts();
        let old = std::mem::replace(&mut *reported, new);
        [
            new.delivered - old.delivered,
            new.acked - old.acked,
            new.nacked - old.nacked,
            new.expired - old.expired,
            new.totals.dead - old.totals.dead,
            new.totals.lost - old.totals.lost,
            new.totals.dropped - old.totals.dropped,
            new.blocked - old.blocked,
            new.totals.filtered - old.totals.filtered,
            new.redelivered - old.redelivered,
        ]
    }

    #[getter]
    fn dropped(&self) -> u64 {
        self.lock().totals().dropped
    }

    #[getter]
    fn filtered(&self) -> u64 {
        self.lock().totals().filtered
    }

    fn filter_results(&self, first: usize, count: usize) -> (bool, u64) {
        self.lock().filter_results(first, count)
    }
}
