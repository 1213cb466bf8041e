//! The engine: one node's log and HTTP edge, shared by all connections.
use crate::codec::released;
use crate::commits::{self, CommitSignal, PyFollowed};
use crate::compaction::{to_partition, PyPartition, PyResized};
use crate::connection::Connection;
use crate::errors::to_py;
use crate::journal::JournalFile;
use crate::lifespans::Lifespans;
use crate::partition_info::{partition_info, tiers};
use crate::reader::{want_tuple, Page, Reader};
use crate::routing::SlotTable as PySlotTable;
use crate::segment::{from_range, PyRange};
use crate::slice::{Slice, View};
use crate::state::{EngineState, Inner};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList};
use sprawl_core::disk::{self, PartitionEntries, PartitionEntry, SlotEntries};
use sprawl_core::edge::admission::{Address, Admission};
use sprawl_core::edge::read::encode::Form;
use sprawl_core::edge::read::query::Fetch;
use sprawl_core::edge::stats::Publishes;
use sprawl_core::edge::Lookup;
use sprawl_core::edge::{Edge, PendingRead, PublishOptions};
use sprawl_core::http::response;
use sprawl_core::ids;
use sprawl_core::log::CleanupPolicy;
use sprawl_core::log::Tier;
use sprawl_core::log::{ColdRange, Log, Overdue, Put, Setup, StoredBatch, TopicRecord, Work};
use sprawl_core::log::{Config, Creation};
use sprawl_core::log::{Level, Room};
use sprawl_core::partitioner::Partitioner;
use sprawl_core::problem::{Code, Problem};
use sprawl_core::segment::{Manifest, PartitionRange};
use sprawl_core::slots::SlotTable;
use std::sync::{Arc, MutexGuard};

/// The fields of [`Overdue`] in order, with topic id and partition as a pair.
type PyOverdue = ((u64, u16), u64, u64, i64, u64, u64, u64);
/// Index in its value, (topic id, partition, end), position in the window, length.
type PyNeeded = (usize, (u64, u16, u64), u32, u32);

/// Base offset, records, length, append time.
type PyStored = (u64, u32, u32, i64);
/// Slot, records, bytes.
type PyWork = (u16, u64, u64);
/// Topic id, name and TTL history, as needed to build a segment.
type PyTopic = (u64, Option<String>, Vec<(i64, u64)>);
/// A topic's creation time and id, its record, and the start and end offset of each partition.
type ExportedTopic = (Creation, Vec<u8>, Vec<(u64, u64)>);
/// Key and value.
type PyState<'py> = (Bound<'py, PyBytes>, Bound<'py, PyBytes>);
/// First position, bytes, end position, where batches with idempotency keys begin.
type PyWindow<'py> = (u64, Vec<Slice>, u64, Bound<'py, PyBytes>);

/// Packs positions as little-endian u32, which is cheaper than a long Python list.
fn packed<'py>(py: Python<'py>, positions: &[u32]) -> Bound<'py, PyBytes> {
    PyBytes::new(py, positions.iter().map(|at| at.to_le_bytes()).collect::<Vec<_>>().as_flattened())
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct Engine {
    state: Arc<EngineState>,
    node_id: Box<str>,
}

impl Engine {
    /// Locks the engine; see [`EngineState::lock`].
    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.state.lock()
    }
}

fn form(name: &str) -> PyResult<Form> {
    match name {
        "json" => Ok(Form::Json),
        "ndjson" => Ok(Form::Ndjson),
        "sse" => Ok(Form::Sse),
        "binary" => Ok(Form::Binary),
        "ws-json" => Ok(Form::WsJson),
        "ws-binary" => Ok(Form::WsBinary),
        _ => Err(to_py(Problem::new(Code::InvalidParameter, format!("form {name} is not known")))),
    }
}

fn member<'py, T>(config: &Bound<'py, PyDict>, name: &str, current: T) -> PyResult<T>
where
    T: for<'a> FromPyObject<'a, 'py, Error = PyErr>,
{
    match config.get_item(name)? {
        Some(value) if !value.is_none() => value.extract(),
        _ => Ok(current),
    }
}

fn discard(config: &Config, log: &Log) -> &'static str {
    if config.discards_new(log.storage.disk.has_disk() && !log.storage.disk.is_volatile) {
        "new"
    } else {
        "old"
    }
}

fn durability(config: &Config, log: &Log) -> &'static str {
    config.level.map_or("default", |level| level.name(log.replication.copies(), log.storage.disk.is_volatile))
}

fn level(name: &str, offered: &[&str]) -> PyResult<Option<Level>> {
    sprawl_core::edge::level(name.as_bytes(), offered).map_err(|problem| to_py(problem.at("/durability")))
}

fn id_text(id: u64) -> String {
    ids::topic_id_text(id).iter().map(|b| char::from(*b)).collect()
}

fn text_or_bytes<'py>(py: Python<'py>, bytes: &[u8]) -> Bound<'py, PyAny> {
    match std::str::from_utf8(bytes) {
        Ok(text) => pyo3::types::PyString::new(py, text).into_any(),
        Err(_) => PyBytes::new(py, bytes).into_any(),
    }
}

#[pymethods]
impl Engine {
    #[new]
    #[pyo3(signature = (*, memory_bytes_max, chunk_bytes, dedup_keys_max, topics_max, seed, node_id, auto_create=true, delete_grace_s=86400, disk_lsn=None, is_volatile=false, publish_rate_per_address=0, publish_rate_per_topic=0))]
    #[allow(clippy::too_many_arguments)] // keyword-only settings
    fn new(
        memory_bytes_max: usize,
        chunk_bytes: usize,
        dedup_keys_max: usize,
        topics_max: usize,
        seed: u64,
        node_id: &str,
        auto_create: bool,
        delete_grace_s: u64,
        disk_lsn: Option<u64>,
        is_volatile: bool,
        publish_rate_per_address: u64,
        publish_rate_per_topic: u64,
    ) -> PyResult<Self> {
        let slots = SlotTable::single(node_id, 1)
            .map_err(|error| to_py(Problem::new(Code::InvalidParameter, error.to_string())))?;
        let setup = Setup {
            memory_bytes_max,
            chunk_bytes,
            dedup_keys_max,
            topics_max,
            seed,
            auto_create,
            delete_grace_s,
            disk_lsn,
        };
        let mut edge = Edge::new(Log::new(setup, Arc::new(slots)));
        edge.log.storage.disk.is_volatile = is_volatile;
        edge.admission = Admission::new(publish_rate_per_address, publish_rate_per_topic);
        Ok(Self { state: Arc::new(EngineState::new(edge)), node_id: node_id.into() })
    }

