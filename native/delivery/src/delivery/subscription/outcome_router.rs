//! Adds each outcome to the queues of its destinations, and tracks the partitions that have any.
//!
//! A log without replicas appends the history together with the progress. Leaving that to the Python task
//! cost 4% more CPU time per job at 200 jobs a second, and 22% more at 20.

use super::local_partition::Source;
use super::partitions::Partitions;
use crate::delivery::outcomes::{
    BOUNDED, Charge, Destination, Job, Outcome, OutcomeKind, Output, PendingOutcomes,
};
use crate::delivery::progress::LatestAttempt;
use crate::delivery::ready_queue::ReadyQueue;
use crate::delivery::task_stats::TaskStats;
use crate::log::{Log, name_hash};
use std::sync::Arc;

/// A larger history queue is stored at once, instead of in the next maintenance tick.
const URGENT_HISTORY_BYTES: usize = 1024 * 1024;

/// The state that the outcomes of a subscription's partitions share.
#[derive(Default)]
pub struct Outcomes {
    /// Whether the subscription has a history.
    pub(crate) has_history: bool,
    /// The partitions that may have outcomes.
    pub(super) queued: ReadyQueue,
    /// The name of the worker that pulls next.
    worker: String,
    /// The subscription's name and its history topic's id, while the progress writes store the history.
    pub(super) local_history: Option<(String, u64)>,
    is_urgent: bool,
    new_replies_count: usize,
    /// The partition of the latest outcome for a job batch.
    last_member_at: Option<u32>,
    /// History records that were dropped since the subscription was loaded.
    pub(super) dropped_count: u64,
    /// Its use of the node's budget, for each destination in `BOUNDED`.
    pub(super) charges: [Charge; BOUNDED.len()],
    /// The outcomes by task, since they were last taken.
    pub tasks: TaskStats,
    scratch: Vec<u8>,
}

/// The state of a record before the change that ends its attempt.
pub(super) struct Ending {
    pub offset: u64,
    /// The encoded `Job`, unless the message must be read first.
    pub job: Option<Arc<[u8]>>,
    pub attempt: LatestAttempt,
}

impl Ending {
    /// Describes the end of a job that no consumer runs.
    pub fn without_lease(self) -> Self {
        Self { attempt: LatestAttempt { leased_ns: 0, ..self.attempt }, ..self }
    }
}

/// A consumer's report about an attempt.
#[derive(Clone, Copy, Default)]
pub(super) struct Report<'a> {
    /// The delivery number in its ack id, which the progress lacks if a crash has lost the lease.
    pub delivery: u16,
    pub error: &'a str,
    pub output: Output<'a>,
}

impl Outcomes {
    /// Sets the worker's name for the history records of the next pull.
    pub fn set_worker(&mut self, name: &str) {
        name.clone_into(&mut self.worker);
    }

    /// Queues an outcome for its destinations. The caller schedules the write of the progress.
    #[inline]
    pub(super) fn add(
        &mut self,
        (at, source): (u32, &mut Source),
        ending: Option<Ending>,
        kind: OutcomeKind,
        report: Report<'_>,
        now_ns: i64,
    ) {
        let Some(ending) = ending else { return };
        let delivery = ending.attempt.delivery.max(report.delivery);
        let job = ending.job.as_deref().and_then(|mut bytes| Job::decode(&mut bytes));
        let has_lease = delivery == ending.attempt.delivery;
        let outcome = Outcome {
            kind,
            offset: ending.offset,
            seeks: source.progress.seeks(),
            delivery,
            attempt: delivery - ending.attempt.refunded,
            leased_ns: if has_lease { ending.attempt.leased_ns } else { 0 },
            ended_ns: now_ns,
            job: job.unwrap_or_default(),
            error: report.error.as_bytes(),
            output: report.output,
        };
        if job.is_some() {
            self.route((at, source), outcome);
        } else if self.has_history || kind.is_final() || !report.output.json.is_empty() {
            self.enqueue((at, source), Destination::Unresolved, &outcome);
        }
    }

    pub(super) fn route(&mut self, (at, source): (u32, &mut Source), outcome: Outcome<'_>) {
        self.tasks.add(&outcome);
        for (destination, outcome) in outcome.route() {
            self.enqueue((at, source), destination, &outcome);
        }
    }

