//! Retention policy: finds data that exceeds a topic's limits and stored batches that can be
//! deleted.
//!
//! A readable record counts in exactly one tier, and retention never lowers the log start offset. A
//! batch is unneeded once it is entirely below the start offset or its topic is purged.

use super::cleanup::CleanupPolicy;
use super::internal_topics::{CONFIGS_ID, MANIFESTS_ID};
use super::lifetimes::{expiry_ns, given_ttl_s, Expiring};
use super::partition::NOT_PENDING;
use super::retention_plan::Plan;
use super::time::{seconds, whole_second};
use super::Log;
use crate::batch;
use crate::envelope::{Envelope, ENVELOPE_LEN};
use crate::problem::{Code, Problem};

/// A partition whose byte limit is a minimum always exceeds it by part of a batch. An excess up to
/// this fraction of the limit is ignored, so that maintenance does not examine it on every run.
const MINIMUM_SLACK_SHARE: u64 = 16;

/// A partition whose oldest data on disk or in the cloud exceeds its retention limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overdue {
    /// Id of the topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Log start offset: the first offset that may still be read.
    pub low: u64,
    /// First offset that is in memory.
    pub end: u64,
    /// Remove batches appended before this time, ns since the Unix epoch.
    pub before_ns: i64,
    /// Bytes to remove, in whole batches.
    pub bytes: u64,
    /// Number of readable records to remove, oldest first.
    pub records: u64,
    /// Offset after the cloud-only data, or 0 if there is none.
    pub cold_end: u64,
}

/// The amount by which a partition exceeds its retention limits.
pub(super) struct Excess {
    /// Remove batches appended before this time, ns since the Unix epoch.
    pub before_ns: i64,
    /// Bytes to remove, in whole batches.
    pub bytes: u64,
    /// Number of readable records to remove, oldest first.
    pub records: u64,
    /// Whether `bytes` is the most to remove, instead of the least.
    pub is_bytes_maximum: bool,
    /// Records from this offset must be kept, because they are held or not yet visible.
    pub end: u64,
}

impl Default for Excess {
    fn default() -> Self {
        Self { before_ns: i64::MIN, bytes: 0, records: 0, is_bytes_maximum: false, end: u64::MAX }
    }
}

impl Excess {
    /// Returns whether there is no age cutoff and no byte or record excess.
    pub fn is_none(&self) -> bool {
        self.before_ns == i64::MIN && self.bytes == 0 && self.records == 0
    }

    /// Reduces the excess by data that is going to be removed.
    pub fn subtract(&mut self, removed: Expiring) {
        self.records = self.records.saturating_sub(removed.records);
        self.bytes = self.bytes.saturating_sub(removed.bytes);
    }

    /// Returns whether to remove the whole oldest batch, whose readable size is `live`. The byte
    /// limit never removes the newest batch.
    pub fn takes(&self, append_ns: i64, live: Expiring, is_newest: bool) -> bool {
        append_ns < self.before_ns
            || (self.records > 0 && live.records <= self.records)
            || (self.bytes > 0 && !is_newest && (live.bytes <= self.bytes || !self.is_bytes_maximum))
    }
}

impl Log {
    /// Returns the number of readable records of live topics that are only on disk.
    #[must_use]
    pub fn moved_records(&self) -> u64 {
        self.moved_records
    }

    /// Returns a partition's handle, unless its topic is unknown or purged.
    #[must_use]
    pub fn known_part(&self, topic_id: u64, number: u16) -> Option<u32> {
        let topic = self.topics.find_id(topic_id)?;
        self.topics.get(topic).parts.as_slice().get(number as usize).copied()
    }

    /// Returns up to `count_max` partitions whose evicted data exceeds retention. Each call resumes
    /// after the previous one, so a partition that cannot be trimmed yet does not starve the
    /// others.
    pub fn overdue(&mut self, count_max: usize, now_ns: i64) -> Vec<Overdue> {
        self.starts.plans.clear();
        self.expire(now_ns);
        if self.is_late() {
            return Vec::new(); // expired records still inflate the totals
        }
        let (mut found, count) = (Vec::new(), self.retained.len());
        let (first, first_part) = self.overdue_from;
        for step in 0..=count {
            let at = (first + step) % count.max(1);
            let Some(&index) = self.retained.get(at) else { break };
            let parts_count = self.topics.get(index).parts.as_slice().len();
            let numbers = match step {
                0 => first_part.min(parts_count)..parts_count,
                last if last == count => 0..first_part.min(parts_count),
                _ => 0..parts_count,
            };
            for number in numbers {
                let handle = self.topics.get(index).parts.as_slice()[number];
                let Some(due) = self.overdue_part(handle, now_ns) else { continue };
                if found.len() == count_max {
                    self.overdue_from = (at, number);
                    return found;
                }
                found.push(due);
            }
        }
        found
    }

