//! The ids in a record's headers by which the key index finds it, besides its idempotency key.
//!
//! Unlike an idempotency key, such an id is not unique and detects no duplicates. Its hash is that of
//! the same idempotency key, with the [`LookupKind`] in the lowest two bits flipped. All records of a
//! job are therefore adjacent in the index, and one search finds them.

use super::{DEAD_LETTER_KEY, FailureHash, Headers, RecordRef, is_generated_key, key_hash};
use crate::limits::TASK_NAME_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// See `sprawl/client/job_ids.py`.
const JOB_ID: &[u8] = b"sprawl-job-id";
const HISTORY_ORIGIN: &[u8] = b"history-origin";
const HISTORY_OUTCOME: &[u8] = b"history-outcome";
const LETTER_ORIGIN: &[u8] = b"dead-letter-origin";
const LETTER_SUBSCRIPTION: &[u8] = b"dead-letter-subscription";
const REDRIVE_ORIGIN: &[u8] = b"redrive-origin";
/// The header with the name of a job's task.
pub const TASK_HEADER: &[u8] = b"sprawl-task";
/// The header of a history record with that name.
pub const HISTORY_TASK: &[u8] = b"history-task";
/// The header of a failed task's history record with the hash of its error's group, in hexadecimal.
pub const HISTORY_FAILURE: &[u8] = b"history-failure";

/// The bits of a hash that depend on the [`LookupKind`].
pub const LOOKUP_KIND_BITS: u128 = 3;

/// What a record is to the job whose id finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupKind {
    /// The job's message, by its `sprawl-job-id` header.
    Message = 1,
    /// A dead letter or a redriven copy.
    Copy = 2,
    /// A history record.
    History = 3,
}

/// Returns the hash by which the index finds the history records with a message key.
#[must_use]
pub fn history_key_hash(key: &[u8]) -> u128 {
    xxh3_128_with_seed(key, 1)
}

/// Returns the value of a [`TASK_HEADER`] as a name, unless it is empty, too long or not UTF-8.
#[inline]
#[must_use]
pub fn task_name(value: &[u8]) -> Option<&str> {
    (1..=TASK_NAME_BYTES_MAX).contains(&value.len()).then(|| str::from_utf8(value).ok())?
}

/// The headers that tie a record to a job. Of several with one name, the last one counts.
#[derive(Clone, Copy, Default)]
#[expect(missing_docs, reason = "a field has the name of its header")]
pub struct JobHeaders<'a> {
    pub job_id: Option<&'a [u8]>,
    pub history_origin: Option<&'a [u8]>,
    pub history_outcome: Option<&'a [u8]>,
    pub history_task: Option<&'a [u8]>,
    pub history_failure: Option<&'a [u8]>,
    pub task: Option<&'a [u8]>,
    pub letter_origin: Option<&'a [u8]>,
    pub letter_subscription: Option<&'a [u8]>,
    pub redrive_origin: Option<&'a [u8]>,
    /// The idempotency key of the message that this is a copy of.
    pub original_key: Option<&'a [u8]>,
}

impl<'a> JobHeaders<'a> {
    /// Finds them among a record's headers.
    #[inline]
    pub fn of(headers: Headers<'a>) -> Self {
        let mut found = Self::default();
        for (name, value) in headers {
            match name {
                JOB_ID => found.job_id = Some(value),
                HISTORY_ORIGIN => found.history_origin = Some(value),
                HISTORY_OUTCOME => found.history_outcome = Some(value),
                HISTORY_TASK => found.history_task = Some(value),
                HISTORY_FAILURE => found.history_failure = Some(value),
                TASK_HEADER => found.task = Some(value),
                LETTER_ORIGIN => found.letter_origin = Some(value),
                LETTER_SUBSCRIPTION => found.letter_subscription = Some(value),
                REDRIVE_ORIGIN => found.redrive_origin = Some(value),
                DEAD_LETTER_KEY => found.original_key = Some(value),
                _ => {}
            }
        }
        found
    }

    /// Returns the id of the original, if the record is a dead letter or a redriven copy.
    pub fn copied_from(&self) -> Option<&'a [u8]> {
        self.letter_origin.or(self.redrive_origin)
    }

    /// Returns what the record is to its job, and the ids that find it.
    #[inline]
    pub fn lookup_ids(&self) -> (LookupKind, [Option<&'a [u8]>; 3]) {
        if let Some(origin) = self.copied_from() {
            let key = self.original_key.filter(|key| !is_generated_key(key) && Some(*key) != self.job_id);
            (LookupKind::Copy, [Some(origin), self.job_id, key])
        } else if self.history_origin.is_some() {
            (LookupKind::History, [self.history_origin, self.job_id, None])
        } else {
            (LookupKind::Message, [self.job_id, None, None])
        }
    }
}

/// Calls `push` with the hash of each lookup id of a record.
pub fn push_lookup_hashes(record: &RecordRef<'_>, mut push: impl FnMut(u128)) {
    let headers = JobHeaders::of(record.headers);
    let (kind, ids) = headers.lookup_ids();
    if kind == LookupKind::History {
        record.key.map(history_key_hash).into_iter().chain(FailureHash::of(&headers)).for_each(&mut push);
    }
    for id in ids.into_iter().flatten() {
        push(key_hash(id) ^ kind as u128);
    }
}