    #[pyo3(signature = (number, is_hot, address="", hops=0))]
    fn connection(&self, number: u64, is_hot: bool, address: &str, hops: u8) -> Connection {
        Connection::new(Arc::clone(&self.state), number, address, is_hot, hops)
    }

    #[getter]
    fn slots_changes(&self) -> u64 {
        self.lock().edge.log.leadership().changes_count()
    }

    fn set_cors_origins(&self, origins: Vec<String>) {
        self.lock().edge.cors_origins = sprawl_core::edge::cors::Origins::new(origins);
    }

    fn set_read_latencies(&self, nodes: Vec<(String, u64)>) {
        let nodes = nodes.into_iter().map(|(id, answer_ns)| (id.into_boxed_str(), answer_ns)).collect();
        self.lock().edge.set_peer_latencies(nodes);
    }

    #[getter]
    fn is_in_sync(&self) -> bool {
        self.lock().edge.log.replication.is_in_sync()
    }

    fn set_slots(&self, table: &PySlotTable) {
        self.lock().edge.log.set_slots(Arc::clone(&table.0), &self.node_id);
    }

    fn set_delivering(&self, slots: Vec<u16>, by_name: bool) {
        let log = &mut self.lock().edge.log;
        log.replication.leadership.delivers_by_name = by_name;
        log.replication.leadership.set_delivering(&slots);
    }

    #[pyo3(signature = (topic, query, form, last_event_id, now_ns))]
    fn reader(
        &self,
        topic: &str,
        query: &[u8],
        form: &str,
        last_event_id: Option<&str>,
        now_ns: i64,
    ) -> PyResult<Reader> {
        let form = self::form(form)?;
        let query = std::str::from_utf8(query)
            .map_err(|_| to_py(Problem::new(Code::InvalidParameter, "the query is not UTF-8")))?;
        let made = Fetch::parse(query, last_event_id, now_ns).and_then(|fetch| {
            let (bytes_max, messages_max) = (fetch.bytes_max, fetch.messages_max());
            let reader = fetch.reader(&mut self.lock().edge.log, topic, form)?;
            let connection = response::Connection::Implied;
            let wait_until_ns = now_ns;
            Ok(PendingRead {
                reader,
                streams: true,
                is_chunked: false,
                connection,
                bytes_max,
                messages_max,
                wait_until_ns,
                warnings: sprawl_core::edge::Warnings::default(),
            })
        });
        Ok(Reader::new(Arc::clone(&self.state), made.map_err(to_py)?))
    }

    fn is_dirty(&self) -> bool {
        self.lock().edge.log.is_dirty()
    }

    #[pyo3(signature = (now_ns, may_defer=false))]
    fn end_tick(&self, now_ns: i64, may_defer: bool) -> (Vec<u32>, Vec<u32>, bool) {
        let mut inner = self.lock();
        inner.shared.clear();
        inner.edge.publish_latency.end_tick(now_ns);
        let log = &mut inner.edge.log;
        let woken = if may_defer { log.end_tick_lazily(now_ns) } else { log.end_tick(now_ns) };
        let born = inner.edge.log.storage.topics.take_created_topics();
        (woken, born, inner.edge.log.storage.disk.has_commit())
    }

    fn topic_names(&self, topics: Vec<u32>) -> Vec<String> {
        let inner = self.lock();
        topics.into_iter().map(|topic| inner.edge.log.topics().get(topic).name_str().into()).collect()
    }

    fn topic_traffic(&self, now_ns: i64) -> Vec<(Option<String>, u64, u64)> {
        let log = &mut self.lock().edge.log;
        let (named, other) = log.activity.topic_traffic(now_ns, &log.storage.topics);
        let named = named.into_iter().map(|(name, total)| (Some(name), total));
        named.chain([(None, other)]).map(|(name, total)| (name, total.records, total.bytes)).collect()
    }

    fn publish_latency(&self) -> (Vec<u64>, u128) {
        let latency = &self.lock().edge.publish_latency;
        (latency.counts.to_vec(), latency.sum_ns)
    }

    fn complete_publishes(&self, count: u64, started_ns: i64, now_ns: i64) {
        self.lock().edge.publish_latency.complete(Publishes { started_ns, count }, now_ns);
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
        let plain = |slots: Vec<(u16, Work)>| {
            slots.into_iter().map(|(slot, work)| (slot, work.records, work.bytes)).collect()
        };
        let total = taken.led_total;
        (plain(taken.led), plain(taken.followed), (total.records, total.bytes))
    }

