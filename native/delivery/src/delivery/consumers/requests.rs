//! The life of a pull or an ack request, from `open` to its response.
//!
//! ```text
//! Opened ─► Woken ◄─► Queued, AwaitingCredit or AtShards ─► Leased ─► Event::Completed
//! ```
//!
//! A request leaves `Leased` once its acks are durable and, if it has a pull id, its leases too.

use super::{ConsumerQueues, Context, Event, QueueId, RequestId, SharedSubscription, Timer};
use crate::delivery::subscription::{AckError, PullRequest};
use crate::log::Append;
use crate::problem::Problem;
use crate::read::encode::Form;
use std::sync::Arc;

/// The result for one ack id.
pub type AckResult = Result<(), AckError>;

/// Identifies a pull.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PullKey {
    /// The name of the caller, or empty if authentication is off.
    pub credential: String,
    /// The subscription's id.
    pub subscription: u64,
    /// The value of `Pull-Id`.
    pub pull_id: Vec<u8>,
}

/// Leased messages.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The messages, in the format of the pull.
    pub data: Vec<u8>,
    /// Their number.
    pub messages: u64,
    /// A JSON array of the unreadable offset ranges that were skipped before them, or empty.
    pub gaps: Vec<u8>,
    /// Set if they were leased before their commit, in a log that a new leader can truncate.
    pub appended: Option<Append>,
}

/// The parameters of a pull.
#[derive(Clone, Copy, Debug)]
pub struct PullOptions {
    /// The consumer, its format and its limits.
    pub limits: PullRequest,
    /// Whether the limits apply to all of the consumer's unacknowledged messages.
    pub is_stream: bool,
    /// How long to wait for new messages. Disk reads are awaited in addition.
    pub wait_ns: i64,
    /// The monotonic time after which the pull neither leases nor waits for a disk read.
    pub expires_ns: i64,
    /// Whether to ignore the partitions that other nodes lead.
    pub is_local: bool,
    /// Whether the pull leases only inside [`ConsumerQueues::attempt`], which then returns the batch.
    /// A task needs this, because it may be cancelled between its wakeup and its next step.
    pub is_task: bool,
}

impl Default for PullOptions {
    fn default() -> Self {
        let limits = PullRequest {
            messages_max: 0,
            bytes_max: 0,
            lease_ns: 0,
            form: Form::Json,
            consumer: 0,
            is_prefetch: false,
            is_sqs_receive: false,
        };
        Self { limits, is_stream: false, wait_ns: 0, expires_ns: i64::MAX, is_local: false, is_task: false }
    }
}

/// The state of a subscription's partitions on other nodes, as the driver knows it.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemoteState {
    /// Whether another leader may have deliverable messages.
    pub may_have_messages: bool,
    /// The consumer's unacknowledged messages and bytes there.
    pub in_flight: (i64, i64),
}

/// The result of [`ConsumerQueues::attempt`].
#[derive(Debug, PartialEq, Eq)]
pub enum Attempt {
    /// An event will continue or end the request.
    Pending,
    /// A task's pull has leased these messages.
    Leased(Batch),
    /// The driver must pull from the other leaders. It then calls
    /// [`ConsumerQueues::complete_from_shards`], or attempts again if they had nothing.
    PollShards {
        /// Whether to include the leaders that are not known to have messages.
        all: bool,
    },
}

/// The successful result of a request.
#[derive(Debug)]
pub struct Completion {
    /// Whether the request was a pull.
    pub is_pull: bool,
    /// The leased messages.
    pub batch: Option<Arc<Batch>>,
    /// The subscription's topics.
    pub topics: Arc<[String]>,
    /// The results of the request's acks.
    pub ack_results: Option<Vec<AckResult>>,
    /// Whether the leases count as attempts only once they are started.
    pub is_prefetch: bool,
    /// Whether a repeat of the pull has ended it.
    pub is_repeated: bool,
}

