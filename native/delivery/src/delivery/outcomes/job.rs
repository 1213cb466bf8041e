//! The fields of a message that destinations need. They are copied at delivery, because retention may remove the
//! message as soon as it is settled.

use crate::batch::{RecordRef, TASK_HEADER, is_generated_key, original_idempotency_key, task_name};
use crate::delivery::fields::{read_sized, write_sized};
use crate::leb128;
use crate::limits::{IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX};
use crate::log::OUTCOME_HEADER;
use crate::publisher::{publisher_hash, publisher_of};

/// The publisher's id of a job, if that cannot be its idempotency key.
pub(super) const JOB_ID_HEADER: &[u8] = b"sprawl-job-id";
const REPLY_HEADER: &[u8] = b"sprawl-reply-to";
/// The header that marks a job as a member. Its value is the tree's id, its run and the member's number.
pub const MEMBER_HEADER: &str = "job-batch-member";
const BATCH_MEMBER_HEADER: &[u8] = MEMBER_HEADER.as_bytes();
/// Any publisher can set these headers. A longer value is ignored.
const HEADER_BYTES_MAX: usize = 512;
const REPLY_ID_LEN: usize = 64;

const HAS_HISTORY: u8 = 1;
const HAS_KEY: u8 = 2;
const IS_REDRIVEN: u8 = 4;
const HAS_PUBLISHER: u8 = 8;
const HAS_TASK: u8 = 16;
/// Never stored.
const OMITS_TASK: u8 = 128;

/// A message, as its outcomes describe it. An empty field is absent or was not needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Job<'a> {
    /// Whether its outcomes go to the history.
    pub has_history: bool,
    is_redriven: bool,
    /// The append time, or 0.
    pub append_ns: i64,
    /// The message's key.
    pub key: Option<&'a [u8]>,
    /// The id that its publisher chose.
    pub id: &'a [u8],
    /// The hash of its publisher's name or, without an `id`, of its generated key. 0 if it is unknown.
    pub publisher: u64,
    /// For a redriven copy, the id of the original.
    pub origin_id: &'a [u8],
    /// For a redriven copy, the topic of the original.
    pub origin_topic: &'a [u8],
    /// The name of the worker that leased it.
    pub worker: &'a [u8],
    /// For a request, `TOPIC/ID`.
    pub reply_to: &'a [u8],
    /// For a member of a batch, the value of its header.
    pub batch_member: &'a [u8],
    /// The name of its task, in UTF-8.
    pub task: &'a [u8],
    /// Whether the feature level does not allow storing that name yet.
    omits_task: bool,
}

/// The partition and the subscription of a message.
#[derive(Clone, Copy, Default)]
pub(crate) struct JobSource<'a> {
    pub topic: &'a [u8],
    pub is_redrive: bool,
    pub has_history: bool,
    pub records_generated_keys: bool,
    pub records_tasks: bool,
}

