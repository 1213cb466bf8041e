//! The state and statistics of one locally served partition.

use super::burst::Burst;
use super::requests_and_stats::PartitionStats;
use crate::batch::RecordPosition;
use crate::delivery::progress::{Policy, Progress};
use crate::delivery::shard_scope::{PartitionId, PartitionRef};
use crate::ids::redrive_slot;
use crate::log::page::Page;
use crate::log::{CleanupPolicy, HoldCause, Log, seconds};
use crate::problem::{Code, Problem};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The uncommitted records that a partition's progress includes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uncommitted {
    pub end: u64,
    /// When the first of them was scanned.
    pub since_ns: i64,
}

/// The progress of a partition's sweep for expired records.
#[derive(Debug, Default)]
pub(super) struct ExpirySweep {
    /// The partition's seek count when the sweep began.
    pub seeks: u64,
    /// The first offset that has not been read.
    pub next: u64,
    /// The end of each range that has been read and has records with a TTL, by its earliest expiry and its start.
    pub ranges: BTreeMap<(i64, u64), u64>,
}

/// The most urgent kind of change since a source's progress was last persisted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unwritten {
    Nothing,
    /// Records were delivered. Losing this change only affects attempt counts.
    Delivered,
    /// An acknowledgement was accepted. It must be persisted before the response is sent.
    Settled,
}

/// The earliest due time of the unread records `from..to`. It outlasts their eviction from memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnreadScan {
    pub from: u64,
    /// [`u64::MAX`] after a record without a delay, because no later record is due before it.
    pub to: u64,
    pub due_ns: i64,
}

impl UnreadScan {
    pub fn new(from: u64) -> Self {
        Self { from, to: from, due_ns: i64::MAX }
    }
}

/// Where the last dry run stopped, so that an unchanged partition is not read again. Each entry
/// starts with the partition's number of removed records at that time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Checked {
    /// The first unread offset, and the seek count.
    pub unread: Option<(u64, u64, u64)>,
    /// The first ready offset.
    pub ready: Option<(u64, u64)>,
}

/// The subscription's state for one partition that this node serves.
pub struct Source {
    pub(super) handle: u32,
    pub(super) topic: u32,
    pub(super) topic_id: u64,
    pub(super) number: u16,
    pub(super) slot: u16,
    /// Whether the partition has the redriven copies.
    pub(super) is_redrive: bool,
    pub(super) progress: Progress,
    /// Number of records leased to consumers.
    pub(super) in_flight: u64,
    /// Next time to check for expired leases and retry delays.
    pub(super) due_ns: i64,
    /// Whether the partition is waiting for a page from disk or cloud storage, and for single records.
    pub(super) awaits_page: bool,
    pub(super) awaits_records: bool,
    pub(super) unwritten: Unwritten,
    /// Whether the log contains a progress record for the partition.
    pub(super) is_written: bool,
    /// Whether the log may contain a lease record for the partition.
    pub(super) has_leases: bool,
    /// Offset of the current retention hold, if the subscription holds retention.
    pub(super) held: u64,
    /// Where the last scan stopped inside a batch, so that the next one need not parse the records before.
    pub(super) scan_position: RecordPosition,
    pub(super) unread: UnreadScan,
    /// The offset and delivery number of the first job that runs after a suspension, and when it was noticed.
    pub(super) woken: ((u64, u16), i64),
    pub(super) checked: Checked,
    pub(super) sweep: ExpirySweep,
    pub(super) burst: Burst,
    pub(super) uncommitted: Option<Uncommitted>,
}

impl Source {
    /// Creates a source positioned at offset 0.
    pub(super) fn new(
        log: &Log,
        (topic_id, number): PartitionId,
        PartitionRef { handle, topic, slot }: PartitionRef,
    ) -> Self {
        Self {
            handle,
            topic,
            topic_id,
            number,
            slot,
            is_redrive: redrive_slot(&log.topics().get(topic).name).is_some(),
            progress: Progress::new(0),
            in_flight: 0,
            due_ns: i64::MAX,
            awaits_page: false,
            awaits_records: false,
            unwritten: Unwritten::Nothing,
            is_written: false,
            has_leases: false,
            held: 0,
            scan_position: RecordPosition::default(),
            unread: UnreadScan::new(0),
            woken: ((0, 0), 0),
            checked: Checked::default(),
            sweep: ExpirySweep::default(),
            burst: Burst::Behind,
            uncommitted: None,
        }
    }

