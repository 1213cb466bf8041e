//! One outcome, and its stored form. See `docs/design/formats.md`.

use super::{Destination, Job};
use crate::delivery::progress::{read_sized, write_sized};
use crate::json::is_embeddable;
use crate::leb128;
use crate::limits::RESULT_BYTES_MAX;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::borrow::Cow;

/// Precedes the result of a consumer that may not reply to requests. Only the node can add it.
pub(crate) const NOT_A_REPLY: &[u8] = b"!";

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
    const ALL: [Self; 5] = [Self::Acknowledged, Self::Failed, Self::Expired, Self::Dead, Self::Cancelled];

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
    /// The handler's result as a JSON object, or empty.
    pub output: &'a [u8],
}

impl<'a> Outcome<'a> {
    /// Returns each destination with the fields that it needs.
    pub(crate) fn route(self) -> impl Iterator<Item = (Destination, Self)> {
        let Self { job, kind, output, .. } = self;
        let (is_request, result) =
            (!job.reply_to.is_empty(), output.strip_prefix(NOT_A_REPLY).unwrap_or(output));
        let is_reply = is_request && !result.is_empty() && result.len() == output.len();
        // Only the requester may read a reply.
        let unreplied = Self { output: if is_request { &[] } else { result }, ..self };
        let is_reported = !job.batch_member.is_empty() && kind.is_final();
        [
            job.has_history.then_some((Destination::History, unreplied)),
            is_reply.then_some((Destination::Reply, Self { error: &[], ..self })),
            is_reported.then_some((Destination::Batch, Self { error: &[], output: &[], ..self })),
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
        out.extend_from_slice(self.output);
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
            output: rest,
        })
    }
}

/// The forms of a handler's result. Each is an object with one member.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
#[expect(dead_code, reason = "it is only validated")]
enum Output<'a> {
    Json(IgnoredAny),
    Base64(#[serde(borrow)] Cow<'a, str>),
    Encrypted(#[serde(borrow)] Cow<'a, str>),
    Error {
        #[serde(borrow, rename = "type")]
        kind: Cow<'a, str>,
        #[serde(borrow)]
        message: Cow<'a, str>,
    },
}

/// Returns `true` if an ack may carry `bytes` as the handler's result.
#[must_use]
pub fn is_valid_output(bytes: &[u8]) -> bool {
    bytes.len() <= RESULT_BYTES_MAX
        && bytes.first() == Some(&b'{')
        && serde_json::from_slice::<Output<'_>>(bytes).is_ok()
        && is_embeddable(bytes)
}
