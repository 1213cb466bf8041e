//! Describes a stored record as part of a job.

use crate::batch::{self, BatchError, JobHeaders, task_name};
use crate::delivery::outcomes::purged_below;
use crate::disk::Place;
use crate::edge::HidingTransaction;
use crate::ids::{MessageId, Position, redrive_slot};
use crate::log::{Log, OwnedRecord};
use crate::publisher::publisher_of;
use crate::time_format::parse_rfc3339;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::borrow::Cow;

/// A larger result is read only on request, so that a response to a peer stays small.
const INLINE_RESULT_BYTES_MAX: usize = 4 * 1024;

/// The role of a record in its job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecordKind {
    /// The job's message.
    #[default]
    Message,
    /// A dead letter or a redriven copy.
    Copy,
    /// A history record.
    History,
}

impl RecordKind {
    /// Returns the name that the Python bindings use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::Copy => "copy",
            Self::History => "history",
        }
    }
}

/// A record of a job. `JobRecord` in `sprawl/broker/search/job_records.py` describes the fields.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the Python class documents them")]
pub struct JobRecord {
    pub kind: RecordKind,
    pub record_id: String,
    pub topic: String,
    pub origin: String,
    pub job_topic: String,
    pub published_ns: i64,
    pub append_ns: i64,
    pub publisher_id: Option<String>,
    pub key: Option<String>,
    pub subscription: Option<String>,
    pub history: Vec<u8>,
    pub omits_result: bool,
    pub idempotency_key: Option<String>,
    pub publisher: u64,
    pub key_hash: u64,
    pub hidden_by: Option<HidingTransaction>,
    pub task: Option<String>,
    /// Whether the job continues in a later message with its id.
    pub(super) is_continued: bool,
    /// Whether the broker wrote it, with the fields of the job's own message.
    pub(super) describes_message: bool,
}

/// The members of a history record that a search needs. The others are only validated.
#[derive(Deserialize)]
struct History<'a> {
    outcome: HistoryOutcome,
    subscription: String,
    message_id: String,
    #[serde(rename = "attempt")]
    _attempt: u16,
    id: Option<String>,
    #[serde(default)]
    redriven: bool,
    #[serde(borrow)]
    published_at: Option<Cow<'a, str>>,
    #[serde(borrow)]
    ended_at: Cow<'a, str>,
    #[serde(borrow)]
    result: Option<&'a RawValue>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum HistoryOutcome {
    Acknowledged,
    Failed,
    Expired,
    Dead,
    Cancelled,
}

#[derive(Deserialize)]
struct ErrorOutput<'a> {
    #[serde(borrow)]
    error: ErrorType<'a>,
}

#[derive(Deserialize)]
struct ErrorType<'a> {
    #[serde(rename = "type")]
    name: &'a str,
}