    pub(super) fn id(&self) -> PartitionId {
        (self.topic_id, self.number)
    }

    /// Lowers the retention hold after a backward seek has made records unsettled again.
    pub(super) fn lower_hold(&mut self, log: &mut Log) {
        let floor = self.progress.kept_from();
        if floor < self.held {
            self.move_hold(log, Some(self.held), Some(floor));
            self.held = floor;
        }
    }

    /// Returns the offset after the partition's records, including those of open transactions.
    pub(super) fn end(&self, log: &mut Log) -> u64 {
        log.seal_partition(self.handle);
        log.storage.latest(self.handle, &log.replication)
    }

    /// Advances past the hidden offsets that follow the scanned records. Returns `true` if there were any.
    #[inline]
    pub(super) fn skip_hidden(&mut self, log: &Log) -> bool {
        let (partition, next) = (log.partition(self.handle), self.progress.next());
        let to = partition.hidden_until(next).min(partition.last_stable_offset());
        if next < to {
            self.progress.pass(to);
        }
        next < to
    }

    /// Counts the hidden offsets below `end` that were never scanned. The progress takes them for
    /// unsettled records.
    pub(super) fn unread_hidden_count(&self, log: &Log, end: u64) -> u64 {
        log.partition(self.handle).hidden_count(self.progress.unread_from().min(end)..end)
    }

    /// Rejects an offset past the end of the partition. A follower's end may lag the leader's.
    pub(super) fn check_end(&self, log: &mut Log, offset: u64) -> Result<(), Problem> {
        let (end, number) = (self.end(log), self.number);
        if offset <= end {
            return Ok(());
        }
        let name = log.topics().get(self.topic).name_str();
        let detail = format!("offset {offset} of partition {number} of {name} is above its end {end}");
        Err(Problem::new(Code::OffsetOutOfRange, detail))
    }

    /// Returns the first offset that is unsettled and still readable.
    pub(super) fn floor(&self, log: &Log) -> u64 {
        self.progress.floor().max(log.partition(self.handle).retained_start)
    }

    /// Returns the first offset at or above `from` that is not cancelled, also skipping the hidden
    /// offsets that follow cancelled ones.
    pub(super) fn skip_cancelled(&self, log: &Log, mut from: u64) -> u64 {
        let partition = log.partition(self.handle);
        while self.progress.cancelled.contains(from) && !self.progress.is_stopping(from) {
            let end = self.progress.cancelled.run_end(from);
            from = partition.hidden_until(end).min(partition.last_stable_offset()).max(end);
        }
        from
    }

    /// Estimates the number of unsettled records, capped at the number of readable records. Deleted
    /// open records and empty offsets are counted until a pull discovers them.
    pub(super) fn backlog(&self, log: &Log) -> u64 {
        let partition = log.partition(self.handle);
        let (end, next) = (partition.last_stable_offset(), self.progress.next());
        let gone = partition.retained_start.saturating_sub(next);
        let hidden =
            partition.hidden_count(self.progress.unread_from().max(partition.retained_start).min(end)..end);
        self.progress
            .left_count(end)
            .saturating_sub(gone + hidden + self.unread_replaced_count(log, partition.retained_start..end))
            .min(log.partitions().message_count(self.handle))
    }

    /// Returns the number of retained offsets that have no readable record, including hidden ones.
    pub(super) fn empty_count(&self, log: &Log) -> u64 {
        let partition = log.partition(self.handle);
        partition.end - partition.retained_start - log.partitions().message_count(self.handle)
    }

    /// Returns the number of retained offsets whose records have expired, or were compacted or lost.
    pub(super) fn removed_count(&self, log: &Log) -> u64 {
        let partition = log.partition(self.handle);
        self.empty_count(log).saturating_sub(partition.hidden_count(partition.retained_start..partition.end))
    }

    /// Returns `true` if the backlog is exact.
    pub(super) fn is_counted(&self, log: &Log) -> bool {
        let (partition, progress) = (log.partition(self.handle), &self.progress);
        let is_dense =
            self.removed_count(log) == 0 && partition.is_hidden_count_exact(progress.unread_from());
        progress.is_counted()
            && !progress.is_invalid()
            && !progress.keys.has_truncated_backlogs()
            && progress.since_ns == 0
            && !progress.delays.may_count_removed(partition.retained_start)
            && (is_dense || progress.left_count(partition.last_stable_offset()) == 0)
    }

