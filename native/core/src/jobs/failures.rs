//! Counts the failures of tasks from the entries of the key index, without reading their history records.

use super::record::live_topic;
use crate::batch::{FAILURE_OUTCOMES, FailureHash};
use crate::disk::{KeyEntry, Place};
use crate::limits::FAILURE_GROUPS_MAX;
use crate::log::Log;
use crate::offset_set::OffsetSet;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;

/// A number of failures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The count of each of [`FAILURE_OUTCOMES`].
    pub counts: [u64; FAILURE_OUTCOMES.len()],
    /// The append time and the place of the newest record.
    pub newest: (i64, Place),
}

impl Tally {
    fn add(&mut self, outcome: usize, entry: &KeyEntry) {
        self.counts[outcome] += 1;
        self.newest = self.newest.max((entry.content as i64, entry.place()));
    }

    /// Orders by failed attempts, dead letters and recency, highest first.
    fn rank(&self) -> impl Ord + use<> {
        let [failed, expired, dead] = self.counts;
        Reverse((failed + expired, dead, self.newest))
    }
}

/// The failures of one task in one history.
#[derive(Debug)]
pub struct TaskFailures {
    /// The hash of its name.
    pub task: u32,
    /// All of its failures.
    pub total: Tally,
    /// The most frequent errors, by the hash of their group.
    pub errors: Vec<(u64, Tally)>,
}

/// The records of a partition that readers can see.
struct Readable {
    offsets: Range<u64>,
    removed: OffsetSet,
    /// A bit for each counted offset, in words by offset / 64. A search can repeat entries.
    counted: HashMap<u64, u64>,
}

/// Counts the failures in some partitions of histories. It needs no access to the log after its creation.
#[derive(Default)]
pub struct FailureCounter {
    partitions: HashMap<(u64, u16), Readable>,
    /// The total and the errors, by the history's topic id and the task's hash.
    tasks: HashMap<(u64, u32), (Tally, HashMap<u64, Tally>)>,
    errors_count: usize,
    /// Whether [`FAILURE_GROUPS_MAX`] has kept a task or an error from being counted.
    pub is_full: bool,
}

impl FailureCounter {
    /// Prepares to count the records that some partitions have now. It skips those that are not stored here.
    #[must_use]
    pub fn new(log: &Log, partition_ids: &[(u64, u16)]) -> Self {
        let readable = |&(topic_id, number): &(u64, u16)| {
            let handles = &log.topics().get(live_topic(log, topic_id)?).handles;
            let handle = *handles.as_slice().get(usize::from(number)).filter(|it| log.is_local(**it))?;
            let partition = log.partition(handle);
            let start = partition.start_offset();
            let offsets = log.purged_until(handle, start).unwrap_or(start)..partition.visible;
            let removed = log.storage.settled_offsets(handle).clone();
            Some(((topic_id, number), Readable { offsets, removed, counted: HashMap::new() }))
        };
        Self { partitions: partition_ids.iter().filter_map(readable).collect(), ..Self::default() }
    }

    /// Counts a match of [`crate::disk::KeyQuery::failures`], unless it is a repeat or its record is removed.
    pub fn add(&mut self, entry: &KeyEntry) {
        let FailureHash { task, error, outcome } = FailureHash::split(entry.key);
        let Some(readable) = self.partitions.get_mut(&(entry.topic_id, entry.partition)) else { return };
        // The hash of an idempotency key or a job id can be in the same range.
        let is_failure = entry.append_ns == 0 && outcome < FAILURE_OUTCOMES.len();
        if !is_failure || !readable.offsets.contains(&entry.offset) || readable.removed.contains(entry.offset)
        {
            return;
        }
        let (word, bit) = (readable.counted.entry(entry.offset / 64).or_default(), 1 << (entry.offset % 64));
        if std::mem::replace(word, *word | bit) & bit != 0 {
            return;
        }
        if self.tasks.len() >= FAILURE_GROUPS_MAX && !self.tasks.contains_key(&(entry.topic_id, task)) {
            self.is_full = true;
            return;
        }
        let (total, errors) = self.tasks.entry((entry.topic_id, task)).or_default();
        total.add(outcome, entry);
        // The first error of a task is always kept, because its record has the task's name.
        if self.errors_count < FAILURE_GROUPS_MAX || errors.is_empty() || errors.contains_key(&error) {
            let known = errors.len();
            errors.entry(error).or_default().add(outcome, entry);
            self.errors_count += errors.len() - known;
        } else {
            self.is_full = true;
        }
    }

    /// Returns the tasks with the most failures, and the number of the others.
    #[must_use]
    pub fn top(&self, tasks_max: usize, errors_max: usize) -> (Vec<TaskFailures>, usize) {
        let mut tasks: Vec<_> = self.tasks.iter().collect();
        tasks.sort_unstable_by_key(|(_, (total, _))| total.rank());
        let top = tasks.into_iter().take(tasks_max).map(|(&(_, task), (total, errors))| {
            let mut errors: Vec<_> = errors.iter().map(|(error, tally)| (*error, *tally)).collect();
            errors.sort_unstable_by_key(|(_, tally)| tally.rank());
            errors.truncate(errors_max);
            TaskFailures { task, total: *total, errors }
        });
        (top.collect(), self.tasks.len().saturating_sub(tasks_max))
    }
}
