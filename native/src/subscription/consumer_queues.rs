//! Bindings of a node's consumer queues. `sprawl/_hot/consumers.pyx` is their only caller.
use super::consumer_requests::{Completion, ConsumerRequest, PyBatch, batch_from_py, batch_to_py};
use super::progress_records::write_progress;
use super::{AckRequest, AckSeal, ForwardedAcks, Subscription};
use crate::engine::Engine;
use crate::errors::to_py;
use crate::named_tuples::Worker;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use sprawl_core::delivery::consumers::{
    self, Attempt, CommitId, Context, Event, Failure, PullKey, PullOptions, QueueId, QueueSettings,
    RemoteState, RequestId, SharedSubscription,
};
use sprawl_core::delivery::subscription::{self as core, AckError, PullRequest};
use sprawl_core::edge::Edge;
use sprawl_core::edge::consume::result_text;
use sprawl_core::edge::stats::Stats;
use sprawl_core::read::encode::Form;
use std::ops::DerefMut;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Event codes. They must match those in `sprawl/_hot/consumers.pyx`.
const COMPLETED: u8 = 1;
const FAILED: u8 = 2;
const TURN: u8 = 3;
const USED: u8 = 4;
const WATCH: u8 = 5;
const RESUME: u8 = 6;
const READ: u8 = 7;
const SCAN_AHEAD: u8 = 8;
const STALLED: u8 = 9;
const NACKED: u8 = 10;
const WRITE: u8 = 11;
const TIMER: u8 = 12;
const REPLIED: u8 = 13;

struct Shared(Py<Subscription>);

impl SharedSubscription for Shared {
    fn lock(&self) -> impl DerefMut<Target = core::Subscription> {
        self.0.get().lock()
    }
}

/// The batch, its topics, the node that has it instead, its sequence, and whether it is committed.
type PyLeasedBatch<'py> = (PyBatch<'py>, Vec<String>, Option<String>, u64, bool);

type Queues = consumers::ConsumerQueues<Shared>;

/// Node time and monotonic time, in nanoseconds.
type Times = (i64, i64);

/// Credential, subscription id and pull id.
type PyPullKey = (String, u64, Vec<u8>);

fn pull_key((credential, subscription, pull_id): PyPullKey) -> PullKey {
    PullKey { credential, subscription, pull_id }
}

/// The attributes of `sprawl.delivery.subscriptions.consumer.PullOptions`.
#[derive(FromPyObject)]
struct PyPullOptions {
    consumer: u32,
    form: PyBackedStr,
    messages_max: i64,
    bytes_max: i64,
    lease_ns: i64,
    is_stream: bool,
    is_prefetch: bool,
    is_sqs_receive: bool,
}

impl PyPullOptions {
    fn convert(self) -> PyResult<PullOptions> {
        let form = match &*self.form {
            "json" => Form::Json,
            "ndjson" => Form::Ndjson,
            "sse" => Form::Sse,
            "ws-json" => Form::WsJson,
            other => return Err(PyValueError::new_err(format!("unsupported subscription format {other}"))),
        };
        let Self { consumer, lease_ns, is_stream, is_prefetch, is_sqs_receive, .. } = self;
        let (messages_max, bytes_max) = (self.messages_max.max(0) as u64, self.bytes_max.max(0) as usize);
        let limits =
            PullRequest { messages_max, bytes_max, lease_ns, form, consumer, is_prefetch, is_sqs_receive };
        Ok(PullOptions { limits, is_stream, ..PullOptions::default() })
    }
}

/// The attributes of `sprawl.delivery.subscriptions.consumer.QueueSettings`.
#[derive(FromPyObject)]
struct PyQueueSettings {
    subscription: u64,
    topics: Vec<String>,
    consumers_settle: bool,
    settles_on_lease: bool,
    disconnects_stalled: bool,
    is_fair: bool,
    stores_progress: bool,
    stores_leases: bool,
}