    /// The levels that a publish may ask for here, weakest first.
    #[getter]
    fn levels(&self) -> Vec<&'static str> {
        let log = &self.lock().edge.log;
        log.storage.levels(&log.replication).to_vec()
    }

    fn mark(&self) -> u64 {
        self.lock().edge.log.storage.disk.mark()
    }

    fn take_commit(&self, bytes_max: u64) -> Option<(u64, Vec<Slice>, u64, u64)> {
        let log = &mut self.lock().edge.log;
        let taken = log.storage.disk.take_commit(bytes_max, &log.storage.memory)?;
        let slices = taken.slices.into_iter().map(|inner| Slice { inner }).collect();
        Some((taken.first_lsn, slices, taken.end_lsn, taken.mark))
    }

    fn commit_into(
        &self,
        py: Python<'_>,
        journal: &JournalFile,
        signal: &CommitSignal,
        place: commits::Place,
        bytes_max: u64,
        timeout_s: f64,
    ) -> PyFollowed {
        commits::follow(py, &self.state, journal, signal, place, bytes_max, timeout_s)
    }

    #[getter]
    fn synced_mark(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.storage.synced_mark(&log.replication)
    }

    #[getter]
    fn replicated_mark(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.storage.replicated_mark(&log.replication)
    }

    fn has_reached(&self, mark: u64) -> bool {
        let log = &self.lock().edge.log;
        log.storage.has_reached(mark, &log.replication)
    }

    fn synced(&self, end_lsn: u64, mark: u64) -> Vec<u32> {
        self.lock().edge.log.synced(end_lsn, mark)
    }

    fn set_disk_full(&self, is_full: bool) {
        self.lock().edge.log.storage.disk.set_disk_full(is_full);
    }

    fn window<'py>(&self, py: Python<'py>, bytes_min: u64) -> Option<PyWindow<'py>> {
        let log = &self.lock().edge.log;
        let window = log.storage.window(bytes_min, &log.replication)?;
        let slices = window.slices.into_iter().map(|inner| Slice { inner }).collect();
        Some((window.first_lsn, slices, window.end_lsn, packed(py, &window.keyed)))
    }

    fn unindexed<'py>(
        &self,
        py: Python<'py>,
        below_lsn: u64,
    ) -> Option<(u64, Vec<Slice>, Bound<'py, PyBytes>)> {
        let log = &mut self.lock().edge.log;
        let found = log.storage.dedup.unindexed(below_lsn, &log.storage.memory)?;
        let slices = found.slices.into_iter().map(|inner| Slice { inner }).collect();
        Some((found.first_lsn, slices, packed(py, &found.keyed)))
    }

    fn tail_lsn(&self) -> u64 {
        self.lock().edge.log.storage.memory.ring().memory_tail()
    }

    #[getter]
    fn snapshots(slf: Py<Self>) -> crate::snapshots::SlotSnapshots {
        crate::snapshots::SlotSnapshots::new(slf)
    }

    fn head_lsn(&self) -> u64 {
        self.lock().edge.log.storage.memory.ring().head_lsn()
    }

    fn settled_lsn(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.storage.settled_lsn(&log.replication)
    }

    fn shared_lsn(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.replication.shared_lsn(&log.storage.memory)
    }

    fn record_manifests(&self, slot: u16, records: Vec<(View, Option<View>)>, now_ns: i64) -> PyResult<u64> {
        let records: Vec<_> = records.iter().map(|(key, value)| (&**key, value.as_deref())).collect();
        let log = &mut self.lock().edge.log;
        log.storage.record_manifests(slot, &records, now_ns, &mut log.replication).map_err(to_py)
    }

    fn record_subscriptions(
        &self,
        slot: u16,
        records: Vec<(View, Option<View>)>,
        now_ns: i64,
    ) -> PyResult<u64> {
        let records: Vec<_> = records.iter().map(|(key, value)| (&**key, value.as_deref())).collect();
        let log = &mut self.lock().edge.log;
        log.storage.record_subscriptions(slot, &records, now_ns, &mut log.replication).map_err(to_py)
    }

    fn topics_for_segment(&self, ids: Vec<u64>) -> Vec<PyTopic> {
        let inner = self.lock();
        let log = &inner.edge.log;
        let described = |id: u64| match log.topics().find_id(id) {
            Some(index) => {
                let name = log.topics().get(index).name_str().to_owned();
                (id, Some(name), log.topics().ttl_history(index))
            }
            None => (id, None, Vec::new()),
        };
        ids.into_iter().map(described).collect()
    }

    fn topic_states<'py>(&self, py: Python<'py>, ids: Vec<u64>) -> Vec<PyState<'py>> {
        let inner = self.lock();
        let states = ids.into_iter().filter_map(|id| inner.edge.log.topics().topic_state(id));
        states.map(|(key, value)| (PyBytes::new(py, &key), PyBytes::new(py, &value))).collect()
    }

    fn export_topics(&self, after: Option<Creation>, limit: usize) -> Vec<ExportedTopic> {
        let log = &self.lock().edge.log;
        let exported = log.topics().created_after(after).take(limit).filter_map(|topic| {
            let (_, record) = log.topics().topic_state(topic.id)?;
            let parts = topic.parts.as_slice().iter().map(|handle| log.partition(*handle));
            Some((
                (topic.created_ns, topic.id),
                record,
                parts.map(|part| (part.start_offset(), part.end)).collect(),
            ))
        });
        exported.collect()
    }

    fn restore_topics(&self, value: View) -> PyResult<()> {
        let entries = disk::state_entries(&value).map_err(|corruption| to_py(corruption.into()))?;
        let mut inner = self.lock();
        for (key, state) in entries {
            let Some(state) = state.filter(|_| TopicRecord::has_key(key)) else { continue };
            let unknown =
                || Problem::new(Code::LogDamaged, "a topic record is invalid or has an unsupported version");
            let record = TopicRecord::decode(key, state).ok_or_else(|| to_py(unknown()))?;
            inner.edge.log.restore_topic(&record);
        }
        Ok(())
    }

    fn restore_batches(&self, first_lsn: u64, value: View, lifespans: &Lifespans) -> PyResult<()> {
        let entries = PartitionEntries::open(&value).map_err(|corruption| to_py(corruption.into()))?;
        let log = &mut self.lock().edge.log;
        for at in 0..entries.len() {
            let batch = StoredBatch::of_entry(first_lsn, &entries.get(at));
            log.storage.recovered.restore_batch(
                &batch,
                &lifespans.inner,
                &log.storage.topics,
                &mut log.storage.partitions,
                &mut log.storage.disk,
                &mut log.storage.clock,
            );
        }
        Ok(())
    }

    fn set_cold(&self, is_on: bool) {
        self.lock().edge.log.storage.partitions.set_cloud(is_on);
    }

    fn cold_value(
        &self,
        value: View,
        lifespans: &Lifespans,
        oldest_ns: i64,
        start: usize,
    ) -> PyResult<Option<usize>> {
        let (batches, next) = step(&value, lifespans, start)?;
        let log = &mut self.lock().edge.log;
        log.storage
            .partitions
            .move_to_cloud(&batches, &lifespans.inner, oldest_ns, &log.storage.topics)
            .map_err(to_py)?;
        Ok(next.map(|next| {
            log.storage.partitions.note_oldest(&next, &log.storage.topics);
            start + batches.len()
        }))
    }

    fn restore_cold(&self, py: Python<'_>, piece: View, end_lsn: u64) -> PyResult<()> {
        let parsed = released(py, piece.len(), || Manifest::parse(&piece));
        let manifest = parsed.map_err(|error| to_py(error.into()))?;
        let mut inner = self.lock();
        for index in 0..manifest.partitions.len() {
            let ranges: Vec<_> = manifest.spans(index).iter().map(cold_range).collect();
            inner.edge.log.storage.restore_cloud(&ranges, end_lsn);
        }
        Ok(())
    }

    fn restore_sequences(&self, value: View) -> PyResult<()> {
        let entries = SlotEntries::open(&value).map_err(|corruption| to_py(corruption.into()))?;
        let mut inner = self.lock();
        for at in 0..entries.len() {
            let entry = entries.get(at);
            inner.edge.log.replication.restore_sequence(entry.slot, entry.sequence, entry.epoch);
        }
        Ok(())
    }

    fn restore_keys(&self, py: Python<'_>, value: View, now_ns: i64) -> PyResult<()> {
        let value: &[u8] = &value;
        let entries = disk::key_entries(value).map_err(|corruption| to_py(corruption.into()))?;
        released(py, value.len(), || {
            let log = &mut self.lock().edge.log;
            entries.for_each(|entry| {
                log.storage.dedup.restore_key(
                    &entry,
                    now_ns,
                    &log.storage.topics,
                    &log.storage.partitions,
                    &log.storage.clock,
                )
            });
        });
        Ok(())
    }

    fn restore_producers(&self, first_lsn: u64, value: View) -> PyResult<()> {
        let entries = disk::producer_entries(&value).map_err(|corruption| to_py(corruption.into()))?;
        let log = &mut self.lock().edge.log;
        entries.for_each(|entry| log.storage.restore_producer(first_lsn, &entry, &log.replication));
        Ok(())
    }

    fn remembered_since(&self, now_ns: i64) -> i64 {
        let log = &self.lock().edge.log;
        log.storage.dedup.remembered_since(now_ns, &log.storage.clock)
    }

    fn exempt_from_restore_jump(&self, created_ns: i64) {
        let log = &mut self.lock().edge.log;
        log.storage.recovered.exempt_from_restore_jump(created_ns, &log.storage.topics);
    }

    fn restore_floors(&self, floors: Vec<(u16, u64)>) {
        let log = &mut self.lock().edge.log;
        log.storage.recovered.restore_floors(&floors.into_iter().collect(), &log.storage.partitions);
    }

    fn finish_restore(&self, unclean: Vec<(u64, u64)>, corrupt_lsns: Vec<u64>) -> Option<u64> {
        let log = &mut self.lock().edge.log;
        log.storage.finish_restore(&unclean, &corrupt_lsns, &log.replication)
    }

    fn restore_metadata(&self, key: View, value: View) {
        self.lock().edge.log.restore_metadata(&key, &value);
    }

    fn restore_topic(&self, key: View, state: View) -> PyResult<()> {
        let unknown =
            || Problem::new(Code::LogDamaged, "a topic record is invalid or has an unsupported version");
        let record = TopicRecord::decode(&key, &state).ok_or_else(|| to_py(unknown()))?;
        self.lock().edge.log.restore_topic(&record);
        Ok(())
    }

    fn restore_start_offset(&self, topic_id: u64, partition: u16, low: u64) {
        let log = &mut self.lock().edge.log;
        log.storage.recovered.restore_start_offset(
            topic_id,
            partition,
            low,
            &log.storage.topics,
            &mut log.storage.partitions,
            &mut log.storage.disk,
        );
    }

    fn restore_sequence(&self, slot: u16, sequence: u64, epoch: u32) {
        self.lock().edge.log.replication.restore_sequence(slot, sequence, epoch);
    }

    fn expire(&self) -> bool {
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        log.expire(log.now_ns());
        log.partitions().has_expiry_backlog(&log.storage.clock)
    }

    fn overdue(&self, count_max: usize) -> Vec<PyOverdue> {
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        let found = log.overdue(count_max, log.now_ns());
        let shown = |o: Overdue| {
            let place = (o.topic_id, o.partition);
            (place, o.low, o.end, o.before_ns, o.bytes, o.records, o.cold_end)
        };
        found.into_iter().map(shown).collect()
    }

    fn retire(&self, place: (u64, u16), batches: Vec<PyStored>, lifespans: &Lifespans) -> usize {
        let step = lifespans.inner.step(stored_of(place, batches).into_iter());
        if self.lock().edge.log.retire_stored(&step, &lifespans.inner) {
            step.len()
        } else {
            0
        }
    }

    fn discard(&self, place: (u64, u16), batches: Vec<PyStored>, lifespans: &Lifespans) {
        let log = &mut self.lock().edge.log;
        for batch in stored_of(place, batches) {
            log.storage.discard_stored(&batch, &lifespans.inner, batch.append_ns, &mut log.replication);
        }
    }

    fn stored_expiry(&self, place: (u64, u16), batch: PyStored, lifespans: &Lifespans) -> Option<i64> {
        let log = &self.lock().edge.log;
        log.partitions().stored_expiry(
            &stored_of(place, vec![batch])[0],
            &lifespans.inner,
            log.topics(),
            &log.storage.clock,
        )
    }

    fn retire_cold(&self, spans: Vec<PyRange>) -> bool {
        let ranges: Vec<_> = spans.into_iter().map(|span| cold_range(&from_range(span))).collect();
        self.lock().edge.log.retire_cloud(&ranges)
    }

    fn skip_cold_ranges(&self, spans: Vec<PyRange>) {
        let ranges: Vec<_> = spans.into_iter().map(|span| cold_range(&from_range(span))).collect();
        self.lock().edge.log.skip_cloud_ranges(&ranges);
    }

    fn take_oldest_lookups(&self, is_cloud: bool, count_max: usize) -> Vec<(u64, u16, u64, u64)> {
        let log = &mut self.lock().edge.log;
        let taken =
            log.storage.partitions.take_oldest_lookups(tier(is_cloud), count_max, &log.storage.topics);
        taken.iter().map(|found| (found.topic_id, found.partition, found.from, found.end)).collect()
    }

    fn requeue_oldest_lookup(&self, topic_id: u64, partition: u16, is_cloud: bool) {
        let log = &mut self.lock().edge.log;
        log.storage.partitions.requeue_oldest_lookup(
            topic_id,
            partition,
            tier(is_cloud),
            &log.storage.topics,
        );
    }

    fn find_on_disk(&self, place: (u64, u16), batches: Vec<PyStored>, lifespans: &Lifespans) -> bool {
        let log = &mut self.lock().edge.log;
        log.storage.partitions.find_on_disk(&stored_of(place, batches), &lifespans.inner, &log.storage.topics)
    }

    fn find_in_cloud(&self, page: &Page) -> bool {
        let (topic_id, partition) = page.inner.place();
        let log = &mut self.lock().edge.log;
        log.storage.partitions.find_in_cloud(
            topic_id,
            partition,
            page.inner.all(),
            page.inner.end(),
            &log.storage.topics,
        )
    }

    fn is_cold(&self, topic_id: u64, partition: u16) -> bool {
        let log = &self.lock().edge.log;
        log.partitions().has_cloud_prefix(topic_id, partition, log.topics())
    }

    fn discard_value(
        &self,
        value: View,
        lifespans: &Lifespans,
        oldest_ns: i64,
        start: usize,
    ) -> PyResult<Option<usize>> {
        let (batches, next) = step(&value, lifespans, start)?;
        let log = &mut self.lock().edge.log;
        for batch in &batches {
            log.storage.discard_stored(batch, &lifespans.inner, oldest_ns, &mut log.replication);
        }
        Ok(next.map(|next| {
            log.storage.partitions.note_oldest(&next, &log.storage.topics);
            start + batches.len()
        }))
    }

    fn may_discard(&self, value: View) -> PyResult<bool> {
        let entries = PartitionEntries::open(&value).map_err(|corruption| to_py(corruption.into()))?;
        let inner = self.lock();
        let may = |entry: PartitionEntry| {
            inner.edge.log.storage.may_discard(entry.topic_id, entry.partition, entry.end())
        };
        Ok((0..entries.len()).all(|at| may(entries.get(at))))
    }

    fn first_needed(&self, value: View, start: usize) -> PyResult<Option<PyNeeded>> {
        let entries = PartitionEntries::open(&value).map_err(|corruption| to_py(corruption.into()))?;
        let inner = self.lock();
        let log = &inner.edge.log;
        for at in start..entries.len() {
            let entry = entries.get(at);
            if log.partitions().is_needed(entry.topic_id, entry.partition, entry.end(), log.topics()) {
                let place = (entry.topic_id, entry.partition, entry.end());
                return Ok(Some((at, place, entry.lsn_rel, entry.length)));
            }
        }
        Ok(None)
    }

    fn kept_ranges(&self, value: View) -> PyResult<(Vec<(u32, u32)>, u64)> {
        let entries = PartitionEntries::open(&value).map_err(|corruption| to_py(corruption.into()))?;
        let inner = self.lock();
        let log = &inner.edge.log;
        let (mut kept, mut bytes) = (Vec::new(), 0);
        for entry in (0..entries.len()).map(|at| entries.get(at)) {
            bytes += u64::from(entry.length);
            if sprawl_core::log::Storage::is_kept_with_window(entry.topic_id)
                || log.partitions().is_needed(entry.topic_id, entry.partition, entry.end(), log.topics())
            {
                kept.push((entry.lsn_rel, entry.length));
            }
        }
        Ok((kept, bytes))
    }

    fn live_bytes(
        &self,
        py: Python<'_>,
        value: View,
        lifespans: &Lifespans,
        start: usize,
    ) -> PyResult<(u64, Option<usize>)> {
        let (batches, next) = step(&value, lifespans, start)?;
        let bytes = py.detach(|| {
            let inner = self.lock();
            let log = &inner.edge.log;
            let is_live = |batch: &&StoredBatch| {
                sprawl_core::log::Storage::is_kept_with_window(batch.topic_id)
                    || !log.partitions().is_deletable(
                        batch,
                        &lifespans.inner,
                        log.topics(),
                        &log.storage.clock,
                    )
            };
            batches.iter().filter(is_live).map(|batch| u64::from(batch.length)).sum()
        });
        Ok((bytes, next.map(|_| start + batches.len())))
    }

    fn skip_expired_batches(
        &self,
        py: Python<'_>,
        value: View,
        lifespans: &Lifespans,
        start: usize,
    ) -> PyResult<Option<usize>> {
        let (batches, next) = step(&value, lifespans, start)?;
        py.detach(|| {
            let log = &mut self.lock().edge.log;
            for batch in &batches {
                log.storage.skip_expired_batches(batch, &lifespans.inner, &mut log.replication);
            }
        });
        Ok(next.map(|_| start + batches.len()))
    }

    fn is_needed(&self, topic_id: u64, partition: u16, end: u64) -> bool {
        let log = &self.lock().edge.log;
        log.partitions().is_needed(topic_id, partition, end, log.topics())
    }

    fn is_sparse(&self, topic_id: u64) -> bool {
        let log = &self.lock().edge.log;
        log.topics().find_id(topic_id).is_some_and(|topic| log.topics().may_have_compacted(topic))
    }

    fn compacted_partitions(&self, now_ns: i64) -> Vec<PyPartition> {
        let log = &self.lock().edge.log;
        log.retention
            .compacted_partitions(now_ns, &log.storage, &log.replication)
            .into_iter()
            .map(to_partition)
            .collect()
    }

    fn recount_stored(&self, resized: Vec<PyResized>, before: &Lifespans, after: &Lifespans) {
        let log = &mut self.lock().edge.log;
        for (topic_id, partition, base, records, length, new_length) in resized {
            let batch = StoredBatch { topic_id, partition, base, records, length, append_ns: 0, end_lsn: 0 };
            log.storage.partitions.recount_stored(
                &batch,
                new_length,
                &before.inner,
                &after.inner,
                &log.storage.topics,
            );
        }
    }

    fn recount_cold(&self, partition: (u64, u16), offsets: (u64, u64), totals: Vec<(i64, u64, u64)>) -> bool {
        let log = &mut self.lock().edge.log;
        log.topics().find_partition(partition.0, partition.1).is_some_and(|handle| {
            log.storage.partitions.recount_cloud(handle, offsets, &totals, &log.storage.topics)
        })
    }

    fn is_known(&self, topic_id: u64) -> bool {
        self.lock().edge.log.topics().find_id(topic_id).is_some()
    }

    fn last_expiry(&self, bytes: View) -> PyResult<Option<i64>> {
        let log = &self.lock().edge.log;
        log.partitions().last_expiry(&bytes, log.topics(), &log.storage.clock).map_err(to_py)
    }

    fn add_downtime(&self, start_ns: i64, end_ns: i64) {
        self.lock().edge.log.storage.add_downtime(start_ns, end_ns);
    }

    fn set_clock_lead(&self, lead_ns: i64) {
        self.lock().edge.log.storage.clock.lead_ns = lead_ns;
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

    fn take_start_offsets(&self, count_max: usize) -> Vec<(u64, u16, u64)> {
        let log = &mut self.lock().edge.log;
        log.storage.disk.take_start_offsets(count_max, &log.storage.topics, &log.storage.partitions)
    }

    fn needs_queue_format(&self) -> bool {
        self.lock().edge.log.storage.disk.needs_queue_format()
    }

    fn needs_header_format(&self) -> bool {
        self.lock().edge.log.storage.disk.needs_header_format()
    }

    fn take_forgotten(&self) -> Vec<u64> {
        self.lock().edge.log.storage.disk.take_forgotten()
    }

    fn set_room(&self, new_lsn: u64, old_lsn: u64) {
        self.lock().edge.log.storage.disk.set_room(Room { new_lsn, old_lsn });
    }

    fn end_chunk(&self) {
        let log = &mut self.lock().edge.log;
        log.storage.disk.end_chunk(&mut log.storage.memory);
    }

    fn age_out(&self, before_ns: i64, end_lsn: u64) -> bool {
        let log = &mut self.lock().edge.log;
        log.storage.age_out(before_ns, end_lsn, &mut log.replication)
    }

    fn window_sealed(&self, end_lsn: u64) {
        self.lock().edge.log.window_sealed(end_lsn);
    }

    fn sweep(&self, now_ns: i64) -> bool {
        self.lock().edge.log.sweep(now_ns)
    }

    fn watch(&self, handle: u32, waits: bool) {
        self.lock().edge.log.watch(handle, waits);
    }

    #[setter]
    fn set_is_draining(&self, value: bool) {
        self.lock().edge.is_draining = value;
    }

    #[setter]
    fn set_no_quorum(&self, value: Option<String>) {
        self.lock().edge.no_quorum = value.map(String::into_boxed_str);
    }

    #[setter]
    fn set_shows_committed(&self, value: bool) {
        self.lock().edge.shows_committed = value;
    }

    #[setter]
    fn set_is_replaceable(&self, value: bool) {
        self.lock().edge.is_replaceable = value;
    }

    #[getter]
    fn leads_all(&self) -> bool {
        self.lock().edge.log.leadership().leads_all()
    }

    #[getter]
    fn has_all(&self) -> bool {
        self.lock().edge.log.replication.has_all()
    }

    #[getter]
    fn has_all_metadata(&self) -> bool {
        self.lock().edge.log.replication.has_all_metadata()
    }

    fn led_slots(&self) -> Vec<u16> {
        let log = &self.lock().edge.log;
        let slots = (0_u16..).take(sprawl_core::limits::SLOTS_COUNT);
        slots.filter(|slot| log.leadership().leader_of(*slot) == sprawl_core::log::Place::Here).collect()
    }

    fn leads_topic(&self, name: &str) -> bool {
        self.lock().edge.log.leads_topic(name.as_bytes())
    }

    fn add_unsent(&self, bytes: isize) {
        let unsent = &mut self.lock().edge.unsent;
        match u64::try_from(bytes) {
            Ok(more) => unsent.spend(more),
            Err(_) => unsent.give_back(bytes.unsigned_abs() as u64),
        }
    }

    #[pyo3(signature = (topic, line, now_ns, address=None))]
    fn publish_json<'py>(
        &self,
        py: Python<'py>,
        topic: &str,
        line: &[u8],
        now_ns: i64,
        address: Option<&str>,
    ) -> (Bound<'py, PyBytes>, u64) {
        let mut inner = self.lock();
        let mut out = std::mem::take(&mut inner.out);
        let from = address.map(Address::parse);
        let accepted = inner.edge.log.partitions().accepted_count();
        inner.edge.publish_line(topic, line, &PublishOptions::default(), from, now_ns, &mut out);
        inner.out = out;
        let mark = inner.edge.take_hold();
        if mark == 0 && inner.edge.log.partitions().accepted_count() != accepted {
            inner.edge.publish_latency.complete_with_tick(Publishes { started_ns: now_ns, count: 1 });
        }
        (inner.take_out(py).expect("a line has a result"), mark)
    }

    fn publish_record<'py>(
        &self,
        py: Python<'py>,
        topic: &str,
        batch: &[u8],
        now_ns: i64,
    ) -> (Bound<'py, PyBytes>, u64) {
        let mut inner = self.lock();
        let mut out = std::mem::take(&mut inner.out);
        inner.edge.publish_record(topic, batch, now_ns, &mut out);
        inner.out = out;
        let mark = inner.edge.take_hold();
        (inner.take_out(py).expect("a record has a result"), mark)
    }

    fn ask_quorum(&self) -> bool {
        let log = &mut self.lock().edge.log;
        let is_taken = log.replication.features.takes_quorum || log.storage.disk.is_volatile;
        log.replication.features.misses_quorum |= !is_taken;
        is_taken
    }

    fn topic_put(&self, name: &str, config: &Bound<'_, PyDict>) -> PyResult<&'static str> {
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        let old = log.topic(name.as_bytes()).map_or_else(Config::default, |t| log.topics().get(t).config());
        let retention = match config.get_item("retention")? {
            Some(value) if !value.is_none() => value.cast_into::<PyDict>()?,
            _ => PyDict::new(config.py()),
        };
        let kept = discard(&old, log);
        let asked: String = member(config, "discard", kept.to_owned())?;
        let (discard_new, discard_old) = match &*asked {
            same if same == kept => (old.discard_new, old.discard_old),
            "new" => (true, false),
            _ => (false, true),
        };
        // A topic may keep its current level even if the node no longer offers it.
        let kept_level = durability(&old, log);
        let asked_level: String = member(config, "durability", kept_level.to_owned())?;
        let compacts = old.cleanup_policy.compacts();
        let implied_policy = match member(config, "compaction", compacts)? {
            same if same == compacts => old.cleanup_policy,
            true => CleanupPolicy::Compact,
            false => CleanupPolicy::Delete,
        };
        let cleanup_policy =
            choice(config, "cleanup_policy", &CleanupPolicy::ALL, CleanupPolicy::as_str, implied_policy)?;
        let mut new = Config {
            partitions: member(config, "partitions", old.partitions)?,
            level: if asked_level == kept_level {
                old.level
            } else {
                level(&asked_level, log.storage.levels(&log.replication))?
            },
            ttl_s: member(config, "ttl_s", old.ttl_s)?,
            retention_age_s: member(&retention, "age_s", old.retention_age_s)?,
            retention_bytes: member(&retention, "bytes", old.retention_bytes)?,
            retention_count: member(&retention, "count", old.retention_count)?,
            discard_new,
            discard_old,
            dedup_window_s: member(config, "dedup_window_s", old.dedup_window_s)?,
            message_bytes_max: member(config, "max_message_bytes", old.message_bytes_max)?,
            partitioner: choice(
                config,
                "partitioner",
                &Partitioner::ALL,
                Partitioner::as_str,
                old.partitioner,
            )?,
            cleanup_policy,
            was_compacted: old.is_sparse() && !cleanup_policy.compacts(),
            tombstone_retention_s: member(config, "tombstone_retention_s", old.tombstone_retention_s)?,
            min_compaction_lag_s: member(config, "min_compaction_lag_s", old.min_compaction_lag_s)?,
            ..old.clone()
        };
        new.kafka = crate::kafka_config::updated(config, &old, &new)?;
        let now_ns = log.now_ns();
        match log.put_topic(name.as_bytes(), &new, now_ns).map_err(to_py)? {
            Put::Created => Ok("created"),
            Put::Updated => Ok("updated"),
            Put::Same => Ok("same"),
        }
    }

    fn topic_get<'py>(&self, py: Python<'py>, name: &str) -> PyResult<Option<Bound<'py, PyDict>>> {
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        log.expire(log.now_ns());
        let Some(index) = log.topic(name.as_bytes()) else { return Ok(None) };
        topic_info(py, log, index).map(Some)
    }

    #[pyo3(signature = (prefix, after, limit, *, deleted = false, search = ""))]
    fn topics_page<'py>(
        &self,
        py: Python<'py>,
        prefix: &str,
        after: Option<Creation>,
        limit: usize,
        deleted: bool,
        search: &str,
    ) -> PyResult<(Bound<'py, PyList>, Option<Creation>)> {
        // Limit the scan, so that a rare prefix among a million topics does not block the event
        // loop.
        const LOOKED_AT_MAX: usize = 20_000;
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        log.expire(log.now_ns());
        let listed = PyList::empty(py);
        let mut last = after;
        for (looked_at, topic) in log.topics().created_after(after).enumerate() {
            if listed.len() >= limit || looked_at >= LOOKED_AT_MAX {
                return Ok((listed, last));
            }
            last = Some((topic.created_ns, topic.id));
            if (topic.deleted_ns != 0) != deleted
                || topic.is_purged()
                || !topic.name.starts_with(prefix.as_bytes())
            {
                continue;
            }
            let matches = |part: &[u8]| part.eq_ignore_ascii_case(search.as_bytes());
            if !search.is_empty() && !topic.name.windows(search.len()).any(matches) {
                continue;
            }
            let parts = topic.parts.as_slice();
            let tiers = tiers(py, log, parts)?;
            let times: Vec<_> =
                parts.iter().filter_map(|p| log.partitions().time_range(*p, &log.storage.memory)).collect();
            let entry = PyDict::new(py);
            entry.set_item("name", topic.name_str())?;
            entry.set_item("topic_id", id_text(topic.id))?;
            entry.set_item("partitions", parts.len())?;
            let records: u64 = parts.iter().map(|p| log.partitions().readable(*p)).sum();
            entry.set_item("records", records)?;
            entry.set_item("bytes", parts.iter().map(|p| log.partition(*p).bytes).sum::<u64>())?;
            entry.set_item("oldest_ns", times.iter().map(|t| t.0).min())?;
            entry.set_item("newest_ns", times.iter().map(|t| t.1).max())?;
            entry.set_item("created_ns", topic.created_ns)?;
            if deleted {
                entry.set_item("deleted_ns", topic.deleted_ns)?;
            }
            entry.set_item("tiers", tiers)?;
            listed.append(entry)?;
        }
        Ok((listed, None))
    }

    fn topic_purge(&self, name: &str, offsets: Vec<u64>) -> PyResult<()> {
        self.lock().edge.log.purge_messages(name.as_bytes(), &offsets).map_err(to_py)
    }

    fn topic_purge_deleted<'py>(
        &self,
        py: Python<'py>,
        name: &str,
        topic_id: Option<&str>,
    ) -> PyResult<Bound<'py, PyDict>> {
        let topic_id = topic_id.map(parse_deleted_id).transpose()?;
        let log = &mut self.lock().edge.log;
        let index = log.purge_deleted(name.as_bytes(), topic_id).map_err(to_py)?;
        topic_info(py, log, index)
    }

    fn topic_delete(&self, name: &str, now_ns: i64) -> PyResult<bool> {
        let log = &mut self.lock().edge.log;
        log.replication.check_topic_leader(name.as_bytes()).map_err(to_py)?;
        Ok(log.delete_topic(name.as_bytes(), now_ns))
    }

    #[pyo3(signature = (name, topic_id = None, *, rename = false))]
    fn topic_undelete(&self, name: &str, topic_id: Option<&str>, rename: bool) -> PyResult<String> {
        let topic_id = topic_id.map(parse_deleted_id).transpose()?;
        let log = &mut self.lock().edge.log;
        log.replication.check_topic_leader(name.as_bytes()).map_err(to_py)?;
        let index = log.undelete(name.as_bytes(), topic_id, rename).map_err(to_py)?;
        Ok(log.topics().get(index).name_str().to_owned())
    }

    #[pyo3(signature = (topic_id, partition, offset, page=None))]
    fn message<'py>(
        &self,
        py: Python<'py>,
        topic_id: &str,
        partition: u32,
        offset: u64,
        page: Option<&Page>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some(id) = ids::parse_topic_id(topic_id.as_bytes()) else { return Ok(None) };
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        let Some(index) = log.topics().find_id(id).filter(|t| log.topics().get(*t).deleted_ns == 0) else {
            return Ok(None);
        };
        let Some(&handle) = log.topics().get(index).parts.as_slice().get(partition as usize) else {
            return Ok(None);
        };
        stored(py, &mut inner.edge, handle, offset, page)
    }

    fn message_by_key(&self, key: &str) -> Option<(String, u16, u64)> {
        let inner = self.lock();
        let log = &inner.edge.log;
        let hash = sprawl_core::batch::key_hash(key.as_bytes());
        let known = log.storage.dedup.keys.find_anywhere(hash, log.now_ns())?;
        let part = log.partition(known.part);
        let topic = log.topics().get(part.topic);
        (topic.deleted_ns == 0).then(|| (id_text(topic.id), part.number, known.offset))
    }

    fn memory_times(&self) -> Option<(i64, i64)> {
        self.lock().edge.log.storage.memory.ring_times()
    }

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
            ("evicted_messages", counted.evicted_records),
            ("retired_messages", counted.retired_records),
            ("slots_in_doubt", counted.doubtful_slots),
            ("disk_behind", counted.behind),
            ("disk_without_room", counted.without_room),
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
            ("messages", log.partitions().records_held()),
            ("route_cache_size", log.routes.len() as u64),
            ("route_cache_capacity", log.routes.capacity() as u64),
            ("dedup_keys", log.storage.dedup.keys.len() as u64),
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
        let answer = PyDict::new(py);
        answer.set_item("counters", counters)?;
        answer.set_item("gauges", gauges)?;
        Ok(answer)
    }
}

