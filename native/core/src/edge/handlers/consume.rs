//! Parses the JSON requests of consumers, passes them to their queue, and encodes the responses.
//!
//! HTTP and WebSocket requests share the parser. For a body that does not match its schema,
//! `sprawl/edge/request/consumer_requests.py` finds the field and words the error.

use crate::delivery::LEASE_S_MIN;
use crate::delivery::ack_request::{Ack, AckRequest};
use crate::delivery::consumers::{
    AckResult, AppliedAcks, Batch, Completion, ConsumerQueues, Context, PullKey, PullOptions, QueueId,
    RequestId, SharedSubscription,
};
use crate::delivery::outcomes::is_valid_output;
use crate::delivery::subscription::{AckAction, AckError, PullRequest};
use crate::edge::request::slow_path::Request;
use crate::edge::sqs;
use crate::http::response;
use crate::limits::{
    DELAY_S_MAX, FETCH_BYTES_MAX, FETCH_WAIT_S_MAX, LEASE_S_MAX, PULL_BYTES_DEFAULT, PULL_MESSAGES_DEFAULT,
    PULL_MESSAGES_MAX, REASON_LENGTH_MAX, RESULT_BYTES_MAX,
};
use crate::problem::{Code, Problem};
use crate::read::encode::Form;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::borrow::Cow;

const PULL_ID_BYTES_MAX: usize = 64;
/// A shorter id of the wrong length is reported as forged, and does not fail its request.
const ACK_ID_LENGTH_MAX: usize = 128;

/// Replaces the ack ids of a pull that a node forwards after applying them. It has a letter per id.
pub const ACK_RESULTS_HEADER: &str = "forwarded-ack-results";

/// An ack id, which is borrowed from the body unless it has escapes.
#[derive(Deserialize)]
struct AckIdText<'a>(#[serde(borrow)] Cow<'a, str>);

/// The fields of all verbs. A field is `None` only if it is absent, because `null` is invalid.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Body<'a> {
    #[serde(borrow, deserialize_with = "present")]
    ack_ids: Option<Vec<AckIdText<'a>>>,
    #[serde(borrow, deserialize_with = "present")]
    outputs: Option<Vec<Option<&'a RawValue>>>,
    #[serde(deserialize_with = "present")]
    max: Option<usize>,
    #[serde(deserialize_with = "present")]
    max_bytes: Option<usize>,
    #[serde(deserialize_with = "present")]
    wait_s: Option<f64>,
    #[serde(deserialize_with = "present")]
    lease_s: Option<f64>,
    #[serde(deserialize_with = "present")]
    late: Option<bool>,
    #[serde(deserialize_with = "present")]
    delay_s: Option<f64>,
    #[serde(deserialize_with = "present")]
    reason: Option<Cow<'a, str>>,
    #[serde(deserialize_with = "present")]
    untried: Option<bool>,
    #[serde(deserialize_with = "present")]
    started: Option<bool>,
}

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