/// Why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The subscription was deleted, replaced or moved.
    Closed,
    /// A disk read has failed.
    Unreadable,
    /// The log has rejected the progress.
    Rejected(Problem),
    /// It is unknown whether the progress is durable.
    Unconfirmed,
    /// A request to another node has failed. The driver has the error.
    Remote,
}

/// The part of a request that a commit makes durable.
#[derive(Clone, Copy, Debug)]
pub(super) enum Awaited {
    Acks,
    Leases,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It has not tried to lease yet.
    Opened,
    /// It is not queued, and its next attempt is due.
    Woken,
    Queued {
        until_ns: i64,
    },
    /// Its consumer is at the in-flight limit, and waits for acks instead of new messages.
    AwaitingCredit {
        until_ns: i64,
    },
    /// The driver is pulling from other leaders.
    AtShards,
    /// It leases nothing more.
    Leased,
}

pub(super) struct Request {
    pub queue: QueueId,
    topics: Arc<[String]>,
    is_pull: bool,
    pub options: PullOptions,
    pub key: Option<Arc<PullKey>>,
    pub state: State,
    /// When the wait for new messages ends.
    pub deadline_ns: i64,
    /// Whether it has been woken for messages, which the next waiter must get if this one leaves.
    pub has_turn: bool,
    /// Whether it was woken as the first waiter, and keeps that place if it finds nothing.
    pub is_first: bool,
    pub has_polled_shards: bool,
    pub remote_in_flight: (i64, i64),
    /// Set while it is `AtShards` if it must not continue afterwards.
    pub is_stopped: bool,
    is_repeated: bool,
    /// Whether its response reports acks, which an error would hide.
    pub has_acked: bool,
    pub ack_results: Option<Vec<AckResult>>,
    pub awaits_acks: bool,
    awaits_leases: bool,
    batch: Option<Arc<Batch>>,
}

impl<S: SharedSubscription> ConsumerQueues<S> {
    /// Creates a request, which is a pull if it has `options`. It does nothing until it is started.
    ///
    /// A pull with a `key` responds only once its leases are durable. No pull with that key may be
    /// running; see [`ConsumerQueues::stop_for_repeat`].
    pub fn open(&mut self, queue: QueueId, options: Option<PullOptions>, key: Option<PullKey>) -> RequestId {
        let (id, key) = (self.new_id(), key.map(Arc::new));
        self.pull_ids.running.extend(key.clone().map(|key| (key, id)));
        let request = Request {
            queue,
            topics: self.queues.get(&queue).map_or_default(|queue| Arc::clone(&queue.topics)),
            is_pull: options.is_some(),
            options: options.unwrap_or_default(),
            key,
            state: State::Opened,
            deadline_ns: 0,
            has_turn: false,
            is_first: false,
            has_polled_shards: false,
            remote_in_flight: (0, 0),
            is_stopped: false,
            is_repeated: false,
            has_acked: false,
            ack_results: None,
            awaits_acks: false,
            awaits_leases: false,
            batch: None,
        };
        self.requests.insert(id, request);
        id
    }

    /// Returns the consumer and the limits of a pull that has not ended.
    #[must_use]
    pub fn limits(&self, id: RequestId) -> Option<PullRequest> {
        self.requests.get(&id).map(|request| request.options.limits)
    }

    /// Limits an opened pull to the local partitions, without a wait and until a monotonic time.
    pub fn restrict_to_shard(&mut self, id: RequestId, expires_ns: i64) {
        if let Some(Request { options, .. }) = self.requests.get_mut(&id) {
            (options.is_local, options.wait_ns, options.expires_ns) = (true, 0, expires_ns);
        }
    }

