//! The ids in a record's headers by which the key index finds it, besides its idempotency key.
//!
//! Unlike an idempotency key, such an id is not unique and detects no duplicates. Its hash is that of
//! the same idempotency key, with the [`LookupKind`] in the lowest two bits flipped. All records of a
//! job are therefore adjacent in the index, and one search finds them.

use super::{DEAD_LETTER_KEY, RecordRef, is_generated_key, key_hash};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// See `sprawl/client/job_ids.py`.
const JOB_ID: &[u8] = b"sprawl-job-id";
const HISTORY_ORIGIN: &[u8] = b"history-origin";
const LETTER_ORIGIN: &[u8] = b"dead-letter-origin";
const REDRIVE_ORIGIN: &[u8] = b"redrive-origin";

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

/// Calls `push` with the hash of each lookup id of a record.
pub fn push_lookup_hashes(record: &RecordRef<'_>, mut push: impl FnMut(u128)) {
    let [mut job_id, mut history, mut letter, mut redrive, mut original_key] = [None; 5];
    for (name, value) in record.headers {
        match name {
            JOB_ID => job_id = Some(value),
            HISTORY_ORIGIN => history = Some(value),
            LETTER_ORIGIN => letter = Some(value),
            REDRIVE_ORIGIN => redrive = Some(value),
            DEAD_LETTER_KEY => original_key = Some(value),
            _ => {}
        }
    }
    let (kind, ids) = if let Some(origin) = letter.or(redrive) {
        let original_key = original_key.filter(|key| !is_generated_key(key) && Some(*key) != job_id);
        (LookupKind::Copy, [Some(origin), job_id, original_key])
    } else if history.is_some() {
        if let Some(key) = record.key {
            push(history_key_hash(key));
        }
        (LookupKind::History, [history, job_id, None])
    } else {
        (LookupKind::Message, [job_id, None, None])
    };
    for id in ids.into_iter().flatten() {
        push(key_hash(id) ^ kind as u128);
    }
}