fn text(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

pub(super) fn id_text((topic_id, partition, offset): Place) -> String {
    MessageId::at(topic_id, partition, offset).to_string()
}

pub(super) fn place_of(id: MessageId) -> Option<Place> {
    let Position::Offset(offset) = id.position else { return None };
    Some((id.topic_id, id.partition, offset))
}

/// Returns the index of a topic that has not been deleted.
pub(super) fn live_topic(log: &Log, topic_id: u64) -> Option<u32> {
    log.topics().find_id(topic_id).filter(|index| log.topics().get(*index).deleted_ns == 0)
}

impl JobRecord {
    /// Describes the record at `place` of topic `topic`. Returns `None` unless it belongs to a job with `id`,
    /// whose topic exists. `is_named` means that `id` is the record's own broker id.
    pub(super) fn of(
        log: &Log,
        (topic, place, stored): (u32, Place, &OwnedRecord),
        id: &[u8],
        is_named: bool,
    ) -> Option<Self> {
        let (topic, headers) = (log.topics().get(topic), JobHeaders::of(stored.headers()));
        let copied_from = headers.copied_from();
        let key =
            if copied_from.is_some() { headers.original_key } else { stored.idempotency_key.as_deref() };
        let mut record = Self {
            record_id: id_text(place),
            topic: topic.name_str().to_owned(),
            published_ns: stored.append_ns,
            append_ns: stored.append_ns,
            publisher_id: headers.job_id.or(key).and_then(text),
            key: stored.key.as_deref().and_then(text),
            idempotency_key: stored.idempotency_key.as_deref().and_then(text),
            publisher: publisher_of(stored.headers()).unwrap_or_default(),
            task: headers.task.and_then(task_name).map(str::to_owned),
            ..Self::default()
        };
        let is_own = is_named || stored.idempotency_key.as_deref() == Some(id);
        if !is_own && !headers.lookup_ids().1.contains(&Some(id)) {
            return None;
        }
        if is_own || copied_from.or(headers.history_origin).is_none() {
            let original = headers.redrive_origin.filter(|_| redrive_slot(&topic.name).is_some());
            record.origin = original.and_then(text).unwrap_or_else(|| record.record_id.clone());
            record.job_topic.clone_from(&record.topic);
            return Some(record);
        }
        let mut may_be_purged = false;
        if let Some(origin) = copied_from {
            (record.kind, record.origin) = (RecordKind::Copy, text(origin)?);
            record.subscription = headers.letter_subscription.and_then(text);
        } else {
            may_be_purged = record.read_history(&stored.value)?;
            record.task = headers.history_task.and_then(task_name).map(str::to_owned);
            record.describes_message &= topic.is_history();
        }
        let (topic_id, partition, offset) = place_of(MessageId::parse(record.origin.as_bytes()).ok()?)?;
        log.topics().get(live_topic(log, topic_id)?).name_str().clone_into(&mut record.job_topic);
        (!may_be_purged || offset >= purged_below(log, (topic_id, partition))?).then_some(record)
    }

    /// Takes the fields of a history record from its value. Returns whether a purge of its job hides it.
    fn read_history(&mut self, value: &[u8]) -> Option<bool> {
        let history: History<'_> = serde_json::from_slice(value).ok()?;
        // The parser clamps a time that is out of range.
        let parse = |text: &str| parse_rfc3339(text).filter(|ns| (1..i64::MAX).contains(ns));
        let ended_ns = parse(&history.ended_at)?;
        self.published_ns = history.published_at.as_deref().map_or(Some(ended_ns), parse)?;
        self.describes_message = history.published_at.is_some() && !history.redriven;
        (self.kind, self.origin) = (RecordKind::History, history.message_id);
        (self.publisher_id, self.subscription) = (history.id, Some(history.subscription));
        if self.publisher_id.is_none() {
            self.key_hash = std::mem::take(&mut self.publisher);
        }
        let result = history.result.map_or("", RawValue::get);
        self.is_continued = history.outcome == HistoryOutcome::Acknowledged
            && result.contains("\"error\"")
            && serde_json::from_str(result).is_ok_and(|it: ErrorOutput<'_>| it.error.name == "Retry");
        self.omits_result = result.len() > INLINE_RESULT_BYTES_MAX;
        self.history = if self.omits_result {
            let start = result.as_ptr().addr() - value.as_ptr().addr();
            [&value[..start], b"null", &value[start + result.len()..]].concat()
        } else {
            value.to_vec()
        };
        // A redriven copy outlives a purge of its original, and can then add records.
        Some(!history.redriven)
    }

    /// Describes the message of a history record's job, without reading it.
    pub(super) fn message_of(history: &Self) -> Self {
        Self {
            record_id: history.origin.clone(),
            topic: history.job_topic.clone(),
            origin: history.origin.clone(),
            job_topic: history.job_topic.clone(),
            published_ns: history.published_ns,
            append_ns: history.published_ns,
            publisher_id: history.publisher_id.clone(),
            key: history.key.clone(),
            publisher: history.publisher,
            key_hash: history.key_hash,
            task: history.task.clone(),
            ..Self::default()
        }
    }
}

/// Calls `visit` with the ids of each job that has ended in concatenated batches of a history.
///
/// # Errors
/// A batch is malformed.
pub fn visit_ended_jobs(mut batches: &[u8], mut visit: impl FnMut(&str)) -> Result<(), BatchError> {
    let mut inflated = Vec::new();
    while !batches.is_empty() {
        let records = batch::records(batches, &mut inflated)?;
        let rest = &batches[records.header().length..];
        for record in records {
            let headers = JobHeaders::of(record?.headers);
            if !matches!(headers.history_outcome, Some(b"failed" | b"expired")) {
                let ids = [headers.history_origin, headers.job_id].into_iter().flatten();
                ids.filter_map(|id| std::str::from_utf8(id).ok()).for_each(&mut visit);
            }
        }
        batches = rest;
    }
    Ok(())
}