    /// Starts an opened request. A task calls [`ConsumerQueues::attempt`] instead.
    pub fn start(&mut self, id: RequestId, context: &mut Context<'_>) {
        let Some(request) = self.requests.get_mut(&id).filter(|it| it.state == State::Opened) else { return };
        if !request.is_pull {
            self.complete(id, None, context.monotonic_ns);
            return;
        }
        request.begin(context.monotonic_ns);
        let (queue_id, deadline_ns) = (request.queue, request.deadline_ns);
        match self.queues.get(&queue_id) {
            // Another attempt would find nothing, and would seal the batches of this tick early.
            Some(queue) if request.options.wait_ns > 0 && queue.is_known_empty(context.now_ns) => {
                self.enqueue(id, deadline_ns);
            }
            Some(queue) if queue.needs_driver() => self.events.push(Event::Turn(id)),
            _ => drop(self.attempt(id, RemoteState::default(), context)),
        }
    }

    /// Completes a pull with the messages that the driver has leased from several leaders.
    ///
    /// Returns `true` if the driver must commit the leases and call [`ConsumerQueues::end_remote_commit`].
    /// A pull with an id needs this if some of the leases are `remote`.
    pub fn complete_from_shards(
        &mut self,
        id: RequestId,
        batch: Batch,
        remote: bool,
        context: &mut Context<'_>,
    ) -> bool {
        let Some(request) = self.requests.get(&id) else { return false };
        let (queue, commits_remotely) = (request.queue, remote && request.key.is_some());
        self.finish_leasing(id, Some(batch), commits_remotely, context.monotonic_ns);
        self.wake(queue, context);
        commits_remotely
    }

    /// Continues a pull whose leases are durable at all their leaders.
    pub fn end_remote_commit(&mut self, id: RequestId, context: &mut Context<'_>) {
        self.end_wait(id, Awaited::Leases, Ok(()), context);
    }

