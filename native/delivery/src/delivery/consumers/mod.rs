//! The consumers of a node's subscriptions: the order in which they wait, and the sequence
//! "acknowledge, lease, commit, respond" of each request.
//!
//! [`ConsumerQueues`] does no I/O. Its driver passes in requests, notifications and the time, and performs
//! the [`Event`]s that result. Start with `requests`, then read `queue`, which serves the waiting requests of
//! one subscription, and `commits`. See `docs/design/delivery.md#persistence`.

mod acks;
mod commits;
mod pull_ids;
mod queue;
mod rate_limit;
mod requests;
#[cfg(test)]
mod tests;
mod workers;

pub use acks::AppliedAcks;
pub use commits::{CommitId, PendingWrite};
pub use pull_ids::LeasedBatch;
pub use queue::QueueSettings;
pub use requests::{AckResult, Attempt, Batch, Completion, Failure, PullKey, PullOptions, RemoteState};
pub use workers::{Worker, WorkerTable};

use super::ack_id::AckKeys;
use super::subscription::Subscription;
use crate::log::Log;
use crate::read::encode_cache::EncodeCache;
use crate::time_format::Clock;
use commits::Commits;
use pull_ids::PullIds;
use queue::Queue;
use requests::Request;
use std::collections::{BTreeSet, HashMap};
use std::ops::DerefMut;

/// Identifies a subscription's queue on this node. Ids are not reused.
pub type QueueId = u64;
/// Identifies a pull or an ack request on this node. Ids are not reused.
pub type RequestId = u64;

/// A reference to a subscription that the driver uses too.
pub trait SharedSubscription {
    /// Borrows the subscription.
    fn lock(&self) -> impl DerefMut<Target = Subscription>;
}

/// The node state that a call may use.
pub struct Context<'a> {
    /// The message log.
    pub log: &'a mut Log,
    /// Formats times.
    pub clock: &'a mut Clock,
    /// Encodings of the messages that were delivered most recently.
    pub encoded: &'a mut EncodeCache,
    /// The node's counter of delivered messages.
    pub delivered_messages: &'a mut u64,
    /// The node's counter of bytes sent.
    pub bytes_out: &'a mut u64,
    /// Signs and verifies ack ids.
    pub keys: &'a AckKeys,
    /// Node time, which leases use.
    pub now_ns: i64,
    /// Monotonic time, which timeouts and rate limits use.
    pub monotonic_ns: i64,
}

/// Work for the driver, which must perform the events in order.
#[derive(Debug)]
pub enum Event {
    /// Send the response to a request. Everything that it reports is durable.
    Completed(RequestId, Completion),
    /// Send an error response to a request.
    Failed(RequestId, Failure),
    /// Call [`ConsumerQueues::attempt`] for a pull.
    Turn(RequestId),
    /// The subscription has been used, and needs maintenance.
    ///
    /// The flag is false for a pull that found no message. One that has changed nothing but counters is
    /// reported about once a second.
    Used(QueueId, bool),
    /// Start (`true`) or stop calling [`ConsumerQueues::wake`] for new records.
    Watch(QueueId, bool),
    /// Call [`ConsumerQueues::wake`] after other work has had a turn.
    Resume(QueueId),
    /// Perform the read that the subscription wants, then call [`ConsumerQueues::end_read`].
    Read(QueueId),
    /// Continue the search for new keys of a subscription with fair delivery.
    ScanAhead(QueueId),
    /// Disconnect these consumers, whose leases have expired in a full partition.
    Stalled(QueueId, Vec<u32>),
    /// Messages have failed, or outcomes are urgent. Hold the messages, and store dead letters and outcomes.
    Nacked(QueueId),
    /// Acks have queued this many replies. Pass them to their requesters, or else store them.
    Replied(QueueId, usize),
    /// Call [`ConsumerQueues::take_write`] at the end of this event loop iteration.
    Write,
    /// Call [`ConsumerQueues::run_timers`] at this monotonic time, instead of any earlier request.
    Timer(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Timeout(RequestId),
    Unthrottle(QueueId),
    DeferredWrite,
    ExpirePullIds,
}

/// The queues, requests, pull ids and workers of one node.
pub struct ConsumerQueues<S> {
    queues: HashMap<QueueId, Queue<S>>,
    requests: HashMap<RequestId, Request>,
    last_id: u64,
    commits: Commits,
    pull_ids: PullIds,
    /// The workers that have sent requests.
    pub workers: WorkerTable,
    timers: BTreeSet<(i64, Timer)>,
    /// The time of the last [`Event::Timer`], until it is reached.
    alarm_ns: i64,
    events: Vec<Event>,
    /// The buffer into which a pull encodes its messages.
    scratch: Vec<u8>,
}

impl<S> Default for ConsumerQueues<S> {
    fn default() -> Self {
        Self {
            queues: HashMap::new(),
            requests: HashMap::new(),
            last_id: 0,
            commits: Commits::default(),
            pull_ids: PullIds::default(),
            workers: WorkerTable::default(),
            timers: BTreeSet::new(),
            alarm_ns: i64::MAX,
            events: Vec::new(),
            scratch: Vec::new(),
        }
    }
}

impl<S: SharedSubscription> ConsumerQueues<S> {
    /// Takes the events that earlier calls have caused.
    pub fn take_events(&mut self) -> Vec<Event> {
        if let Some(&(due_ns, _)) = self.timers.first().filter(|(due_ns, _)| *due_ns < self.alarm_ns) {
            // An alarm that turns out to be early costs less than moving it for each request.
            self.alarm_ns = due_ns;
            self.events.push(Event::Timer(due_ns));
        }
        std::mem::take(&mut self.events)
    }

    /// Runs the timers that are due.
    pub fn run_timers(&mut self, context: &mut Context<'_>) {
        self.alarm_ns = i64::MAX;
        while let Some(&(_, timer)) = self.timers.first().filter(|(at, _)| *at <= context.monotonic_ns) {
            self.timers.pop_first();
            match timer {
                Timer::Timeout(id) => self.complete(id, None, context.monotonic_ns),
                Timer::Unthrottle(queue) => self.unthrottle(queue, context),
                Timer::DeferredWrite => self.request_write(),
                Timer::ExpirePullIds => self.expire_pull_ids(context.monotonic_ns),
            }
        }
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}