/// Converts one partition's batch tuples. `end_lsn` is unused and left at 0.
fn stored_of((topic_id, partition): (u64, u16), batches: Vec<PyStored>) -> Vec<StoredBatch> {
    let stored = |(base, records, length, append_ns)| StoredBatch {
        topic_id,
        partition,
        base,
        records,
        length,
        append_ns,
        end_lsn: 0,
    };
    batches.into_iter().map(stored).collect()
}

fn tier(is_cloud: bool) -> Tier {
    if is_cloud {
        Tier::Cloud
    } else {
        Tier::Disk
    }
}

/// Returns one step's batches from an index value, starting at entry `start`, and the first batch
/// of the next step. Their LSNs are not meaningful.
fn step(
    value: &[u8],
    lifespans: &Lifespans,
    start: usize,
) -> PyResult<(Vec<StoredBatch>, Option<StoredBatch>)> {
    let entries = PartitionEntries::open(value).map_err(|corruption| to_py(corruption.into()))?;
    let mut batches = (start..entries.len()).map(|at| StoredBatch::of_entry(0, &entries.get(at)));
    let taken = lifespans.inner.step(batches.clone());
    let next = batches.nth(taken.len());
    Ok((taken, next))
}

/// Converts a manifest range for the log's cloud accounting.
fn cold_range(range: &PartitionRange) -> ColdRange {
    ColdRange {
        topic_id: range.topic_id,
        partition: range.partition,
        first: range.first,
        end: range.last + 1,
        records: u64::from(range.count),
        bytes: range.log_bytes,
        oldest_ns: range.oldest_ns,
        newest_ns: range.newest_ns,
        last_expiry_ns: range.last_expiry_ns,
    }
}