    /// Fails a pull that cannot lease. If it has acks, it reports their results and no messages
    /// instead, and the consumer's next pull gets the error.
    pub fn fail(&mut self, id: RequestId, failure: Failure, context: &mut Context<'_>) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        if request.has_acked {
            self.stop(id, context);
        } else {
            if let Some(key) = request.key.take() {
                self.pull_ids.running.remove(&key);
            }
            self.abort(id, failure, context);
        }
    }

    /// Fails a request whose acks or leases may not be durable.
    pub fn abort(&mut self, id: RequestId, failure: Failure, context: &mut Context<'_>) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.awaits_acks = false;
            self.events.push(Event::Failed(id, failure));
            self.cancel(id, context);
        }
    }

    /// Drops a request without a response.
    ///
    /// Returns `false` for a pull with an id that is at other leaders. A repeat must get what they
    /// lease, so the driver still has to report the result.
    pub fn cancel(&mut self, id: RequestId, context: &mut Context<'_>) -> bool {
        let Some(request) = self.requests.get_mut(&id) else { return true };
        if request.state == State::AtShards && request.key.is_some() {
            request.is_stopped = true;
            return false;
        }
        let turn = request.turn();
        self.end_leasing(id);
        self.requests.remove(&id);
        if let Some(queue) = turn {
            self.wake(queue, context);
        }
        true
    }

    /// Ends the running pull with this key, if any, with an empty response.
    ///
    /// Returns the pull if it is at other leaders. The repeat must then wait for their result.
    pub fn stop_for_repeat(&mut self, key: &PullKey, context: &mut Context<'_>) -> Option<RequestId> {
        let id = *self.pull_ids.running.get(key)?;
        let request = self.requests.get_mut(&id)?;
        request.is_repeated = true;
        if request.state == State::AtShards {
            request.is_stopped = true;
            return Some(id);
        }
        self.stop(id, context);
        None
    }

    /// Completes a pull without messages, and passes on its turn.
    fn stop(&mut self, id: RequestId, context: &mut Context<'_>) {
        let turn = self.requests.get(&id).and_then(Request::turn);
        self.complete(id, None, context.monotonic_ns);
        if let Some(queue) = turn {
            self.wake(queue, context);
        }
    }

    pub(super) fn complete(&mut self, id: RequestId, batch: Option<Batch>, monotonic_ns: i64) {
        self.finish_leasing(id, batch, false, monotonic_ns);
    }

    fn finish_leasing(
        &mut self,
        id: RequestId,
        batch: Option<Batch>,
        commits_remotely: bool,
        monotonic_ns: i64,
    ) {
        if !self.end_leasing(id) {
            return;
        }
        let request = self.requests.get_mut(&id).expect("it has just ended leasing");
        let (queue, awaits_acks) = (request.queue, request.awaits_acks);
        request.batch = batch.map(Arc::new);
        if let (Some(key), Some(batch)) = (request.key.clone(), request.batch.clone()) {
            let commits_locally = self.queues.get(&queue).is_none_or(|it| it.settings.stores_leases);
            request.awaits_leases = commits_locally || commits_remotely;
            let source = (Arc::clone(&request.topics), request.options.limits.consumer, None);
            self.store_batch(key, batch, source, monotonic_ns);
            if commits_locally && !commits_remotely {
                self.await_write(id, Awaited::Leases);
                self.write_soon(queue, true);
            }
        }
        if awaits_acks {
            // Their write may have been deferred.
            self.request_write();
        }
        self.respond_if_durable(id);
    }

    /// Moves a request to `Leased`. Returns `false` if it is already leased, or has ended.
    fn end_leasing(&mut self, id: RequestId) -> bool {
        self.dequeue(id);
        let Some(request) = self.requests.get_mut(&id).filter(|it| it.state != State::Leased) else {
            return false;
        };
        (request.state, request.has_turn) = (State::Leased, false);
        if let Some(key) = &request.key {
            self.pull_ids.running.remove(key);
        }
        true
    }

    /// Removes a request from its queue and stops its timeout, if it is waiting.
    pub(super) fn dequeue(&mut self, id: RequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let (State::Queued { until_ns } | State::AwaitingCredit { until_ns }) = request.state else { return };
        self.timers.remove(&(until_ns, Timer::Timeout(id)));
        if let Some(queue) = self.queues.get_mut(&request.queue) {
            let is_queued = matches!(request.state, State::Queued { .. });
            let list = if is_queued { &mut queue.waiters } else { &mut queue.awaiting_credit };
            list.iter().position(|one| *one == id).and_then(|at| list.remove(at));
        }
        request.state = State::Woken;
    }

    pub(super) fn end_wait(
        &mut self,
        id: RequestId,
        awaited: Awaited,
        result: Result<(), Failure>,
        context: &mut Context<'_>,
    ) {
        if let Err(failure) = result {
            self.abort(id, failure, context);
            return;
        }
        let Some(request) = self.requests.get_mut(&id) else { return };
        match awaited {
            Awaited::Acks => request.awaits_acks = false,
            Awaited::Leases => request.awaits_leases = false,
        }
        self.start(id, context);
        self.respond_if_durable(id);
    }

    fn respond_if_durable(&mut self, id: RequestId) {
        let is_due = |it: &Request| it.state == State::Leased && !it.awaits_acks && !it.awaits_leases;
        if self.requests.get(&id).is_some_and(is_due)
            && let Some(request) = self.requests.remove(&id)
        {
            let Request { is_pull, batch, topics, ack_results, is_repeated, options, .. } = request;
            let is_prefetch = options.limits.is_prefetch;
            let completion = Completion { is_pull, batch, topics, ack_results, is_prefetch, is_repeated };
            self.events.push(Event::Completed(id, completion));
        }
    }
}

impl Request {
    /// Starts the wait for new messages.
    pub fn begin(&mut self, monotonic_ns: i64) {
        (self.state, self.deadline_ns) = (State::Woken, monotonic_ns.saturating_add(self.options.wait_ns));
    }

    /// Returns the queue to wake if this request leaves without using its turn.
    fn turn(&self) -> Option<QueueId> {
        self.has_turn.then_some(self.queue)
    }
}
