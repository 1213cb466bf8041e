//! Replaces the records that a job has outside the partition of its replacement: its last one from before
//! partitions were added, and its redriven copies.
//!
//! The driver (`sprawl/broker/idempotency/remote_replacements.py`) sends each [`RemoteRequest`] to a
//! partition's leader, which serves it with the methods here. No request is stored, because a subscription
//! repeats it before it delivers.
//!
//! A replacement names a moved record in its marker, so no clocks are compared. It cannot name the copies,
//! because the deduplication index may have forgotten a dead job. A copy and a replacement therefore each
//! check for the other before they are delivered, and whichever checks second finds the first.

use super::key_shard::DedupEntry;
use super::originals::KeyResolver;
use super::remote_request::{Position, RemoteAction, RemoteRequest};
use crate::log::Log;
use crate::log::clock::millis;
use crate::log::offsets::PartitionId;
use crate::log::replication::Replication;
use crate::log::storage::Storage;
use crate::log::topics::{Topics, name_hash};
use crate::problem::{Code, Problem};
use crate::replacement::{Replacement, decode_offset};

impl Topics {
    /// Returns the partitions that can have a replacement of the record at `origin`: its own, and the one in
    /// which the topic's current layout puts it.
    pub fn partitions_of_job(
        &self,
        ((topic_id, number), _): Position,
        key: Option<&[u8]>,
        id: &[u8],
    ) -> [Option<PartitionId>; 2] {
        let topic = self.find_id(topic_id).filter(|topic| !self.is_deleted(*topic, topic_id));
        let Some(topic) = topic.map(|topic| self.get(topic)) else { return [None; 2] };
        let changed = topic.config.as_deref().filter(|config| config.earlier_layouts.is_some());
        let current = changed.map(|config| config.layout().partition(key, id));
        [Some(number), current.filter(|current| *current != number)]
            .map(|it| it.filter(|it| self.find_partition(topic_id, *it).is_some()).map(|it| (topic_id, it)))
    }

    /// Returns whether `newest`, the index entry of a job in a partition, replaces the record at `origin`.
    fn replaces(&self, partition: PartitionId, newest: &DedupEntry, origin: Position) -> bool {
        // Instead of a hash, the entry of a record with a marker has 0 or an earlier offset.
        let has_marker = newest.content <= newest.offset;
        has_marker
            && if partition == origin.0 {
                newest.offset > origin.1
            } else {
                newest.append_ms >= millis(self.layout_changed_ns(partition.0))
            }
    }
}

impl Storage {
    /// Queues a request for the driver.
    pub fn request_remotely(&mut self, request: &RemoteRequest) {
        if self.dedup.job_ids.is_enabled {
            self.replaced.remote_requests.push(*request);
        }
    }
}

impl Replication {
    /// Returns the handle of a partition if this node leads it, and has committed its predecessor's log.
    fn current_leader_of(&self, (topic_id, number): PartitionId, storage: &Storage) -> Result<u32, Problem> {
        let partitions = &storage.partitions;
        let is_led = |handle: &u32| {
            self.leadership.leads(*handle, partitions) && self.is_current(partitions[*handle].slot)
        };
        let handle = storage.topics.find_partition(topic_id, number).filter(is_led);
        handle.ok_or_else(|| Problem::new(Code::NoLeader, "this node does not lead the partition; retry"))
    }
}