impl Body<'_> {
    /// Returns `true` if all fields belong to `verb`.
    fn fits(&self, verb: &str) -> bool {
        let fields: [(bool, &[&str]); 7] = [
            (self.max.or(self.max_bytes).is_some() || self.wait_s.is_some(), &["pull"]),
            (self.outputs.is_some(), &["pull", "ack", "nack", "term"]),
            (self.lease_s.is_some(), &["pull", "extend"]),
            (self.late.is_some(), &["ack", "nack", "extend", "term"]),
            (self.reason.is_some(), &["nack", "term"]),
            (self.delay_s.is_some() || self.untried.is_some(), &["nack"]),
            (self.started.is_some(), &["extend"]),
        ];
        fields.iter().all(|(is_present, verbs)| !is_present || verbs.contains(&verb))
    }

    fn is_in_range(&self) -> bool {
        let is_short = |AckIdText(id): &AckIdText<'_>| {
            id.len() <= ACK_ID_LENGTH_MAX || id.chars().count() <= ACK_ID_LENGTH_MAX
        };
        self.ack_ids.as_ref().is_none_or(|ids| ids.len() <= PULL_MESSAGES_MAX && ids.iter().all(is_short))
            && self.max.is_none_or(|it| (1..=PULL_MESSAGES_MAX).contains(&it))
            && self.max_bytes.is_none_or(|it| (1..=FETCH_BYTES_MAX).contains(&it))
            && self.wait_s.is_none_or(|it| (0.0..=f64::from(FETCH_WAIT_S_MAX)).contains(&it))
            && self.lease_s.is_none_or(|it| (LEASE_S_MIN..=f64::from(LEASE_S_MAX)).contains(&it))
            && self.delay_s.is_none_or(|it| (0.0..=DELAY_S_MAX as f64).contains(&it))
    }

    /// Pairs the ack ids with their outputs.
    fn acks(&self) -> Result<Vec<Ack>, Problem> {
        let ids = self.ack_ids.as_deref().unwrap_or_default();
        let outputs = self.outputs.as_deref().unwrap_or_default();
        if self.outputs.is_some() && outputs.len() != ids.len() {
            let detail = format!(
                "outputs has {} items, but ack_ids has {}; use null for a message without a result",
                outputs.len(),
                ids.len()
            );
            return Err(Problem::new(Code::InvalidMember, detail).at("/outputs"));
        }
        let mut acks = Vec::with_capacity(ids.len());
        for (index, AckIdText(id)) in ids.iter().enumerate() {
            let output = outputs.get(index).copied().flatten().map_or("", RawValue::get).as_bytes();
            if !output.is_empty() && !is_valid_output(output) {
                return Err(invalid_output(output.len()).at(format!("/outputs/{index}")));
            }
            acks.push(Ack::new(id.as_bytes(), output));
        }
        Ok(acks)
    }
}

fn invalid_output(bytes: usize) -> Problem {
    if bytes > RESULT_BYTES_MAX {
        let detail = format!(
            "result of {bytes} bytes exceeds the limit of {RESULT_BYTES_MAX}; nothing was acknowledged, \
             so send the request again with a smaller result or with null"
        );
        return Problem::new(Code::TooLarge, detail);
    }
    let detail = "a result needs exactly one of json, base64, error and encrypted, \
                  with fewer than 128 levels of nesting";
    Problem::new(Code::InvalidMember, detail)
}

fn nanoseconds(seconds: f64) -> i64 {
    (seconds * 1e9) as i64
}

/// A valid `:pull`, `:ack`, `:nack`, `:extend` or `:term` request.
#[derive(Debug, Default)]
pub struct ConsumerRequest {
    /// Set for a pull. The consumer id is 0.
    pub pull: Option<PullOptions>,
    /// The value of `Pull-Id`.
    pub pull_id: Option<Vec<u8>>,
    /// The value of `Worker-Name`, or empty.
    pub worker_name: Vec<u8>,
    /// Absent only for a pull without the field `ack_ids`. Only a pull may have an empty list.
    pub acks: Option<AckRequest>,
    /// The results of the acks that a forwarding node has applied.
    pub forwarded_results: Option<Vec<AckResult>>,
}

impl ConsumerRequest {
    /// Parses the body of a request to a subscription whose leases last `default_lease_ns`.
    ///
    /// # Errors
    /// The body is invalid. The problem names the field, unless the body does not match its schema.
    pub fn parse(verb: &str, body: &[u8], default_lease_ns: i64) -> Result<Self, Problem> {
        let invalid = || Problem::new(Code::InvalidMember, "the body does not match the request's schema");
        let fields = match body.trim_ascii_start() {
            _ if body.is_empty() => Some(Body::default()),
            [b'{', ..] => serde_json::from_slice(body).ok(),
            _ => None,
        };
        let body = fields.filter(|it| it.fits(verb) && it.is_in_range()).ok_or_else(invalid)?;
        let lease_ns = body.lease_s.map_or(default_lease_ns, nanoseconds);
        let delay_ns = body.delay_s.map(nanoseconds);
        let action = match verb {
            "pull" | "ack" => AckAction::Ack,
            "nack" if body.untried == Some(true) => AckAction::Defer(delay_ns.unwrap_or(0)),
            "nack" => AckAction::Nack(delay_ns),
            "extend" if body.started == Some(true) => AckAction::Start(lease_ns),
            "extend" => AckAction::Extend(lease_ns),
            "term" => AckAction::Term,
            _ => return Err(invalid()),
        };
        let acks = AckRequest {
            action,
            acks: body.acks()?,
            accepts_late: body.late == Some(true),
            reason: body.reason.unwrap_or_default().chars().take(REASON_LENGTH_MAX).collect(),
            // A later attempt may still succeed, so the output of a nack is never a reply.
            may_reply: body.outputs.is_some() && verb != "nack",
        };
        if verb != "pull" && acks.acks.is_empty() {
            return Err(
                Problem::new(Code::MissingMember, "ack_ids must contain at least one id").at("/ack_ids")
            );
        }
        let limits = PullRequest {
            messages_max: body.max.unwrap_or(PULL_MESSAGES_DEFAULT) as u64,
            bytes_max: body.max_bytes.unwrap_or(PULL_BYTES_DEFAULT),
            lease_ns,
            form: Form::Json,
            consumer: 0,
            is_prefetch: false,
            is_sqs_receive: false,
        };
        let wait_ns = body.wait_s.map_or(0, nanoseconds);
        let pull = (verb == "pull").then(|| PullOptions { limits, wait_ns, ..PullOptions::default() });
        Ok(Self { pull, acks: body.ack_ids.map(|_| acks), ..Self::default() })
    }

