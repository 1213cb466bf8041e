//! One outcome, and its stored form. See `docs/design/formats.md`.

use super::{Destination, Job};
use crate::delivery::fields::{read_sized, write_sized};
use crate::json::is_embeddable;
use crate::leb128;
use crate::limits::RESULT_BYTES_MAX;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// A handler's result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Output<'a> {
    /// A JSON object, or empty.
    pub json: &'a [u8],
    /// Whether it may be passed to a requester as the reply.
    pub may_reply: bool,
}

impl<'a> Output<'a> {
    /// Appends the form that is stored and sent to other nodes. `!` precedes a result that may not reply.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        if !self.may_reply && !self.json.is_empty() {
            out.push(b'!');
        }
        out.extend_from_slice(self.json);
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Self {
        match bytes {
            [b'!', json @ ..] => Self { json, may_reply: false },
            json => Self { json, may_reply: !json.is_empty() },
        }
    }
}

/// How an attempt or a job has ended. Its number is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeKind {
    /// The consumer acknowledged the message.
    Acknowledged = 0,
    /// The consumer sent a nack or a term.
    Failed = 1,
    /// The lease timed out.
    Expired = 2,
    /// The message's dead letter is stored.
    Dead = 3,
    /// The message was cancelled.
    Cancelled = 4,
}

impl OutcomeKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Acknowledged, Self::Failed, Self::Expired, Self::Dead, Self::Cancelled];

    /// Returns the name in history records.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Acknowledged => "acknowledged",
            Self::Failed => "failed",
            Self::Expired => "expired",
            Self::Dead => "dead",
            Self::Cancelled => "cancelled",
        }
    }

    /// Returns `true` if the message is settled afterwards.
    #[must_use]
    pub fn is_final(self) -> bool {
        !matches!(self, Self::Failed | Self::Expired)
    }
}

/// The end of an attempt or of a job. An unknown time is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome<'a> {
    /// How it has ended.
    pub kind: OutcomeKind,
    /// The message's offset.
    pub offset: u64,
    /// The partition's seek count.
    pub seeks: u64,
    /// The number of deliveries, which includes those that were refunded.
    pub delivery: u16,
    /// The number of attempts.
    pub attempt: u16,
    /// The start of the lease.
    pub leased_ns: i64,
    /// The time of the outcome.
    pub ended_ns: i64,
    /// The message. It is empty while the outcome is unresolved.
    pub job: Job<'a>,
    /// The reason for a failure, or empty.
    pub error: &'a [u8],
    /// The handler's result.
    pub output: Output<'a>,
}

impl<'a> Outcome<'a> {
    /// Returns each destination with the fields that it needs.
    pub(crate) fn route(self) -> impl Iterator<Item = (Destination, Self)> {
        let (Self { kind, output, .. }, job) = (self, self.job.stored());
        let is_request = !job.reply_to.is_empty();
        let is_reply = is_request && output.may_reply && !output.json.is_empty();
        // Only the requester may read a reply. The history queue stores a result without the flag.
        let json = if is_request { &[] } else { output.json };
        let unreplied = Self { output: Output { json, may_reply: true }, job, ..self };
        let is_reported = !job.batch_member.is_empty() && kind.is_final();
        [
            job.has_history.then_some((Destination::History, unreplied)),
            is_reply.then_some((Destination::Reply, Self { error: &[], job, ..self })),
            is_reported
                .then_some((Destination::Batch, Self { error: &[], output: Output::default(), job, ..self })),
        ]
        .into_iter()
        .flatten()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        let counts = [self.offset, self.seeks, self.delivery.into(), self.attempt.into()];
        for number in counts.into_iter().chain([self.leased_ns as u64, self.ended_ns as u64]) {
            leb128::write(out, number);
        }
        self.job.encode(out);
        write_sized(out, self.error);
        self.output.encode(out);
    }

    /// Parses a stored outcome. A prefix that ends within the output gives a truncated output.
    pub(crate) fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let rest = &mut bytes;
        Some(Self {
            kind: *OutcomeKind::ALL.get(usize::from(*rest.split_off_first()?))?,
            offset: leb128::read(rest)?,
            seeks: leb128::read(rest)?,
            delivery: leb128::read(rest)?.try_into().ok()?,
            attempt: leb128::read(rest)?.try_into().ok()?,
            leased_ns: leb128::read(rest)? as i64,
            ended_ns: leb128::read(rest)? as i64,
            job: Job::decode(rest)?,
            error: read_sized(rest)?,
            output: Output::decode(rest),
        })
    }
}

/// The forms of a handler's result. Each is an object with one member.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum OutputForm<'a> {
    Json(IgnoredAny),
    Base64(#[serde(borrow)] Cow<'a, str>),
    Encrypted(#[serde(borrow)] Cow<'a, str>),
    Error(BTreeMap<String, String>),
}

impl OutputForm<'_> {
    fn is_valid(&self) -> bool {
        match self {
            Self::Json(IgnoredAny) => true,
            Self::Base64(text) | Self::Encrypted(text) => {
                let digits = text.trim_end_matches('=');
                text.len().is_multiple_of(4)
                    && text.len() - digits.len() <= 2
                    && digits.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'+' || it == b'/')
            }
            Self::Error(fields) => fields.keys().eq(["message", "type"]),
        }
    }
}

/// Returns `true` if an ack may carry `bytes` as the handler's result.
#[must_use]
pub fn is_valid_output(bytes: &[u8]) -> bool {
    bytes.len() <= RESULT_BYTES_MAX
        && bytes.first() == Some(&b'{')
        && serde_json::from_slice::<OutputForm<'_>>(bytes).is_ok_and(|form| form.is_valid())
        && is_embeddable(bytes)
}
