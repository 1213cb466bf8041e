//! What is kept of what memory has let go: how much it is, what retention no longer covers of it, what may be cut away.
//!
//! In: batches as memory lets go of them, and what a look at the disk or the cloud found. Out: figures of each tier, low
//! offsets to be written down, and which stored batches nobody needs any more. Invariants: a readable record counts in one
//! tier; the low offset never falls; a batch is not needed once all of it lies below the low offset, or its topic is
//! forgotten.

use super::internal_topics::{CONFIGS_ID, MANIFESTS_ID};
use super::lifetimes::{expiry_ns, given_ttl_s};
use super::partition::NOT_PENDING;
use super::time::{seconds, whole_second};
use super::Log;
use crate::batch;
use crate::envelope::{Envelope, ENVELOPE_LEN};
use crate::problem::{Code, Problem};

/// A partition of which retention no longer covers the oldest that memory has let go of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overdue {
    /// Id of the topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// First offset that may still be read.
    pub low: u64,
    /// Offset from which memory holds the partition.
    pub end: u64,
    /// Batches appended before this time go, ns since the Unix epoch.
    pub before_ns: i64,
    /// So many bytes go, whole batches of them.
    pub bytes: u64,
    /// So many records go.
    pub records: u64,
    /// Offset after what is in the cloud alone: the oldest; 0 when nothing is.
    pub cold_end: u64,
}

/// What of a partition is too much for its topic.
pub(super) struct Excess {
    /// Batches appended before this time.
    pub before_ns: i64,
    /// So many bytes, whole batches of them.
    pub bytes: u64,
    /// So many records that can be read, the oldest.
    pub records: u64,
    /// Whatever it is, nothing goes from this offset on: somebody has not settled it, or nobody sees it yet.
    pub end: u64,
}

impl Default for Excess {
    fn default() -> Self {
        Self { before_ns: i64::MIN, bytes: 0, records: 0, end: u64::MAX }
    }
}

impl Excess {
    /// Whether nothing can be too much, whatever the age of the oldest.
    pub fn is_none(&self) -> bool {
        self.before_ns == i64::MIN && self.bytes == 0 && self.records == 0
    }

    /// Whether the oldest batch goes whole: by its append time, by the records of it that can be read, or by bytes, unless
    /// nothing newer is there.
    pub fn takes(&self, append_ns: i64, live: u64, is_newest: bool) -> bool {
        append_ns < self.before_ns
            || (self.records > 0 && live <= self.records)
            || (self.bytes > 0 && !is_newest)
    }
}

impl Log {
    /// Records of live topics that can be read from disk alone.
    #[must_use]
    pub fn moved_records(&self) -> u64 {
        self.moved_records
    }

    /// The partition of a topic that is not forgotten.
    #[must_use]
    pub fn known_part(&self, topic_id: u64, number: u16) -> Option<u32> {
        let topic = self.topics.find_id(topic_id)?;
        self.topics.get(topic).parts.as_slice().get(number as usize).copied()
    }

    /// Partitions of which the oldest that memory has let go of is to go, at most `count_max`. A call goes on where the one
    /// before it stopped: what is to go and cannot yet, as a part of a range in the cloud, keeps nobody else waiting.
    pub fn overdue(&mut self, count_max: usize, now_ns: i64) -> Vec<Overdue> {
        self.expire(now_ns);
        if self.is_late() {
            return Vec::new(); // nothing goes for the sake of what is over
        }
        let (mut found, count) = (Vec::new(), self.retained.len());
        let (first, first_part) = self.overdue_from;
        for step in 0..=count {
            let at = (first + step) % count.max(1);
            let Some(&index) = self.retained.get(at) else { break };
            let parts = self.topics.get(index).parts.as_slice();
            let numbers = match step {
                0 => first_part.min(parts.len())..parts.len(),
                last if last == count => 0..first_part.min(parts.len()),
                _ => 0..parts.len(),
            };
            for number in numbers {
                let Some(due) = self.overdue_part(parts[number], now_ns) else { continue };
                if found.len() == count_max {
                    self.overdue_from = (at, number);
                    return found;
                }
                found.push(due);
            }
        }
        found
    }

    fn overdue_part(&self, handle: u32, now_ns: i64) -> Option<Overdue> {
        let part = self.part(handle);
        let oldest = [part.in_cloud(), part.moved].into_iter().find(|held| held.records > 0)?;
        let Excess { before_ns, bytes, records, end: _ } = self.excess(handle, now_ns);
        if oldest.oldest_ns >= before_ns && bytes == 0 && records == 0 {
            return None;
        }
        Some(Overdue {
            topic_id: self.topics.get(part.topic).id,
            partition: part.number,
            low: part.low,
            end: part.memory_low(),
            before_ns,
            bytes,
            records,
            cold_end: part.cold_end(),
        })
    }

    /// Records of a partition that readers see, at most: what may still be lost, or cut, has no part in retention.
    pub(super) fn shown_records(&self, handle: u32) -> u64 {
        let part = self.part(handle);
        let has_hidden = part.hidden_bytes > 0 || part.pending != NOT_PENDING;
        let hidden = if has_hidden { part.end - part.visible } else { 0 };
        self.readable(handle).saturating_sub(hidden)
    }