    /// Parses an HTTP request, with its headers. Returns `None` if the ASGI application must serve it.
    #[must_use]
    pub fn from_http(request: &Request, default_lease_ns: i64) -> Option<Self> {
        let (_, verb) = request.consumer_call()?;
        let header = |name: &str| {
            request.headers.iter().rfind(|(one, _)| *one == name.as_bytes()).map(|(_, value)| value)
        };
        let mut parsed = Self::parse(verb, &request.body, default_lease_ns).ok()?;
        parsed.worker_name = header("worker-name").unwrap_or_default().to_vec();
        if let Some(pull) = &mut parsed.pull {
            pull.limits.is_prefetch = header("prefetch").is_some_and(|it| it.eq_ignore_ascii_case(b"true"));
            pull.limits.is_sqs_receive = header(sqs::MARKER_HEADER).is_some();
            // The shortest lease stands for a visibility timeout of 0, so that every version accepts the pull.
            if pull.limits.lease_ns <= nanoseconds(LEASE_S_MIN) && pull.limits.is_sqs_receive {
                pull.limits.lease_ns = 1;
            }
            parsed.pull_id = header("pull-id").map(<[u8]>::to_vec);
            parsed.forwarded_results = header(ACK_RESULTS_HEADER).map(decode_result_letters);
        }
        let is_plain = |acks: &AckRequest| {
            // A late ack may have to remove a dead letter.
            let is_late_ack = verb == "ack" && acks.accepts_late && header(sqs::MARKER_HEADER).is_none();
            !is_late_ack && !acks.acks.is_empty() && parsed.forwarded_results.is_none()
        };
        (parsed.acks.as_ref().is_none_or(is_plain) && parsed.pull_id.as_deref().is_none_or(is_valid_pull_id))
            .then_some(parsed)
    }

    /// Opens the request, records its worker, and returns the request with the worker's consumer id.
    /// Returns `None`, and changes nothing, for the repeat of a pull.
    ///
    /// The caller is given as its credential, its address, and its quota of bytes per pull or 0.
    pub fn open(
        &self,
        queues: &mut ConsumerQueues<impl SharedSubscription>,
        queue: QueueId,
        (credential, address, bytes_max): (&str, &str, usize),
        now_ns: i64,
    ) -> Option<(RequestId, u32)> {
        let subscription = queues.settings(queue)?.subscription;
        let key = self.pull_id.clone().map(|pull_id| PullKey {
            credential: credential.into(),
            subscription,
            pull_id,
        });
        if key.as_ref().is_some_and(|key| queues.is_repeat(key)) {
            return None;
        }
        let (lease_ns, extension_ns) = match (self.pull, self.acks.as_ref().map(|acks| acks.action)) {
            (Some(pull), _) => (pull.limits.lease_ns, 0),
            // A busy worker may send no other request.
            (None, Some(AckAction::Extend(ns) | AckAction::Start(ns))) => (0, ns),
            (None, _) => return Some((queues.open(queue, None, None), 0)),
        };
        let worker = queues.workers.touch(subscription, &self.worker_name, address, now_ns);
        worker.note_leases(lease_ns, extension_ns);
        let (consumer, mut options) = (worker.consumer, self.pull);
        if let Some(PullOptions { limits, .. }) = &mut options {
            limits.consumer = consumer;
            limits.bytes_max = limits.bytes_max.min(if bytes_max > 0 { bytes_max } else { usize::MAX });
        }
        Some((queues.open(queue, options, key), consumer))
    }