impl KeyResolver<'_> {
    /// Queues the withdrawals that a replacement needs, which was just appended at `offset`.
    pub(super) fn request_withdrawals(&mut self, handle: u32, offset: u64, id: &[u8], marker: &Replacement) {
        let partition = self.storage.partition_id(handle);
        let copies = self.led(handle).copies_topics.clone().into_iter().map(|topic_id| {
            RemoteRequest::new(RemoteAction::WithdrawCopies, (topic_id, 0), id, (partition, offset))
        });
        for request in copies.chain(RemoteRequest::of_marker(partition.0, id, marker)) {
            self.storage.request_remotely(&request);
        }
    }

    /// Returns for each job and original whether a led partition has replaced it. A result of `true` holds once
    /// the log is committed. Returns `None` if that takes disk lookups, which are then requested.
    ///
    /// Later replacements in the partition are sent to the redrive topic `copies_topic_id`.
    ///
    /// # Errors
    /// `no_leader` unless this node leads the partition and knows the redrive topic, which its
    /// subscriptions must check from now on. `busy` if an index cannot be read.
    pub fn find_replacements(
        &mut self,
        partition: PartitionId,
        copies_topic_id: u64,
        jobs: &[(u128, Position)],
        now_ns: i64,
    ) -> Result<Option<Vec<bool>>, Problem> {
        let handle = self.replication.current_leader_of(partition, self.storage)?;
        let now_ns = self.storage.clock.advance(now_ns);
        if self.storage.topics.find_id(copies_topic_id).is_none() {
            return Err(Problem::new(Code::NoLeader, "this node does not know the redrive topic yet; retry"));
        }
        if self.storage.dedup.request_lookups(partition.0, jobs.iter().map(|(job, _)| *job), now_ns) {
            return Ok(None);
        }
        self.led(handle).copies_topics.insert(copies_topic_id);
        let (scope, mut results) = (self.storage.key_scope(handle), Vec::new());
        for &(job, origin) in jobs {
            let newest = self.storage.dedup.find(scope, job, now_ns, &self.storage.clock)?;
            results.push(
                self.storage.replaced.contains(origin.0, origin.1)
                    || newest.is_some_and(|newest| self.storage.topics.replaces(partition, &newest, origin)),
            );
        }
        Ok(Some(results))
    }

    /// Marks each job's record in a led partition as replaced, with the record that its marker keeps. Returns
    /// their offsets, or `None` if that takes disk lookups, which are then requested.
    ///
    /// # Errors
    /// `no_leader` unless this node leads the partition. `busy` if an index cannot be read.
    pub fn withdraw_moved(
        &mut self,
        partition: PartitionId,
        jobs: &[((u128, u128), u64)],
        now_ns: i64,
    ) -> Result<Option<Vec<Vec<u64>>>, Problem> {
        let handle = self.replication.current_leader_of(partition, self.storage)?;
        let now_ns = self.storage.clock.advance(now_ns);
        let hashes = jobs.iter().flat_map(|&((job, wait), _)| [job, wait]);
        if self.storage.dedup.request_lookups(partition.0, hashes, now_ns) {
            return Ok(None);
        }
        let (scope, mut results) = (self.storage.key_scope(handle), Vec::new());
        for &((job, wait), offset) in jobs {
            let mut find = |key| {
                let found = self.storage.dedup.find(scope, key, now_ns, &self.storage.clock);
                found.map(|found| found.filter(|it| it.offset == offset))
            };
            let kept = find(wait)?.and(find(job)?).and_then(|newest| decode_offset(newest.content));
            let mut offsets: Vec<u64> = kept.into_iter().chain([offset]).collect();
            offsets.retain(|offset| {
                self.led(handle).has_started(*offset) != Some(true)
                    || self.storage.dedup.job_ids.settled.may_be_unsettled(handle, *offset, now_ns)
            });
            results.push(self.withdraw(partition, offsets)?);
        }
        Ok(Some(results))
    }

    /// Marks records of a led partition as replaced, and returns those of `offsets` that it stores.
    ///
    /// # Errors
    /// `no_leader` unless this node leads the partition.
    pub fn withdraw(&mut self, partition: PartitionId, mut offsets: Vec<u64>) -> Result<Vec<u64>, Problem> {
        let handle = self.replication.current_leader_of(partition, self.storage)?;
        let stored = self.storage.partitions[handle].start_offset()..self.storage.partitions[handle].end;
        offsets.retain(|offset| stored.contains(offset));
        for &offset in &offsets {
            self.storage.mark_replaced(handle, offset, &self.replication.leadership);
        }
        Ok(offsets)
    }
}

impl Log {
    /// Returns the partition of the redrive topic `name`, unless it is known to have no copies.
    pub fn partition_with_copies(&self, name: &str) -> Option<PartitionId> {
        let topic = self.topics().find(name.as_bytes(), name_hash(name.as_bytes()))?;
        let partition = (self.topics().get(topic).id, 0);
        let handle = self.replication.current_leader_of(partition, &self.storage);
        let is_empty = handle.is_ok_and(|it| self.partitions().message_count(it) == 0);
        (!is_empty && self.replication.features.replaces_remotely()).then_some(partition)
    }

    /// Serves a [`RemoteAction::FindReplacement`] of this node, if that needs no peer, disk read or commit.
    pub fn find_replacement_now(&self, request: &RemoteRequest, now_ns: i64) -> Option<bool> {
        let handle = self.replication.current_leader_of(request.partition, &self.storage).ok()?;
        if self.storage.replaced.contains(request.record.0, request.record.1) {
            return Some(true);
        }
        let newest =
            self.storage.dedup.find_in_memory(self.storage.key_scope(handle), request.job.0, now_ns).ok()?;
        match newest.filter(|it| self.topics().replaces(request.partition, it, request.record)) {
            Some(newest) => (newest.offset < self.storage.partitions[handle].visible).then_some(true),
            None => Some(false),
        }
    }
}