/// Looks up a record and returns it as a dict, or returns a page request tuple if it was evicted.
fn stored<'py>(
    py: Python<'py>,
    edge: &mut Edge,
    handle: u32,
    offset: u64,
    page: Option<&Page>,
) -> PyResult<Option<Bound<'py, PyAny>>> {
    let now_ns = edge.log.now_ns();
    let page = page.map(|page| &*page.inner);
    let found = match edge.look_up(handle, offset, page, now_ns).map_err(to_py)? {
        Lookup::Found(found) => found,
        Lookup::OnDisk(want) => return Ok(Some(want_tuple(&want).into_pyobject(py)?.into_any())),
        Lookup::Unknown => return Ok(None),
    };
    let log = &edge.log;
    let answer = PyDict::new(py);
    answer.set_item("topic", log.topics().get(log.partition(handle).topic).name_str())?;
    answer.set_item("payload", PyBytes::new(py, &found.value))?;
    if found.is_tombstone {
        answer.set_item("tombstone", true)?;
    }
    answer.set_item("key", found.key.as_deref().map(|key| text_or_bytes(py, key)))?;
    let (headers, mut nulls) = (PyList::empty(py), Vec::new());
    for (name, value) in &found.headers {
        if sprawl_core::delay::is_delay_header(name, value.as_deref().unwrap_or_default()) {
            continue;
        }
        if value.is_none() {
            nulls.push(headers.len());
        }
        headers.append((text_or_bytes(py, name), text_or_bytes(py, value.as_deref().unwrap_or_default())))?;
    }
    if !nulls.is_empty() {
        answer.set_item("null_headers", nulls)?;
    }
    answer.set_item("headers", headers)?;
    answer.set_item("content_type", found.content_type.as_deref())?;
    answer.set_item("timestamp_ms", found.timestamp_ms)?;
    answer.set_item("ttl_s", found.ttl_s)?;
    answer.set_item("append_ns", found.append_ns)?;
    let pairs = found.headers.iter().map(|(name, value)| (&name[..], value.as_deref().unwrap_or_default()));
    answer.set_item("due_ns", log.storage.clock.due_ns(pairs, found.append_ns))?;
    Ok(Some(answer.into_any()))
}