    /// Computes backlog and lag. `is_held` means that a retention hold overrides the topic's age limit.
    pub(super) fn stats(&self, log: &Log, policy: &Policy, is_held: bool) -> PartitionStats {
        let (partition, progress) = (log.partition(self.handle), &self.progress);
        let (floor, last_stable) =
            (self.skip_cancelled(log, self.floor(log)), partition.last_stable_offset());
        let behind =
            last_stable.saturating_sub(floor + partition.hidden_count(floor.min(last_stable)..last_stable));
        // Offsets skipped after a crash do not count as records.
        let (backlog, readable) = (self.backlog(log), log.partitions().readable(self.handle));
        let bytes = u128::from(partition.bytes) * u128::from(backlog) / u128::from(readable.max(1));
        let dead = progress.dead_count();
        let (inherited, ahead) = progress.leases().inherited_counts();
        let postponed =
            if log.storage.clock.differs_from_wall_clock() { progress.open.postponed_count() } else { 0 };
        let mut stats = PartitionStats {
            topic: self.topic,
            partition: self.number,
            floor,
            end: partition.visible,
            behind: behind.min(readable),
            backlog,
            is_counted: self.is_counted(log),
            in_flight: self.in_flight + (inherited + ahead) as u64,
            waiting: (progress.unsettled_count() - dead - inherited - progress.open.fenced_count()) as u64
                + progress.parked_count() as u64
                - self.in_flight
                - postponed,
            held: progress.keys.held_count(policy) + progress.open.fenced_count() as u64,
            delayed: progress.delays.count() + postponed,
            dead: dead as u64,
            bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
            oldest_ns: 0,
            is_dated: true,
            until_ns: 0,
        };
        if behind == 0 || backlog == 0 && stats.is_counted {
            return stats;
        }
        let mut expiry_ns = 0;
        if floor >= partition.memory_start() {
            let oldest = log
                .partitions()
                .committed_batches(self.handle, floor, &log.storage.memory)
                .next()
                .map(|batch| batch.envelope);
            (stats.oldest_ns, expiry_ns) = oldest.map_or((0, 0), |found| (found.append_ns, found.expiry_ns));
        } else {
            let held = if floor < partition.cloud_end() { partition.in_cloud() } else { partition.on_disk };
            (stats.oldest_ns, stats.is_dated) = (held.oldest_ns, floor == partition.retained_start);
        }
        let ttl_s = log.topics().ttl_s(self.topic, stats.oldest_ns);
        let config = log.topics().get(self.topic).config.as_deref();
        let limits = config.filter(|config| config.cleanup_policy != CleanupPolicy::Compact);
        let age_s = limits.map_or(0, |config| config.retention_age_s);
        let end_ns = |limit_s: u64| (limit_s > 0).then(|| stats.oldest_ns.saturating_add(seconds(limit_s)));
        let is_held = is_held
            || log.delay_hold(self.handle) <= floor
            || log.held_from(self.handle, HoldCause::Failure) <= floor && progress.has_failed(floor);
        let retained_ns = end_ns(if is_held { 0 } else { age_s })
            .map(|until_ns| log.storage.clock.downtime.kept_until(stats.oldest_ns, until_ns));
        let ends = [end_ns(ttl_s), retained_ns, (expiry_ns > 0).then_some(expiry_ns)];
        stats.until_ns = ends.into_iter().flatten().min().unwrap_or(0);
        stats
    }

    pub(super) fn is_deleted(&self, log: &Log) -> bool {
        log.topics().is_deleted(self.topic, self.topic_id)
    }

    /// Replaces the subscription's retention hold at offset `from` with one at `to`.
    pub(super) fn move_hold(&self, log: &mut Log, from: Option<u64>, to: Option<u64>) {
        log.retention.hold(self.topic_id, self.number, from, to, &log.storage.topics);
    }

    /// Returns the committed part of a page, if the page belongs to this partition.
    pub(super) fn committed_page(&self, log: &Log, page: Option<&Arc<Page>>) -> Option<Arc<Page>> {
        let page = page.filter(|page| page.partition_id() == self.id())?;
        Some(Arc::clone(page).committed(log.partition(self.handle)))
    }

    /// Forgets where the last dry run and the last measurement of the lag stopped.
    pub(super) fn forget_unread(&mut self) {
        (self.checked.unread, self.progress.delays.unread) = (None, None);
        self.unread = UnreadScan::new(self.unread.from);
    }
}