    /// What of a partition its topic's retention no longer covers. What may be over by now and is not counted out yet holds
    /// retention by count and bytes back: no older record goes for its sake. Nor does one for the sake of what readers do not see
    /// yet: that may be cut, and the older one was answered.
    pub(super) fn excess(&self, handle: u32, now_ns: i64) -> Excess {
        let part = self.part(handle);
        let topic = self.topics.get(part.topic);
        let Some(config) = topic.config.as_deref().filter(|_| topic.deleted_ns == 0) else {
            return Excess::default();
        };
        // While more of the topic's own slot is to come, this may not be its retention any more.
        let end = if self.knows_config(part.topic) { self.held_from(handle).min(part.visible) } else { 0 };
        if end <= part.low {
            return Excess::default();
        }
        let age = config.retention_age_s;
        let mut excess = Excess { end, ..Excess::default() };
        if age > 0 {
            excess.before_ns = self.lapses.kept_since(now_ns, seconds(age));
        }
        if (config.retention_bytes > 0 || config.retention_count > 0) && !self.lifetimes.is_behind(now_ns) {
            let ending = self.lifetimes.of_this_second(
                handle,
                part.cold.as_ref().map_or(0, |cold| cold.number),
                now_ns,
            );
            let over = |have: u64, bound: u64| if bound > 0 { have.saturating_sub(bound) } else { 0 };
            let bytes = part.bytes.saturating_sub(part.hidden_bytes);
            excess.bytes = over(bytes.saturating_sub(ending.bytes), config.retention_bytes);
            excess.records =
                over(self.shown_records(handle).saturating_sub(ending.records), config.retention_count);
        }
        excess
    }

    /// Takes note that a low offset is to be written down.
    pub(super) fn note_low(&mut self, handle: u32) {
        if let Some(disk) = &mut self.disk {
            disk.lows.insert(handle);
        }
        // Retention goes on in memory when nothing older can be read, so the cloud may have been passed.
        let part = self.part(handle);
        if part.cold.as_ref().is_some_and(|cold| cold.end <= part.low) {
            self.drop_cold(handle);
        }
    }

    /// Low offsets that rose since they were last taken, at most `count_max`: topic id, partition, offset.
    pub fn take_lows(&mut self, count_max: usize) -> Vec<(u64, u16, u64)> {
        let Some(disk) = &mut self.disk else { return Vec::new() };
        let taken: Vec<u32> = disk.lows.iter().copied().take(count_max).collect();
        for handle in &taken {
            disk.lows.remove(handle);
        }
        let low_of = |handle: u32| {
            let part = self.part(handle);
            (self.topics.get(part.topic).id, part.number, part.low)
        };
        taken.into_iter().map(low_of).collect()
    }

    /// A topic is about to be forgotten: what was written down of it may go.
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

    /// Ids of topics that were forgotten since the last call.
    pub fn take_forgotten(&mut self) -> Vec<u64> {
        self.disk.as_mut().map_or_else(Vec::new, |disk| std::mem::take(&mut disk.forgotten))
    }

    /// Whether a stored batch that ends at this offset is needed, as far as offsets tell.
    #[must_use]
    pub fn is_needed(&self, topic_id: u64, number: u16, end: u64) -> bool {
        self.known_part(topic_id, number).is_some_and(|handle| end > self.part(handle).low)
    }

    /// Whether batches of a topic stay for as long as their window: later records of the log's own topics count on the earlier
    /// ones until it goes. Those of `$sys.subscriptions` became states when it was sealed.
    #[must_use]
    pub fn stays(topic_id: u64) -> bool {
        matches!(topic_id, CONFIGS_ID | MANIFESTS_ID)
    }

    /// Whether a stored batch may be dropped for want of room: nobody needs it, or its topic discards the oldest and
    /// memory does not have it.
    #[must_use]
    pub fn may_discard(&self, topic_id: u64, number: u16, end: u64) -> bool {
        let Some(handle) = self.known_part(topic_id, number) else { return true };
        let part = self.part(handle);
        end <= part.low || (end <= part.memory_low() && !self.discards_new(part.topic))
    }

    /// When the last record of a stored envelope has lived for its lifetime of running time, as far as lapses are known
    /// now, ns since the Unix epoch; `None`: never.
    ///
    /// # Errors
    /// `log_damaged` when the bytes are not a whole envelope with its batch.
    pub fn last_expiry(&self, bytes: &[u8]) -> Result<Option<i64>, Problem> {
        let damaged = || Problem::new(Code::LogDamaged, "a batch of the log is damaged");
        let (envelope, total) = Envelope::check(bytes).map_err(|_| damaged())?.ok_or_else(damaged)?;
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
        for record in batch::records(&bytes[ENVELOPE_LEN..total], &mut scratch).map_err(|_| damaged())? {
            match expiry_ns(record.map_err(|_| damaged())?.ttl_s, given_s, envelope.append_ns) {
                0 => return Ok(None),
                // As it is counted: not before the first of its batch, and with its second.
                at => last = last.max(whole_second(at.max(envelope.expiry_ns))),
            }
        }
        Ok(Some(self.lapses.kept_until(envelope.append_ns, last)))
    }
}