    fn enqueue(&mut self, (at, source): (u32, &mut Source), destination: Destination, outcome: &Outcome<'_>) {
        let progress = &mut source.progress;
        self.scratch.clear();
        outcome.encode(&mut self.scratch);
        progress.outcomes.push(&mut progress.pages, destination, &self.scratch);
        self.scratch.shrink_to(64 * 1024);
        self.queued.push(at);
        self.is_urgent |= match destination {
            Destination::History => progress.outcomes.bytes_for(destination) > URGENT_HISTORY_BYTES,
            Destination::Unresolved => !outcome.output.json.is_empty(),
            Destination::Reply => {
                self.new_replies_count += 1;
                false
            }
            Destination::Batch => {
                self.last_member_at = Some(at);
                false
            }
        };
    }

    /// Returns the number of replies that were queued since the last call.
    pub fn take_new_replies_count(&mut self) -> usize {
        std::mem::take(&mut self.new_replies_count)
    }

    /// Returns `true` if another outcome since the last call should not wait for the next maintenance tick.
    pub fn take_urgent(&mut self, log: &Log, partitions: &Partitions) -> bool {
        // Workers that have run out of jobs may be waiting for a final job. The last offset can be a marker.
        let is_drained = |source: &Source| {
            source.progress.unsettled_count() == 0
                && source.progress.next() + 1 >= log.partition(source.handle).last_stable_offset()
        };
        let source = self.last_member_at.take().and_then(|at| partitions.get(at as usize));
        std::mem::take(&mut self.is_urgent) || source.is_some_and(is_drained)
    }

    /// Returns the destinations that have outcomes to store, except a history that the progress writes store.
    pub fn waiting_destinations(
        &mut self,
        partitions: &Partitions,
    ) -> impl Iterator<Item = Destination> + use<> {
        let mut is_waiting = [false; Destination::ALL.len()];
        for _ in 0..self.queued.len() {
            let Some(at) = self.queued.pop() else { break };
            let queues = &partitions[at].progress.outcomes;
            if queues.bytes() > 0 {
                self.queued.push(at);
                for destination in Destination::ALL {
                    is_waiting[destination as usize] |= queues.bytes_for(destination) > 0;
                }
            }
        }
        is_waiting[Destination::History as usize] &= self.local_history.is_none();
        Destination::ALL.into_iter().filter(move |it| is_waiting[*it as usize])
    }

    /// Returns the oldest outcomes of a destination. The last one may exceed `bytes_max`.
    pub fn pending(
        &mut self,
        partitions: &Partitions,
        destination: Destination,
        count_max: usize,
        bytes_max: usize,
    ) -> PendingOutcomes {
        let (mut pending, mut bytes) = (PendingOutcomes::default(), 0);
        for _ in 0..self.queued.len() {
            // The next call starts with the next partition.
            let Some(at) = self.queued.pop() else { break };
            let source = &partitions[at];
            if source.progress.outcomes.bytes() > 0 {
                self.queued.push(at);
            }
            for stored in source.progress.outcomes.iter(destination) {
                bytes += stored.bytes().len();
                pending.stored.push((source.id(), stored));
                if pending.count() >= count_max || bytes >= bytes_max {
                    return PendingOutcomes { is_full: true, ..pending };
                }
            }
        }
        pending
    }

    /// Counts `count` of these outcomes as dropped, because the history topic can never accept them.
    pub fn count_rejected_history(
        &mut self,
        log: &mut Log,
        partitions: &mut Partitions,
        pending: &PendingOutcomes,
        count: u64,
    ) {
        log.outcome_budget.count_dropped(Destination::History, count, log.storage.clock.now_ns());
        if let Some(Source { progress, .. }) =
            pending.stored.first().and_then(|(id, _)| partitions.find_mut(*id))
        {
            progress.outcomes.count_dropped(&mut progress.pages, count);
            self.dropped_count += count;
        }
    }

    /// Returns the number of history records that were dropped since the last call.
    pub fn take_history_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped_count)
    }

    /// Lets the progress writes store the history, until the topic rejects a record.
    ///
    /// This needs a log without replicas, in which the record and the ack are in one commit.
    pub fn store_history_with_progress(&mut self, log: &Log, subscription: String, topic: &str) {
        if log.storage.disk.has_disk() && !log.replication.has_replicas() {
            let index = log.topics().find(topic.as_bytes(), name_hash(topic.as_bytes()));
            self.local_history = index.map(|index| (subscription, log.topics().get(index).id));
        }
    }

    /// Encodes a job that is being delivered, with the name of its worker.
    pub(super) fn encode_job<'a>(&'a mut self, mut job: Job<'a>) -> Arc<[u8]> {
        job.worker = self.worker.as_bytes();
        self.scratch.clear();
        job.encode(&mut self.scratch);
        self.scratch.as_slice().into()
    }
}
