//! Encodes outcomes as the records of a history topic. See `docs/reference/jobs.md#history`.

use super::error_group::error_group;
use super::job::JOB_ID_HEADER;
use super::{Outcome, PendingOutcomes};
use crate::batch::{Builder, FAILURE_OUTCOMES, HISTORY_FAILURE, HISTORY_TASK, Record};
use crate::delivery::subscription::PartitionId;
use crate::json::write_string;
use crate::log::{Log, NewRecord, OUTCOME_HEADER, Options, name_hash};
use crate::publisher::header_value;
use crate::read::encode::write_id;
use crate::time_format::Clock;
use siphasher::sip128::{Hasher128, SipHasher13};
use std::collections::BTreeMap;
use std::hash::Hasher;

pub(super) const ORIGIN_HEADER: &[u8] = b"history-origin";
const MS_NS: i64 = 1_000_000;

/// Encodes the history records of one subscription.
pub(crate) struct HistoryEncoder<'a> {
    subscription_id: u64,
    subscription: &'a str,
    clock: Clock,
    value: Vec<u8>,
    message_id: Vec<u8>,
    idempotency_key: [u8; 31],
    /// The value of the header [`HISTORY_FAILURE`], or empty.
    failure: String,
}

impl<'a> HistoryEncoder<'a> {
    pub fn new(subscription_id: u64, subscription: &'a str) -> Self {
        let (clock, value, message_id) = (Clock::default(), Vec::with_capacity(512), Vec::with_capacity(40));
        // The form of a generated key, which deduplication forgets after its window.
        let idempotency_key = *b"ffe5c10000000000000000000000000";
        Self {
            subscription_id,
            subscription,
            clock,
            value,
            message_id,
            idempotency_key,
            failure: String::new(),
        }
    }

    /// Encodes an outcome, for [`HistoryEncoder::with_record`].
    pub fn encode(&mut self, log: &Log, (topic_id, partition): PartitionId, outcome: &Outcome<'_>) {
        let Outcome { job, kind, attempt, error, output, .. } = *outcome;
        self.set_idempotency_key((topic_id, partition), outcome);
        self.message_id.clear();
        if job.origin_id.is_empty() {
            write_id(&mut self.message_id, topic_id, partition.into(), outcome.offset);
        } else {
            self.message_id.extend_from_slice(job.origin_id);
        }
        let own_topic = || log.topics().find_id(topic_id).map(|index| &*log.topics().get(index).name);
        let topic = if job.is_redriven() { job.origin_topic } else { own_topic().unwrap_or_default() };
        self.failure.clear();
        if !job.task.is_empty() && FAILURE_OUTCOMES.contains(&kind.name().as_bytes()) {
            self.failure = format!("{:016x}", error_group(topic, job.task, error));
        }
        let out = &mut self.value;
        out.clear();
        out.extend_from_slice(b"{\"outcome\":");
        write_string(out, kind.name());
        for (name, text) in [
            ("subscription", self.subscription.as_bytes()),
            ("topic", topic),
            ("message_id", &self.message_id),
            ("id", job.id),
            ("task", job.task),
            ("key", job.key.unwrap_or_default()),
            ("worker", job.worker),
            ("error", error),
        ] {
            if let Ok(text) = std::str::from_utf8(text)
                && !text.is_empty()
            {
                write_string(begin_member(out, name), text);
            }
        }
        begin_member(out, "attempt").extend_from_slice(itoa::Buffer::new().format(attempt).as_bytes());
        if job.is_redriven() {
            begin_member(out, "redriven").extend_from_slice(b"true");
        }
        let ended_ns = if outcome.ended_ns == 0 { log.now_ns() } else { outcome.ended_ns };
        let times =
            [("published_at", job.append_ns), ("started_at", outcome.leased_ns), ("ended_at", ended_ns)];
        for (name, ns) in times.into_iter().filter(|(_, ns)| *ns != 0) {
            begin_member(out, name).push(b'"');
            out.extend_from_slice(self.clock.timestamp(ns / MS_NS));
            out.push(b'"');
        }
        if !output.json.is_empty() {
            begin_member(out, "result").extend_from_slice(output.json);
        }
        out.push(b'}');
    }

    /// Passes the record of the outcome that was encoded last to `consume`.
    pub fn with_record<T>(&self, outcome: &Outcome<'_>, consume: impl FnOnce(&NewRecord<'_>) -> T) -> T {
        let (job, publisher) = (outcome.job, header_value(outcome.job.publisher));
        let mut headers = [
            (OUTCOME_HEADER, outcome.kind.name().as_bytes()),
            (ORIGIN_HEADER, &self.message_id[..]),
            (JOB_ID_HEADER, job.id),
            (HISTORY_TASK, job.task),
            (HISTORY_FAILURE, self.failure.as_bytes()),
            (&[], if job.publisher == 0 { &[] } else { &publisher }),
        ];
        let mut count = 0;
        for at in 0..headers.len() {
            headers[count] = headers[at];
            count += usize::from(!headers[at].1.is_empty());
        }
        consume(&NewRecord {
            key: outcome.job.key,
            value: &self.value,
            headers: &headers[..count],
            content_type: Some(b"application/json"),
            idempotency_key: Some(&self.idempotency_key),
            ..NewRecord::default()
        })
    }

    /// A partition's next leader may store the record again, so this key must never change.
    fn set_idempotency_key(&mut self, (topic_id, partition): PartitionId, outcome: &Outcome<'_>) {
        let mut hasher = SipHasher13::new_with_keys(self.subscription_id, 0);
        let attempt = u64::from(partition) << 32 | u64::from(outcome.delivery) << 8 | outcome.kind as u64;
        for number in [topic_id, outcome.offset, outcome.seeks, attempt] {
            hasher.write(&number.to_le_bytes());
        }
        let mut hash = hasher.finish128().as_u128();
        for digit in &mut self.idempotency_key[6..] {
            *digit = b"0123456789abcdef"[(hash & 15) as usize];
            hash >>= 4;
        }
    }
}

fn begin_member<'a>(out: &'a mut Vec<u8>, name: &str) -> &'a mut Vec<u8> {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
    out
}

/// Builds the records of outcomes, by the partition of the history topic `topic`. Purged jobs get none.
#[must_use]
pub fn history_batches(
    log: &Log,
    (subscription_id, subscription): (u64, &str),
    topic: &str,
    pending: &PendingOutcomes,
) -> BTreeMap<u16, Builder> {
    let target = log.topics().find(topic.as_bytes(), name_hash(topic.as_bytes()));
    let (mut encoder, mut batches) = (HistoryEncoder::new(subscription_id, subscription), BTreeMap::new());
    for (partition_id, outcome) in pending.iter().filter(|(id, outcome)| !outcome.is_purged(log, *id)) {
        encoder.encode(log, partition_id, &outcome);
        encoder.with_record(&outcome, |new| {
            let handle =
                target.and_then(|it| log.topics().partition_for(it, new, &Options::default()).ok()?);
            let number = handle.map_or(0, |handle| log.partition(handle).number);
            let record = Record {
                timestamp_ms: log.now_ns() / MS_NS,
                key: new.key,
                value: Some(new.value),
                headers: new.headers,
                ttl_s: None,
                idempotency_key: new.idempotency_key,
                content_type: new.content_type,
            };
            let builder: &mut Builder = batches.entry(number).or_default();
            builder.push(&record).expect("the fields of an outcome and their number are bounded");
        });
    }
    batches
}
