//! Rebuilds the replaced ranges from pages of segments, for a restore from the bucket.
//!
//! Markers alone do not suffice, because the record that names an uploaded one may itself have been replaced
//! and removed before its upload. One pass therefore finds each job's last replacement, and a second pass the
//! earlier records with its id.
//!
//! The bucket stores no replaced ranges, because one could list a record whose replacement was never
//! uploaded.

use crate::batch;
use crate::disk::{Corruption, for_each_batch};
use crate::log::replaced_range_records;
use crate::offset_set::OffsetSet;
use crate::replacement::Replacement;
use hashbrown::HashMap;
use std::collections::BTreeMap;

type PartitionId = (u64, u16);

/// The replaced records of a bucket. Pages may be added in any order.
#[derive(Default)]
pub struct ReplacedJobs {
    /// By partition and job, the offset below which the job's records are replaced.
    ends: HashMap<(PartitionId, u128), u64>,
    offsets: BTreeMap<PartitionId, OffsetSet>,
}

/// Calls `visit` with the partition, offset, idempotency key and marker of each record that has such a key.
fn for_each_job(
    page: &[u8],
    mut visit: impl FnMut(PartitionId, u64, &[u8], Option<Replacement>),
) -> Result<(), Corruption> {
    let mut scratch = Vec::new();
    let corrupt = |error| Corruption::new(format!("cannot read the records of a batch: {error}"));
    for_each_batch(page, |envelope, bytes| {
        for record in batch::records(bytes, &mut scratch).map_err(corrupt)? {
            let record = record.map_err(corrupt)?;
            if let Some(id) = record.idempotency_key {
                let partition = (envelope.topic_id, envelope.partition);
                visit(partition, record.offset as u64, id, Replacement::of(record.headers));
            }
        }
        Ok(())
    })
}

impl ReplacedJobs {
    /// Adds the replacements in complete log entries. This is the first pass.
    ///
    /// # Errors
    /// An entry is corrupt or truncated.
    pub fn add_replacements(&mut self, page: &[u8]) -> Result<(), Corruption> {
        for_each_job(page, |partition, offset, id, marker| {
            let Some(marker) = marker else { return };
            let offsets = self.offsets.entry(partition).or_default();
            offsets.extend([marker.previous, marker.started].into_iter().flatten().map(|it| it..it + 1));
            let moved = marker.moved_from().map(|(number, offset)| ((partition.0, number), offset + 1));
            for (partition, end) in moved.into_iter().chain([(partition, offset)]) {
                self.offsets.entry(partition).or_default();
                let known = self.ends.entry((partition, batch::key_hash(id))).or_default();
                *known = end.max(*known);
            }
        })
    }

    /// Returns the partitions that need the second pass.
    #[must_use]
    pub fn partitions(&self) -> Vec<PartitionId> {
        self.offsets.keys().copied().collect()
    }

    /// Adds the replaced records in complete log entries. This is the second pass.
    ///
    /// # Errors
    /// An entry is corrupt or truncated.
    pub fn add_replaced(&mut self, page: &[u8]) -> Result<(), Corruption> {
        for_each_job(page, |partition, offset, id, _| {
            if self.ends.get(&(partition, batch::key_hash(id))).is_some_and(|end| offset < *end) {
                self.offsets.entry(partition).or_default().insert(offset..offset + 1);
            }
        })
    }

    /// Returns the keys and values of the `$sys.subscriptions` records with a partition's replaced ranges.
    #[must_use]
    pub fn records(&self, partition: PartitionId, slot: u16) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.offsets
            .get(&partition)
            .map_or_default(|offsets| replaced_range_records(partition, slot, offsets))
    }
}