    /// Starts the request that [`Self::open`] has opened.
    pub fn start(
        &self,
        queues: &mut ConsumerQueues<impl SharedSubscription>,
        id: RequestId,
        context: &mut Context<'_>,
    ) -> AppliedAcks {
        if let Some(acks) = &self.acks {
            return queues.start_with_acks(id, acks, context);
        }
        match &self.forwarded_results {
            Some(results) => queues.start_after_acks(id, results.clone(), context),
            None => queues.start(id, context),
        }
        AppliedAcks::default()
    }
}

/// Returns whether a `Pull-Id` has 1 to 64 printable ASCII characters without spaces.
#[must_use]
pub fn is_valid_pull_id(pull_id: &[u8]) -> bool {
    (1..=PULL_ID_BYTES_MAX).contains(&pull_id.len()) && pull_id.iter().all(u8::is_ascii_graphic)
}

/// Returns the result that a consumer receives. If no shard knows an id, its topic was purged.
#[must_use]
pub fn result_text(result: AckResult) -> &'static str {
    match result {
        Ok(()) => "ok",
        Err(AckError::Stale | AckError::Elsewhere) => "stale",
        Err(AckError::Forged) => "forged",
        Err(AckError::Foreign) => "foreign",
    }
}

/// Encodes the value of [`ACK_RESULTS_HEADER`].
#[must_use]
pub fn encode_result_letters(results: &[AckResult]) -> Vec<u8> {
    let letter = |result: &AckResult| match result {
        Ok(()) => b'o',
        Err(AckError::Stale | AckError::Elsewhere) => b's',
        Err(AckError::Forged) => b'g',
        Err(AckError::Foreign) => b'f',
    };
    results.iter().map(letter).collect()
}

/// Decodes the value of [`ACK_RESULTS_HEADER`].
#[must_use]
pub fn decode_result_letters(letters: &[u8]) -> Vec<AckResult> {
    let result = |letter: &u8| match letter {
        b'o' => Ok(()),
        b's' => Err(AckError::Stale),
        b'f' => Err(AckError::Foreign),
        _ => Err(AckError::Forged),
    };
    letters.iter().map(result).collect()
}

/// Appends the JSON body of the response to a request.
pub fn write_body(out: &mut Vec<u8>, completion: &Completion) {
    out.push(b'{');
    if completion.is_pull {
        write_messages(out, completion.batch.as_deref(), &completion.topics);
        if completion.is_prefetch {
            out.extend_from_slice(b",\"prefetched\":true");
        }
    }
    if let Some(results) = &completion.ack_results {
        out.extend_from_slice(if completion.is_pull { b",\"results\":[" } else { b"\"results\":[" });
        for (index, result) in results.iter().enumerate() {
            out.extend_from_slice(if index == 0 { b"\"" } else { b",\"" });
            out.extend_from_slice(result_text(*result).as_bytes());
            out.push(b'"');
        }
        out.push(b']');
    }
    out.extend_from_slice(b"}\n");
}

fn write_messages(out: &mut Vec<u8>, batch: Option<&Batch>, topics: &[String]) {
    out.extend_from_slice(b"\"messages\":[");
    out.extend_from_slice(batch.map_or_default(|batch| batch.data.as_slice()));
    out.push(b']');
    let Some(batch) = batch else { return };
    // The messages omit a subscription's only topic, which an edit can change.
    if let [topic] = topics
        && !topic.contains(['*', '>'])
    {
        out.extend_from_slice(b",\"topic\":");
        serde_json::to_writer(&mut *out, topic).expect("a vector accepts any write");
    }
    if !batch.gaps.is_empty() {
        out.extend_from_slice(b",\"gaps\":");
        out.extend_from_slice(&batch.gaps);
    }
}

/// Returns the HTTP response to a request.
#[must_use]
pub fn encode_response(completion: &Completion, date: &[u8; 29]) -> Vec<u8> {
    let mut out = Vec::with_capacity(completion.batch.as_ref().map_or(0, |batch| batch.data.len()) + 512);
    response::begin(&mut out, 200, date, "application/json", response::Connection::Implied);
    let body = response::begin_body(&mut out);
    write_body(&mut out, completion);
    response::end_body(&mut out, body);
    out
}
