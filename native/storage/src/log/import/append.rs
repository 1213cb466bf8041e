//! Appends imported entries to a partition of a mirror topic.
//!
//! A rejected import stores nothing, but a failover can keep a prefix of an unacknowledged one. The topic's
//! own limits on sizes and timestamps do not apply, and `LogAppendTime` does not replace the timestamps.

use super::{Import, ImportEntry, Origins};
use crate::batch;
use crate::disk::TransactionEntry;
use crate::envelope::ENVELOPE_LEN;
use crate::log::clock::seconds;
use crate::log::storage::Storage;
use crate::log::topics::new_record::{NewRecord, Options};
use crate::log::{HISTORY_SUFFIX, Log};
use crate::problem::{Code, Problem};

impl Log {
    /// Appends an import, and raises the partition's start offset to the source's.
    ///
    /// # Errors
    /// `not_mirror`, `expectation_failed`, `offset_expired`, or as for a publish. Nothing is stored.
    pub fn import(
        &mut self,
        topic: u32,
        partition: u32,
        import: &Import,
        now_ns: i64,
    ) -> Result<(), Problem> {
        let now_ns = self.storage.clock.advance(now_ns);
        let Storage { partitions, recovered, .. } = &self.storage;
        let options = Options { partition: Some(partition), ..Options::default() };
        let handle = self.led_partition(topic, &NewRecord::default(), &options)?;
        // Like a follower, a mirror fills the offsets that recovery skipped with the same records again.
        let skipped_from = recovered
            .skipped_from(handle, partitions[handle].end)
            .filter(|offset| *offset == partitions[handle].visible);
        self.check_mirror(handle, skipped_from.is_some())?;
        check_offsets(import, skipped_from.unwrap_or(partitions[handle].end))?;
        self.dead_letters.require_stored_sources(topic, &import.origins.sources, &self.storage.topics)?;
        self.recognize_history(topic, &import.origins, now_ns)?;
        if !import.entries.is_empty() {
            let size = import.entries.iter().map(|entry| ENVELOPE_LEN + entry.batch.len()).sum();
            self.storage.admit_bytes(topic, handle, size, 0, false, &self.replication)?;
            if let Some(offset) = skipped_from {
                self.storage.rewind_partition(handle, offset);
            }
        }
        for entry in &import.entries {
            self.append_imported(handle, entry, now_ns);
        }
        self.storage.partitions[handle].apply_visible_transactions();
        if import.start_offset > self.partition(handle).start_offset() {
            if self.replication.is_replicated(self.partition(handle).slot) {
                // The record follows the entries in their slot, so it cannot commit without them.
                self.storage.append_start(handle, import.start_offset, &mut self.replication);
            } else {
                // Unlike a retention limit, the offset cannot be derived again after a crash.
                let value = import.start_offset.to_le_bytes();
                self.storage.record_unreplicated_start(handle, Some(&value), &mut self.replication);
                self.storage.disk.mark_start_dirty(handle);
                self.retention.commit_start(
                    handle,
                    import.start_offset,
                    &mut self.storage,
                    &mut self.replication,
                );
            }
        }
        Ok(())
    }

    /// Records whether a mirror is a history, if this node manages the topic's settings.
    fn recognize_history(&mut self, index: u32, origins: &Origins, now_ns: i64) -> Result<(), Problem> {
        let topic = self.topics().get(index);
        let is_decisive = topic.name_str().ends_with(HISTORY_SUFFIX)
            && (origins.has_history_records || origins.has_other_records)
            && self.replication.check_topic_leader(&topic.name).is_ok();
        let old = topic.config.as_deref().filter(|_| is_decisive);
        if let Some(config) = old.and_then(|old| old.after_history_import(origins.has_other_records)) {
            let name = topic.name.clone();
            self.put_topic(&name, &config, now_ns)?;
        }
        Ok(())
    }

    pub(in crate::log) fn append_imported(&mut self, handle: u32, entry: &ImportEntry, now_ns: i64) {
        let ImportEntry { batch: ref bytes, flags, offsets, records, ttl_s, has_job_id_headers } = *entry;
        let partition = &self.storage.partitions[handle];
        let (base, index, total) = (partition.end, partition.topic, ENVELOPE_LEN + bytes.len());
        let topic = self.storage.topics.get(index);
        let ttl_s = ttl_s.map_or(topic.config.as_deref().map_or(0, |config| config.ttl_s), u64::from);
        let expiry_ns = if ttl_s > 0 && records > 0 { now_ns + seconds(ttl_s) } else { 0 };
        let header = batch::Header::parse(bytes).ok().flatten().expect("it was just encoded");
        let tracked = TransactionEntry {
            topic_id: topic.id,
            base,
            producer_id: header.producer_id,
            append_ns: now_ns,
            expiry_ns,
            records: offsets,
            producer_epoch: -1,
            partition: partition.number,
            slot: partition.slot,
            marker: None,
            imported_records: Some(records),
        };
        let partitions = &mut self.storage.partitions;
        partitions.track_transactional(handle, tracked);
        if records == 0 {
            partitions.count_control(handle, base..tracked.end(), now_ns);
        } else {
            partitions[handle].end = tracked.end();
            partitions.expiry.add_unreadable(handle, u64::from(offsets - records));
            partitions.counters.records += u64::from(records);
            partitions.counters.value_bytes += bytes.len() as u64;
            self.activity.traffic.add(index, topic, records, bytes.len());
            if self.storage.memory.is_pinned(index, &self.storage.topics) {
                self.storage.memory.add_unevictable(total as u64);
            }
        }
        self.store(handle, base, offsets, now_ns, expiry_ns, flags, bytes.len(), |out, epoch| {
            out.copy_from_slice(bytes);
            batch::stamp(out, i64::try_from(base).expect("offsets are below 2^63"), epoch);
        });
        if has_job_id_headers || (1..offsets).contains(&records) {
            // Sealing reads only the tracked batches in full, and must index the ids and the gaps.
            self.storage.dedup.track_keyed_batch(total, &self.storage.memory);
        }
    }

    /// Checks that a led partition still accepts imports.
    fn check_mirror(&self, handle: u32, has_skipped: bool) -> Result<(), Problem> {
        let (topic, partition) = (self.storage.topic_of(handle), self.partition(handle));
        // A leader that has missed the promotion still has the publishes that followed it.
        if topic.active_mirror().is_none() || (!has_skipped && partition.has_publishes_after_imports()) {
            let detail = format!("topic {} was promoted or is not a mirror", topic.name_str());
            return Err(Problem::new(Code::NotMirror, detail));
        }
        if self.replication.controls_start(handle, &self.storage) {
            return Ok(());
        }
        Err(Problem::new(Code::NoLeader, "the partition's leader is still catching up; retry the import"))
    }
}

/// Checks that an import continues a partition that ends at `end`, without omitting records.
fn check_offsets(import: &Import, end: u64) -> Result<(), Problem> {
    let Import { expected_end, start_offset, .. } = *import;
    if expected_end != end {
        let detail = format!("the partition's end offset is {end}, not {expected_end}");
        return Err(Problem::new(Code::ExpectationFailed, detail).resuming_at(end.to_string()));
    }
    if (1..start_offset).contains(&end) {
        let detail = format!(
            "the source starts at offset {start_offset}, but the mirror ends at {end}: the records in between \
             were removed before they were copied"
        );
        return Err(Problem::new(Code::OffsetExpired, detail));
    }
    Ok(())
}