impl<'a> Job<'a> {
    /// Describes a message. Returns `None` if it is no task and its outcomes have no destination.
    pub(crate) fn of(record: &RecordRef<'a>, append_ns: i64, source: JobSource<'_>) -> Option<Self> {
        let mut job =
            Self { has_history: source.has_history, is_redriven: source.is_redrive, ..Self::default() };
        for (name, value) in record.headers.filter(|(_, value)| value.len() <= HEADER_BYTES_MAX) {
            match name {
                BATCH_MEMBER_HEADER => job.batch_member = value,
                JOB_ID_HEADER if value.len() <= IDEMPOTENCY_KEY_BYTES_MAX => job.id = value,
                TASK_HEADER => {
                    job.task = task_name(value).unwrap_or_default().as_bytes();
                    job.omits_task = !source.records_tasks;
                }
                // Otherwise subscriptions that read each other's history would never stop.
                OUTCOME_HEADER => job.has_history = false,
                b"redrive-origin" if source.is_redrive => job.origin_id = value,
                b"redrive-topic" if source.is_redrive => job.origin_topic = value,
                _ if job.reply_to.is_empty() && name.eq_ignore_ascii_case(REPLY_HEADER) => {
                    job.reply_to = value;
                }
                _ => {}
            }
        }
        // A copy of a request in another topic is not a request.
        let topic = if source.is_redrive { job.origin_topic } else { source.topic };
        if !job.reply_to.is_empty() && !is_reply_address(job.reply_to, topic) {
            job.reply_to = &[];
        }
        if !job.has_history {
            return [job.reply_to, job.batch_member, job.task].iter().any(|it| !it.is_empty()).then_some(job);
        }
        if job.id.is_empty() {
            let key = original_idempotency_key(record, source.is_redrive);
            let is_chosen = |key: &&[u8]| key.len() <= IDEMPOTENCY_KEY_BYTES_MAX && !is_generated_key(key);
            job.id = key.filter(is_chosen).unwrap_or_default();
            job.publisher = key.filter(|_| source.records_generated_keys).map_or(0, publisher_hash);
        }
        if !job.id.is_empty() {
            job.publisher = publisher_of(record.headers).unwrap_or_default();
        }
        Some(Self { append_ns, key: record.key.filter(|key| key.len() <= KEY_BYTES_MAX), ..job })
    }

    /// Describes a message that is no longer stored.
    pub(crate) fn removed(source: JobSource<'_>) -> Self {
        Self { has_history: source.has_history, is_redriven: source.is_redrive, ..Self::default() }
    }

    /// Returns `true` if the message is the redriven copy of a dead letter.
    #[must_use]
    pub fn is_redriven(&self) -> bool {
        self.is_redriven
    }

    /// Returns `true` if its history records name its task.
    pub(crate) fn records_task(&self) -> bool {
        self.has_history && !self.omits_task
    }

    /// Returns the fields that may enter a queue.
    pub(super) fn stored(self) -> Self {
        Self { task: if self.records_task() { self.task } else { &[] }, omits_task: false, ..self }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let flags = [
            (self.has_history, HAS_HISTORY),
            (self.key.is_some(), HAS_KEY),
            (self.is_redriven, IS_REDRIVEN),
            (self.publisher != 0, HAS_PUBLISHER),
            (!self.task.is_empty(), HAS_TASK),
            (self.omits_task, OMITS_TASK),
        ];
        out.push(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
        leb128::write(out, self.append_ns as u64);
        let Self { id, origin_id, origin_topic, worker, reply_to, batch_member, .. } = *self;
        let key = self.key.unwrap_or_default();
        for field in [key, id, origin_id, origin_topic, worker, reply_to, batch_member] {
            write_sized(out, field);
        }
        if self.publisher != 0 {
            leb128::write(out, self.publisher);
        }
        if !self.task.is_empty() {
            write_sized(out, self.task);
        }
    }

    pub(crate) fn decode(rest: &mut &'a [u8]) -> Option<Self> {
        let flags = *rest.split_off_first()?;
        Some(Self {
            has_history: flags & HAS_HISTORY != 0,
            is_redriven: flags & IS_REDRIVEN != 0,
            append_ns: leb128::read(rest)? as i64,
            key: (flags & HAS_KEY != 0).then_some(read_sized(rest)?),
            id: read_sized(rest)?,
            origin_id: read_sized(rest)?,
            origin_topic: read_sized(rest)?,
            worker: read_sized(rest)?,
            reply_to: read_sized(rest)?,
            batch_member: read_sized(rest)?,
            publisher: if flags & HAS_PUBLISHER == 0 { 0 } else { leb128::read(rest)? },
            task: if flags & HAS_TASK == 0 { &[] } else { read_sized(rest)? },
            omits_task: flags & OMITS_TASK != 0,
        })
    }
}

fn is_reply_address(value: &[u8], topic: &[u8]) -> bool {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let id = value.strip_prefix(topic).and_then(|rest| rest.strip_prefix(b"/"));
    id.is_some_and(|id| id.len() == REPLY_ID_LEN && id.iter().all(is_digit))
}
