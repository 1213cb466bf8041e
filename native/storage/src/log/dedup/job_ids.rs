//! Keeps the idempotency keys of messages that may be unsettled, beyond their deduplication window.
//!
//! The driver reports which messages all subscriptions have settled: see `settled_offsets`. The keys
//! of all other messages are kept. This only decides what to remember: a publish that matches such a
//! key waits for a check of its job.
//!
//! Job ids count towards their topic's capacity for keys, and are never evicted.
//!
//! A seek or a new subscription does not bring back an id that has been forgotten.

use super::indexed::IndexedKeys;
use super::job_id_table::{JobIdReload, JobIdTable};
use super::settled_offsets::SettledOffsets;
use crate::disk::KeyEntry;
use crate::log::offsets::PartitionId;
use hashbrown::HashSet;

/// The checkpoint from which a restart loads the job ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobIdsCheckpoint {
    /// No key that was appended earlier is needed.
    pub since_ns: i64,
    /// Keys that were appended earlier are needed only in `partitions`.
    pub listed_before_ns: i64,
    /// Partitions with their settled offsets.
    pub partitions: Vec<(PartitionId, u64)>,
}

/// The fingerprints of the job ids that are indexed on disk.
pub struct JobIds {
    /// Whether the driver reports settled offsets and runs key checks.
    pub is_enabled: bool,
    pub(super) table: JobIdTable,
    pub(super) settled: SettledOffsets,
    /// The partition that the driver was asked about last.
    pub(super) last_reported: u32,
    /// During recovery, `since_ns` and `listed_before_ns` of the checkpoint, and its partitions.
    pub(super) restored: Option<(i64, i64, HashSet<u32>)>,
}

impl JobIds {
    pub(super) fn new() -> Self {
        Self {
            is_enabled: false,
            table: JobIdTable::new(),
            settled: SettledOffsets::default(),
            last_reported: 0,
            restored: None,
        }
    }

    /// Returns the fingerprints. Search them with a time of 0, because they do not expire.
    pub(super) fn fingerprints(&self) -> &IndexedKeys {
        &self.table.indexed
    }

    /// Returns the number of job ids.
    #[must_use]
    pub fn count(&self) -> usize {
        self.fingerprints().count()
    }

    /// Returns the append time of the oldest key that is needed.
    pub(super) fn oldest_ns(&self) -> Option<i64> {
        let indexed = self.fingerprints().oldest_ns(None).into_iter();
        indexed.chain(self.restored.as_ref().map(|it| it.0)).min()
    }

    /// Adds a key if its job may be unsettled, and returns whether it did.
    pub(super) fn insert(
        &mut self,
        (source, handle): (u64, u32),
        entry: &KeyEntry,
        is_verified: bool,
        now_ns: i64,
    ) -> bool {
        if !self.is_enabled || entry.job_delay_s.is_none() {
            return false;
        }
        let was_dropped = self.restored.as_ref().is_some_and(|(_, listed_before_ns, listed)| {
            entry.append_ns < *listed_before_ns && !listed.contains(&handle)
        });
        if was_dropped || !self.settled.may_be_unsettled(handle, entry.offset, now_ns) {
            return false;
        }
        self.table.insert((source, handle), entry, is_verified);
        true
    }

    /// Removes the groups whose jobs are all settled.
    pub(super) fn remove_settled(&mut self) {
        self.restored = None;
        self.table.remove_settled(&self.settled);
        for settled in self.settled.0.values_mut() {
            settled.reported = 0..0;
        }
    }

    /// Applies the result of the last [`Storage::begin_job_id_reload`], which must have read all its sources.
    pub fn finish_reload(&mut self, reload: &JobIdReload) {
        self.table.finish_reload(reload);
    }

    /// Forgets purged or dropped partitions.
    pub(super) fn forget(&mut self, handles: &HashSet<u32>) {
        self.settled.0.retain(|handle, _| !handles.contains(handle));
        self.table.forget(handles);
    }
}