    /// Checks one partition. If its leader has to propose the removal, starts a plan for that.
    fn overdue_part(&mut self, handle: u32, now_ns: i64) -> Option<Overdue> {
        let part = self.part(handle);
        let oldest = [part.in_cloud(), part.moved].into_iter().find(|held| held.records > 0)?;
        let direct = Some(self.excess(handle, now_ns)).filter(|excess| !excess.is_none());
        let is_proposal = direct.is_none();
        let Excess { before_ns, bytes, records, .. } =
            direct.or_else(|| self.excess_to_propose(handle, now_ns))?;
        if oldest.oldest_ns >= before_ns && bytes == 0 && records == 0 {
            return None;
        }
        if is_proposal {
            self.starts.plans.insert(handle, Plan::new(part.low));
        }
        let part = self.part(handle);
        Some(Overdue {
            topic_id: self.topics.get(part.topic).id,
            partition: part.number,
            low: part.low,
            end: part.memory_start(),
            before_ns,
            bytes,
            records,
            cold_end: part.cold_end(),
        })
    }

    /// Returns an upper bound on a partition's visible records. Retention ignores records that
    /// could still be lost or truncated.
    pub(super) fn visible_records(&self, handle: u32) -> u64 {
        let part = self.part(handle);
        let has_hidden = part.hidden_bytes > 0 || part.pending != NOT_PENDING;
        let hidden = if has_hidden { part.end - part.visible } else { 0 };
        self.readable(handle).saturating_sub(hidden)
    }

    /// Returns whether a topic's own record calls for the removal of messages.
    pub(super) fn has_limits(&self, topic: u32) -> bool {
        let topic = self.topics.get(topic);
        let has_retention = topic.config.as_deref().is_some_and(super::topics::Config::has_retention);
        (topic.deleted_ns == 0 && has_retention) || topic.is_purged()
    }

    /// Returns what this replica may remove from a partition now: the records below a purge or a
    /// committed start offset, and otherwise, without replication, those that exceed the limits.
    pub(super) fn excess(&self, handle: u32, now_ns: i64) -> Excess {
        let part = self.part(handle);
        let purged = self.purged_until(handle, part.low).filter(|_| self.knows_config(part.topic));
        let end = part.start_offset().max(purged.unwrap_or_default());
        if end > part.low {
            Excess { before_ns: i64::MAX, end, ..Excess::default() }
        } else if self.replicates_start(handle) {
            Excess::default()
        } else {
            self.excess_over_limits(handle, now_ns)
        }
    }

    /// Computes how far a partition exceeds its retention limits.
    ///
    /// The count and byte limits exclude records that may have just expired and records that are
    /// not yet visible. The latter could be truncated, so they must not displace acknowledged
    /// records.
    pub(super) fn excess_over_limits(&self, handle: u32, now_ns: i64) -> Excess {
        let part = self.part(handle);
        let topic = self.topics.get(part.topic);
        let Some(config) = topic.config.as_deref().filter(|_| topic.deleted_ns == 0) else {
            return Excess::default();
        };
        // The retention settings may be stale while the topic's metadata slot is catching up.
        let end = if self.knows_config(part.topic) { self.held_from(handle).min(part.visible) } else { 0 };
        if end <= part.low || config.cleanup_policy == CleanupPolicy::Compact {
            return Excess::default();
        }
        let age = config.retention_age_s;
        let mut excess = Excess { end, ..Excess::default() };
        if age > 0 {
            excess.before_ns = self.downtime.kept_since(now_ns, seconds(age));
        }
        if (config.retention_bytes > 0 || config.retention_count > 0) && !self.lifetimes.is_behind(now_ns) {
            let ending = self.lifetimes.expiring_this_second(
                handle,
                part.cold.as_ref().map_or(0, |cold| cold.number),
                now_ns,
            );
            let over = |have: u64, bound: u64| if bound > 0 { have.saturating_sub(bound) } else { 0 };
            let bytes = part.bytes.saturating_sub(part.hidden_bytes);
            excess.bytes = over(bytes.saturating_sub(ending.bytes), config.retention_bytes);
            excess.is_bytes_maximum = config.kafka.as_ref().is_some_and(|kafka| kafka.is_retention_minimum);
            if excess.is_bytes_maximum && excess.bytes <= config.retention_bytes / MINIMUM_SLACK_SHARE {
                excess.bytes = 0;
            }
            excess.records =
                over(self.visible_records(handle).saturating_sub(ending.records), config.retention_count);
        }
        excess
    }