fn event_to_py(py: Python<'_>, event: Event) -> PyResult<(u8, u64, Py<PyAny>)> {
    Ok(match event {
        Event::Completed(id, inner) => (COMPLETED, id, Completion { inner }.into_py_any(py)?),
        Event::Failed(id, Failure::Rejected(problem)) => (FAILED, id, to_py(problem).into_py_any(py)?),
        Event::Failed(id, Failure::Closed) => (FAILED, id, "closed".into_py_any(py)?),
        Event::Failed(id, Failure::Unreadable) => (FAILED, id, "unreadable".into_py_any(py)?),
        Event::Failed(id, Failure::Unconfirmed) => (FAILED, id, "unconfirmed".into_py_any(py)?),
        Event::Failed(id, Failure::Remote) => (FAILED, id, py.None()),
        Event::Turn(id) => (TURN, id, py.None()),
        Event::Used(queue, has_messages) => (USED, queue, has_messages.into_py_any(py)?),
        Event::Watch(queue, is_watching) => (WATCH, queue, is_watching.into_py_any(py)?),
        Event::Resume(queue) => (RESUME, queue, py.None()),
        Event::Read(queue) => (READ, queue, py.None()),
        Event::ScanAhead(queue) => (SCAN_AHEAD, queue, py.None()),
        Event::Stalled(queue, consumers) => (STALLED, queue, consumers.into_py_any(py)?),
        Event::Nacked(queue) => (NACKED, queue, py.None()),
        Event::Replied(queue, count) => (REPLIED, queue, count.into_py_any(py)?),
        Event::Write => (WRITE, 0, py.None()),
        Event::Timer(due_ns) => (TIMER, 0, due_ns.into_py_any(py)?),
    })
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct ConsumerQueues {
    engine: Py<Engine>,
    seal: Py<AckSeal>,
    inner: Mutex<Queues>,
}

impl ConsumerQueues {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run<R>(
        &self,
        (now_ns, monotonic_ns): Times,
        work: impl FnOnce(&mut Queues, &mut Context<'_>) -> R,
    ) -> R {
        let Edge { log, clock, encoded, stats, .. } = &mut self.engine.get().lock().edge;
        let Stats { delivered_messages, bytes_out, .. } = stats;
        let keys = &self.seal.get().lock();
        let mut context =
            Context { log, clock, encoded, delivered_messages, bytes_out, keys, now_ns, monotonic_ns };
        work(&mut self.lock(), &mut context)
    }
}

#[pymethods]
impl ConsumerQueues {
    #[new]
    fn new(engine: Py<Engine>, ack_seal: Py<AckSeal>) -> Self {
        Self { engine, seal: ack_seal, inner: Mutex::default() }
    }

    fn take_events(&self, py: Python<'_>) -> PyResult<Vec<(u8, u64, Py<PyAny>)>> {
        let events = self.lock().take_events();
        events.into_iter().map(|event| event_to_py(py, event)).collect()
    }

    fn run_timers(&self, times: Times) {
        self.run(times, Queues::run_timers);
    }

    // Queues

    fn add_queue(&self, subscription: Py<Subscription>, settings: PyQueueSettings) -> QueueId {
        let settings = QueueSettings {
            subscription: settings.subscription,
            topics: settings.topics,
            consumers_settle: settings.consumers_settle,
            settles_on_lease: settings.settles_on_lease,
            disconnects_stalled: settings.disconnects_stalled,
            is_fair: settings.is_fair,
            stores_progress: settings.stores_progress,
            stores_leases: settings.stores_leases,
        };
        self.lock().add_queue(Shared(subscription), settings)
    }

    fn close_queue(&self, queue: QueueId, times: Times) {
        self.run(times, |queues, context| queues.close_queue(queue, context));
    }

    fn replace_subscription(&self, queue: QueueId, subscription: Py<Subscription>) {
        self.lock().replace_subscription(queue, Shared(subscription));
    }

    fn rewatch(&self, queue: QueueId, has_shards: bool) {
        self.lock().rewatch(queue, has_shards);
    }

    fn set_paused(&self, queue: QueueId, is_paused: bool) {
        self.lock().set_paused(queue, is_paused);
    }

    fn drain(&self, queue: QueueId, monotonic_ns: i64) {
        self.lock().drain(queue, monotonic_ns);
    }

    fn waiting_counts(&self, queue: QueueId) -> (usize, usize) {
        self.lock().waiting_counts(queue)
    }

    fn waiting_consumers(&self, queue: QueueId) -> Vec<u32> {
        self.lock().waiting_consumers(queue).collect()
    }

    fn is_exhausted(&self, queue: QueueId) -> bool {
        self.lock().is_exhausted(queue)
    }

    fn set_rate_limit(&self, queue: QueueId, rate: f64, burst: f64, monotonic_ns: i64) {
        self.lock().set_rate_limit(queue, rate, burst, monotonic_ns);
    }

    fn is_throttled(&self, queue: QueueId) -> bool {
        self.lock().is_throttled(queue)
    }

    fn reserve_rate(&self, queue: QueueId, count: u64, monotonic_ns: i64) -> u64 {
        self.lock().reserve_rate(queue, count, monotonic_ns)
    }

    fn refund_rate(&self, queue: QueueId, count: u64) {
        self.lock().refund_rate(queue, count);
    }

    fn wake(&self, queues: Vec<QueueId>, times: Times) {
        self.run(times, |all, context| {
            for queue in queues {
                all.wake(queue, context);
            }
        });
    }

    fn uncommitted_partitions(&self) -> Vec<u32> {
        let inner = self.engine.get().lock();
        self.lock().uncommitted_partitions(&inner.edge.log)
    }

    /// Takes queues, each with a partition's handle. Returns whether a write has become necessary.
    fn lease_uncommitted(&self, queues: Vec<(QueueId, u32)>, times: Times) -> bool {
        self.run(times, |all, context| {
            for (queue, handle) in queues {
                all.lease_uncommitted(queue, handle, context);
            }
            all.is_write_requested()
        })
    }

    fn wake_unblocked(&self, queue: QueueId, freed: bool, times: Times) {
        self.run(times, |queues, context| queues.wake_unblocked(queue, freed, context));
    }

    fn expire(&self, queue: QueueId, times: Times) {
        self.run(times, |queues, context| queues.expire(queue, context));
    }

    fn read_ahead(&self, queue: QueueId) -> bool {
        self.lock().read_ahead(queue)
    }

    fn end_read(&self, queue: QueueId, is_fed: bool, times: Times) {
        self.run(times, |queues, context| queues.end_read(queue, is_fed, context));
    }

    fn take<'py>(
        &self,
        py: Python<'py>,
        queue: QueueId,
        options: PyPullOptions,
        remote_in_flight: (i64, i64),
        times: Times,
    ) -> PyResult<Option<PyBatch<'py>>> {
        let options = options.convert()?;
        let batch =
            self.run(times, |queues, context| queues.take(queue, &options, remote_in_flight, context));
        Ok(batch.map(|batch| batch_to_py(py, &batch)))
    }

    fn acknowledge(&self, queue: QueueId, request: &AckRequest, times: Times) -> (Vec<&'static str>, bool) {
        let (results, has_freed) =
            self.run(times, |queues, context| queues.acknowledge(queue, &request.inner, context));
        let text =
            |result| if result == Err(AckError::Elsewhere) { "elsewhere" } else { result_text(result) };
        (results.into_iter().map(text).collect(), has_freed)
    }

    // Requests

    /// Opens a parsed request, and returns it with its worker's consumer id. Returns `None` for a repeat.
    fn open_request(
        &self,
        queue: QueueId,
        request: &ConsumerRequest,
        caller: (PyBackedStr, PyBackedStr, usize),
        now_ns: i64,
    ) -> Option<(RequestId, u32)> {
        let (credential, address, bytes_max) = caller;
        request.inner.open(&mut self.lock(), queue, (&credential, &address, bytes_max), now_ns)
    }

    fn start_request(
        &self,
        id: RequestId,
        request: &ConsumerRequest,
        subscription: &Subscription,
        times: Times,
    ) -> (bool, Option<ForwardedAcks>) {
        let applied = self.run(times, |queues, context| request.inner.start(queues, id, context));
        let forwarded = request.inner.acks.as_ref().zip(applied.forwarded);
        (applied.has_freed, forwarded.map(|(acks, it)| ForwardedAcks::from_results(subscription, acks, it)))
    }

    fn open_pull(
        &self,
        queue: QueueId,
        options: PyPullOptions,
        wait_ns: i64,
        key: Option<PyPullKey>,
        is_local: bool,
    ) -> PyResult<RequestId> {
        let options = PullOptions { wait_ns, is_local, is_task: key.is_none(), ..options.convert()? };
        Ok(self.lock().open(queue, Some(options), key.map(pull_key)))
    }

    fn restrict_to_shard(&self, id: RequestId, expires_ns: i64) {
        self.lock().restrict_to_shard(id, expires_ns);
    }

    fn start(&self, id: RequestId, has_acked: bool, times: Times) {
        self.run(times, |queues, context| {
            if has_acked {
                queues.start_after_acks(id, Vec::new(), context);
            } else {
                queues.start(id, context);
            }
        });
    }

    /// Returns `None` if an event follows, a batch, or whether to poll all of the other leaders.
    fn attempt(
        &self,
        py: Python<'_>,
        id: RequestId,
        may_have_messages: bool,
        in_flight: (i64, i64),
        times: Times,
    ) -> PyResult<Py<PyAny>> {
        let remote = RemoteState { may_have_messages, in_flight };
        match self.run(times, |queues, context| queues.attempt(id, remote, context)) {
            Attempt::Pending => Ok(py.None()),
            Attempt::Leased(batch) => batch_to_py(py, &batch).into_py_any(py),
            Attempt::PollShards { all } => all.into_py_any(py),
        }
    }

    fn limits(&self, id: RequestId) -> Option<(u32, u64, usize, i64, bool, bool)> {
        let it = self.lock().limits(id)?;
        Some((it.consumer, it.messages_max, it.bytes_max, it.lease_ns, it.is_prefetch, it.is_sqs_receive))
    }

    fn requeue(&self, id: RequestId) -> bool {
        self.lock().requeue(id)
    }

    fn complete_from_shards(&self, id: RequestId, batch: PyBatch<'_>, is_remote: bool, times: Times) -> bool {
        let batch = batch_from_py(batch);
        self.run(times, |queues, context| queues.complete_from_shards(id, batch, is_remote, context))
    }

    fn end_remote_commit(&self, id: RequestId, times: Times) {
        self.run(times, |queues, context| queues.end_remote_commit(id, context));
    }

    fn end_forwarded_acks(&self, id: RequestId, acks: &ForwardedAcks, times: Times) {
        self.run(times, |queues, context| queues.end_forwarded_acks(id, acks.final_results(), context));
    }

    fn fail(&self, id: RequestId, times: Times) {
        self.run(times, |queues, context| queues.fail(id, Failure::Remote, context));
    }

    fn abort(&self, id: RequestId, times: Times) {
        self.run(times, |queues, context| queues.abort(id, Failure::Remote, context));
    }

    fn cancel(&self, id: RequestId, times: Times) -> bool {
        self.run(times, |queues, context| queues.cancel(id, context))
    }

    // Pull ids

    fn stop_for_repeat(&self, key: PyPullKey, times: Times) -> Option<RequestId> {
        self.run(times, |queues, context| queues.stop_for_repeat(&pull_key(key), context))
    }

    #[allow(clippy::type_complexity)] // the fields of a leased batch
    fn leased_batch<'py>(&self, py: Python<'py>, key: PyPullKey) -> Option<PyLeasedBatch<'py>> {
        let found = self.lock().leased_batch(&pull_key(key))?.clone();
        let is_committed = match &found.batch.appended {
            Some(append) => self.engine.get().lock().edge.log.is_committed(append)?,
            None => true,
        };
        let batch = batch_to_py(py, &found.batch);
        Some((batch, found.topics.to_vec(), found.node_id, found.sequence, is_committed))
    }

    fn reserve_pull_id(
        &self,
        queue: QueueId,
        key: PyPullKey,
        server: (String, u32),
        monotonic_ns: i64,
    ) -> bool {
        self.lock().reserve_pull_id(queue, pull_key(key), server, monotonic_ns)
    }

    // Progress writes

    fn write_soon(&self, queue: QueueId, with_leases: bool) {
        self.lock().write_soon(queue, with_leases);
    }

    fn is_dirty(&self, queue: QueueId) -> bool {
        self.lock().is_dirty(queue)
    }

    /// Appends the scheduled progress. Returns the commit that requests wait for, if any, and its mark.
    fn flush(&self, times: Times) -> PyResult<Option<(CommitId, u64)>> {
        let flushed = self.run(times, |queues, context| {
            let (write, log) = (queues.take_write(), &mut *context.log);
            let (commit, subscriptions) = (write.commit, write.subscriptions.into_iter());
            let result =
                write_progress(log, subscriptions.map(|(it, all)| (it.0.get(), all)), context.now_ns);
            if let (Some(commit), Err(problem)) = (commit, &result) {
                queues.end_commit(commit, &Err(Failure::Rejected(problem.clone())), context);
            }
            result.map(|()| commit.map(|commit| (commit, context.log.storage.disk.mark())))
        });
        flushed.map_err(to_py)
    }

    fn write(&self, subscriptions: Vec<Py<Subscription>>, with_leases: bool, now_ns: i64) -> PyResult<()> {
        let subscriptions = subscriptions.iter().map(|it| (it.get(), with_leases));
        let result = write_progress(&mut self.engine.get().lock().edge.log, subscriptions, now_ns);
        result.map_err(to_py)
    }

    fn end_commit(&self, commit: CommitId, is_durable: bool, times: Times) {
        let result = is_durable.then_some(()).ok_or(Failure::Unconfirmed);
        self.run(times, |queues, context| queues.end_commit(commit, &result, context));
    }

    // Workers

    #[pyo3(signature = (subscription, name, address, now_ns, *, lease_ns = 0, extension_ns = 0, consumer = 0))]
    #[allow(clippy::too_many_arguments)] // keyword-only facts
    fn record_worker(
        &self,
        subscription: u64,
        name: &[u8],
        address: &str,
        now_ns: i64,
        lease_ns: i64,
        extension_ns: i64,
        consumer: u32,
    ) -> u32 {
        let mut queues = self.lock();
        let worker = queues.workers.touch(subscription, name, address, now_ns);
        worker.note_leases(lease_ns, extension_ns);
        worker.other_consumers.extend((consumer != 0).then_some(consumer));
        worker.consumer
    }

    /// Forgets a worker's ended consumers, once it has more than `count_max`. `connected` lists the others.
    fn prune_consumers(
        &self,
        subscription: u64,
        count_max: usize,
        connected: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let count = self.lock().workers.of(subscription).next_back().map_or(0, |it| it.other_consumers.len());
        if count > count_max {
            let connected: Vec<u32> = connected.call0()?.extract()?;
            self.lock().workers.prune_consumers(subscription, &connected.into_iter().collect());
        }
        Ok(())
    }

    fn worker_name(&self, subscription: u64, consumer: u32) -> String {
        self.lock().workers.name_of(subscription, consumer).to_owned()
    }

    fn workers(&self, subscription: u64) -> Vec<Worker> {
        let convert = |it: &consumers::Worker| Worker {
            name: it.name.clone(),
            consumer: it.consumer,
            address: it.address.clone(),
            seen_ns: it.seen_ns,
            extended_until_ns: it.extended_until_ns,
        };
        self.lock().workers.of(subscription).map(convert).collect()
    }

    /// Returns the consumer ids of each worker's streams and other pulls, with the worker's own id.
    fn other_consumers(&self, subscription: u64) -> Vec<(u32, u32)> {
        let queues = self.lock();
        let workers = queues.workers.of(subscription);
        workers.flat_map(|it| it.other_consumers.iter().map(|other| (*other, it.consumer))).collect()
    }

    fn may_hold_leases(&self, subscription: u64, default_lease_ns: i64, now_ns: i64) -> bool {
        self.lock().workers.may_hold_leases(subscription, default_lease_ns, now_ns)
    }
}
