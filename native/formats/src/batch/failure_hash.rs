//! The hash by which the key index counts the failures of tasks.
//!
//! From the highest bits down, it has a constant, a hash of the task, a hash of the error's group, and the
//! outcome. All failures are therefore adjacent in the index, and can be counted without reading a record.
//!
//! The four parts have 32, 32, 62 and 2 bits. The report of failures needs no counters of its own, because
//! the index follows the history through failovers, tiers and backups.

use super::JobHeaders;
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::xxh3_64;

/// The outcomes that count as failures, in the order of their numbers.
pub const FAILURE_OUTCOMES: [&[u8]; 3] = [b"failed", b"expired", b"dead"];

const PREFIX: u128 = 0xFA11_7A5C << 96;
const OUTCOME_BITS: u64 = 3;

/// The parts of the hash of a history record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureHash {
    /// The hash of the task's name.
    pub task: u32,
    /// The hash of the error's group.
    pub error: u64,
    /// An index into [`FAILURE_OUTCOMES`].
    pub outcome: usize,
}

impl FailureHash {
    /// Returns the hash of a history record, if it describes the failure of a task.
    pub(super) fn of(headers: &JobHeaders<'_>) -> Option<u128> {
        let error = u64::from_str_radix(str::from_utf8(headers.history_failure?).ok()?, 16).ok()?;
        let outcome = FAILURE_OUTCOMES.iter().position(|it| Some(*it) == headers.history_outcome)?;
        Some(task_prefix(headers.history_task?) | u128::from(error & !OUTCOME_BITS | outcome as u64))
    }

    /// Splits a hash into its parts.
    #[must_use]
    pub fn split(hash: u128) -> Self {
        let low = hash as u64;
        Self { task: (hash >> 64) as u32, error: low & !OUTCOME_BITS, outcome: (low & OUTCOME_BITS) as usize }
    }

    /// Returns the hashes of the failures of one task, or of all.
    #[must_use]
    pub fn range(task: Option<&[u8]>) -> RangeInclusive<u128> {
        let (first, bits) = task.map_or((PREFIX, 96), |task| (task_prefix(task), 64));
        first..=first | ((1 << bits) - 1)
    }
}

fn task_prefix(task: &[u8]) -> u128 {
    PREFIX | u128::from(xxh3_64(task) as u32) << 64
}