    /// Marks a partition's start offset as needing to be persisted and, on its leader, replicated.
    pub(super) fn mark_start_offset_dirty(&mut self, handle: u32) {
        if let Some(disk) = &mut self.disk {
            disk.lows.insert(handle);
        }
        if self.replicas.is_some() {
            self.propose_start(handle, self.part(handle).low);
        }
        // Retention continues in memory when nothing older is readable, so it may have passed the
        // cloud data.
        let part = self.part(handle);
        if part.cold.as_ref().is_some_and(|cold| cold.end <= part.low) {
            self.drop_cold(handle);
        }
    }

    /// Takes up to `count_max` changed start offsets to persist, as (topic id, partition, offset).
    pub fn take_start_offsets(&mut self, count_max: usize) -> Vec<(u64, u16, u64)> {
        let Some(disk) = &mut self.disk else { return Vec::new() };
        let taken: Vec<u32> = disk.lows.iter().copied().take(count_max).collect();
        for handle in &taken {
            disk.lows.remove(handle);
        }
        let start_offset_of = |handle: u32| {
            let part = self.part(handle);
            (self.topics.get(part.topic).id, part.number, part.low)
        };
        taken.into_iter().map(start_offset_of).collect()
    }

    /// Clears the holds and tier totals of a topic being purged, and queues its persisted state for
    /// deletion.
    pub(super) fn note_forgotten(&mut self, topic: u32) {
        let (id, handles) = (self.topics.get(topic).id, self.topics.get(topic).parts.as_slice().to_vec());
        self.drop_holds(id);
        let Some(disk) = &mut self.disk else { return };
        for handle in handles {
            disk.lows.remove(&handle);
            self.parts[handle as usize].moved = super::partition::Moved::default();
            self.parts[handle as usize].cold = None;
        }
        disk.forgotten.push(id);
    }

    /// Returns the ids of topics purged since the last call.
    pub fn take_forgotten(&mut self) -> Vec<u64> {
        self.disk.as_mut().map_or_else(Vec::new, |disk| std::mem::take(&mut disk.forgotten))
    }

    /// Returns whether a batch ending at offset `end` extends past the start offset of a known
    /// partition.
    #[must_use]
    pub fn is_needed(&self, topic_id: u64, number: u16, end: u64) -> bool {
        self.known_part(topic_id, number).is_some_and(|handle| end > self.part(handle).low)
    }

    /// Returns whether a topic's batches must be kept as long as their window. Later topic and
    /// manifest records depend on earlier ones; subscription records are snapshotted when the
    /// window is sealed.
    #[must_use]
    pub fn is_kept_with_window(topic_id: u64) -> bool {
        matches!(topic_id, CONFIGS_ID | MANIFESTS_ID)
    }

    /// Returns whether a stored batch can be dropped to free space: it is unneeded, or it is
    /// evicted and its topic has `discard=old`.
    #[must_use]
    pub fn may_discard(&self, topic_id: u64, number: u16, end: u64) -> bool {
        let Some(handle) = self.known_part(topic_id, number) else { return true };
        let part = self.part(handle);
        end <= part.low || (end <= part.memory_start() && !self.discards_new(part.topic))
    }

    /// Returns when all records of a stored envelope can be deleted: the last expiry plus known
    /// downtime, in ns since the Unix epoch. `None` means never.
    ///
    /// # Errors
    /// `log_damaged` if `bytes` is not a complete, valid envelope.
    pub fn last_expiry(&self, bytes: &[u8]) -> Result<Option<i64>, Problem> {
        let corrupt = || Problem::new(Code::LogDamaged, "a log batch is corrupt");
        let (envelope, total) = Envelope::check(bytes).map_err(|_| corrupt())?.ok_or_else(corrupt)?;
        let Some(handle) = self.known_part(envelope.topic_id, envelope.partition) else {
            return Ok(Some(i64::MIN));
        };
        if envelope.expiry_ns == 0 {
            return Ok(None);
        }
        let topic = self.part(handle).topic;
        let of_topic = || self.topic_ttl_s(topic, envelope.append_ns);
        let given_s = given_ttl_s(&envelope, &bytes[ENVELOPE_LEN..total], of_topic);
        let mut last = i64::MIN;
        let mut scratch = Vec::new();
        for record in batch::records(&bytes[ENVELOPE_LEN..total], &mut scratch).map_err(|_| corrupt())? {
            match expiry_ns(record.map_err(|_| corrupt())?.ttl_s, given_s, envelope.append_ns) {
                0 => return Ok(None),
                // Match the disk accounting: no earlier than the batch's first expiry, rounded up
                // to a second.
                at => last = last.max(whole_second(at.max(envelope.expiry_ns))),
            }
        }
        Ok(Some(self.downtime.kept_until(envelope.append_ns, last)))
    }
}