/// Returns the option that the setting `field` names, or `default` if the setting is absent.
fn choice<T: Copy>(
    config: &Bound<'_, PyDict>,
    field: &str,
    options: &[T],
    name_of: fn(T) -> &'static str,
    default: T,
) -> PyResult<T> {
    let name: String = member(config, field, name_of(default).to_owned())?;
    let found = options.iter().copied().find(|option| name_of(*option) == name);
    found.ok_or_else(|| to_py(Problem::new(Code::InvalidMember, format!("unknown {field} {name:?}"))))
}

/// Describes a topic and the local replicas of its partitions.
fn topic_info<'py>(py: Python<'py>, log: &mut Log, index: u32) -> PyResult<Bound<'py, PyDict>> {
    let parts = log.topics().get(index).parts.as_slice().to_vec();
    let listed = PyList::empty(py);
    for handle in parts {
        listed.append(partition_info(py, log, handle)?)?;
    }
    let topic = log.topics().get(index);
    let config = topic.config();
    let retention = PyDict::new(py);
    retention.set_item("age_s", config.retention_age_s)?;
    retention.set_item("bytes", config.retention_bytes)?;
    retention.set_item("count", config.retention_count)?;
    let members = PyDict::new(py);
    members.set_item("partitions", config.partitions)?;
    members.set_item("retention", retention)?;
    members.set_item("ttl_s", config.ttl_s)?;
    members.set_item("durability", durability(&config, log))?;
    members.set_item("discard", discard(&config, log))?;
    members.set_item("dedup_window_s", config.dedup_window_s)?;
    members.set_item("compaction", config.cleanup_policy.compacts())?;
    members.set_item("cleanup_policy", config.cleanup_policy.as_str())?;
    members.set_item("tombstone_retention_s", config.tombstone_retention_s)?;
    members.set_item("min_compaction_lag_s", config.min_compaction_lag_s)?;
    members.set_item("partitioner", config.partitioner.as_str())?;
    members.set_item("max_message_bytes", config.message_bytes_max)?;
    if let Some(kafka) = &config.kafka {
        members.set_item("kafka", crate::kafka_config::to_dict(py, kafka)?)?;
    }
    let answer = PyDict::new(py);
    answer.set_item("name", topic.name_str())?;
    answer.set_item("topic_id", id_text(topic.id))?;
    answer.set_item("config", members)?;
    answer.set_item("partitions", listed)?;
    answer.set_item("created_ns", topic.created_ns)?;
    Ok(answer)
}

fn parse_deleted_id(text: &str) -> PyResult<u64> {
    let detail = "topic_id is not a topic id; GET /v1/topics?deleted=true lists them";
    ids::parse_topic_id(text.as_bytes()).ok_or_else(|| to_py(Problem::new(Code::InvalidParameter, detail)))
}
