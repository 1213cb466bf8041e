//! Splits a connection's bytes into requests, and keeps their responses in order.
//!
//! Produce requests are pipelined: each is appended on arrival, and its response is held until the
//! commit. Any other request starts only after all earlier responses have been released.

use super::fetch::{Consumer, Fetch};
use super::fetch_response::FetchResponse;
use super::produce::{self, Caller, Producer, Wait};
use super::verification::VerificationRequest;
use super::wire::{Decoder, Malformed};
use crate::access::{Denial, Grant};
use crate::edge::rate_limits::Address;
use crate::edge::reservation::{Reservation, SMALL_BODY_BYTES};
use crate::edge::stats::Publishes;
use crate::edge::throttle::Publisher;
use crate::edge::Edge;
use crate::limits::{
    ACTIVE_REQUEST_BYTES_MAX, BODY_BYTES_MAX, BUFFERED_BYTES_MAX, COLD_BODY_BYTES_MAX, HEAD_BYTES_MAX,
    WRITE_BUFFER_BYTES_MAX,
};
use std::collections::VecDeque;
use std::sync::Arc;

const PRODUCE: i16 = 0;
const FETCH: i16 = 1;
const PRODUCE_FIRST_FLEXIBLE: i16 = 9;
const FETCH_FIRST_FLEXIBLE: i16 = 12;
/// The API key, version, correlation id and length of the client id.
const HEADER_BYTES_MIN: usize = 10;
/// How long a large request waits for memory, and the interval at which it is retried.
const MEMORY_WAIT_NS_MAX: i64 = 5_000_000_000;
const MEMORY_POLL_NS: i64 = 20_000_000;
/// The longest wait of a large Fetch that has no reservation. With 0, its client would busy-poll.
const UNRESERVED_FETCH_WAIT_MS: usize = 50;

/// The driver's next action. To continue afterwards, it calls [`Connection::receive`] without data.
pub enum Step {
    /// Wait for more input.
    More,
    /// Wait until held responses have been released.
    Blocked,
    /// Wait for this many nanoseconds.
    Pause(i64),
    /// Check with a transaction coordinator.
    Verify(Box<VerificationRequest>),
    /// Respond to this request, which includes its header, or to an expected SASL token.
    Request(Vec<u8>),
    /// Complete this Fetch.
    Fetch(Fetch),
    /// Close the connection for this reason, after the held responses.
    Close(String),
}

struct HeldResponse {
    mark: u64,
    bytes: Vec<u8>,
    publishes: Publishes,
}

/// Returns the number of bytes that would complete the first request in `input`.
fn missing_bytes(input: &[u8]) -> Option<usize> {
    let size = usize::try_from(Decoder::new(input).i32().ok()?).ok()?;
    (4 + size).checked_sub(input.len()).filter(|missing| *missing > 0)
}

/// One client connection.
pub struct Connection {
    caller: Caller,
    producer: Producer,
    consumer: Consumer,
    expects_sasl_token: bool,
    buffer: Vec<u8>,
    /// The part of `buffer` that was allocated before its bytes arrived.
    preallocated: Reservation,
    /// The request that the driver is serving, if it is large.
    active_request: Reservation,
    publisher: Publisher,
    /// Whether the throttle has admitted the current request.
    is_admitted: bool,
    held: VecDeque<HeldResponse>,
    held_bytes: usize,
    /// When the current request was charged to the caller's quota.
    started_ns: Option<i64>,
    marks: Vec<u64>,
}

impl Connection {
    /// Creates a connection without rights. It passes every request to the driver.
    #[must_use]
    pub fn new(address: Address) -> Self {
        Self {
            caller: Caller { address, grant: None, denial: None },
            producer: Producer::default(),
            consumer: Consumer::default(),
            expects_sasl_token: false,
            buffer: Vec::new(),
            preallocated: Reservation::default(),
            active_request: Reservation::default(),
            publisher: Publisher::default(),
            is_admitted: false,
            held: VecDeque::new(),
            held_bytes: 0,
            started_ns: None,
            marks: Vec::new(),
        }
    }

    /// Sets the rights and quotas for further requests.
    pub fn set_grant(&mut self, grant: Arc<Grant>) {
        self.caller.grant = Some(grant);
    }

    /// Treats the next frame as a SASL token without a request header, as after `SaslHandshake` 0.
    pub fn expect_sasl_token(&mut self) {
        self.expects_sasl_token = true;
    }

    /// Removes a length-prefixed SASL token from `input`, if it is complete.
    #[cold]
    fn take_sasl_token(&mut self, input: &mut &[u8]) -> Result<Step, String> {
        let Some((size, rest)) = input.split_first_chunk() else { return Ok(Step::More) };
        let size = u32::from_be_bytes(*size) as usize;
        if size > HEAD_BYTES_MAX {
            return Err(format!("the SASL token has {size} bytes, expected at most {HEAD_BYTES_MAX}"));
        }
        let Some((token, rest)) = rest.split_at_checked(size) else { return Ok(Step::More) };
        (*input, self.expects_sasl_token) = (rest, false);
        Ok(Step::Request(token.to_vec()))
    }

    /// Returns and clears the latest denial.
    pub fn take_denial(&mut self) -> Option<Denial> {
        self.caller.denial.take()
    }

    /// Returns and clears the description of the latest invalid batch, for the log.
    pub fn take_rejection(&mut self) -> Option<String> {
        self.producer.rejection.take()
    }

    /// Makes the batches of the last [`Step::Verify`] fail with a Kafka error code.
    pub fn reject_verification(&mut self, code: i16, message: String) {
        self.producer.reject_verification(code, message);
    }

    /// Returns and clears the new commit sequences to wait for. The driver calls
    /// [`Connection::release`] when one is reached, and closes the connection if one fails.
    pub fn take_marks(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.marks)
    }

    /// Returns the number of unprocessed input bytes.
    #[must_use]
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Stores input without processing it.
    pub fn buffer(&mut self, edge: &mut Edge, data: &[u8]) {
        edge.count_input(data.len());
        self.buffer.extend_from_slice(data);
    }

    /// Processes the buffered input and `data`, and appends the responses that are ready to `out`.
    pub fn receive(&mut self, edge: &mut Edge, data: &[u8], now_ns: i64, out: &mut Vec<u8>) -> Step {
        edge.scanned = 0;
        self.active_request.release(&mut edge.active_kafka_requests);
        // Copy only the bytes that complete a buffered request, and parse the rest in place.
        let (first, rest) = data.split_at(missing_bytes(&self.buffer).unwrap_or(usize::MAX).min(data.len()));
        let step = self.serve_all(edge, first, now_ns, out);
        match step {
            _ if rest.is_empty() => step,
            Step::More => self.serve_all(edge, rest, now_ns, out),
            _ => {
                self.buffer(edge, rest);
                step
            }
        }
    }

    /// Returns the buffered input and the bytes that its first request lacks, if the driver may
    /// append those itself. It then calls [`Edge::count_input`], and [`Connection::receive`] without data.
    pub fn incomplete_request(&mut self, edge: &mut Edge) -> Option<(&mut Vec<u8>, usize)> {
        let missing = missing_bytes(&self.buffer).filter(|missing| edge.can_buffer(*missing))?;
        // The declared size may not have been checked yet.
        self.frame(&self.buffer).ok()?;
        self.preallocated.preallocate(&mut edge.preallocated, &mut self.buffer, missing);
        Some((&mut self.buffer, missing))
    }

    fn serve_all(&mut self, edge: &mut Edge, data: &[u8], now_ns: i64, out: &mut Vec<u8>) -> Step {
        edge.stats.bytes_in += data.len() as u64;
        let mut buffer = std::mem::take(&mut self.buffer);
        edge.bodies.give_back(buffer.len() as u64);
        let mut input = if buffer.is_empty() {
            data
        } else {
            buffer.extend_from_slice(data);
            &buffer[..]
        };
        let step = loop {
            match self.serve(edge, &mut input, now_ns, out) {
                Ok(None) => {}
                Ok(Some(step)) => break step,
                Err(reason) => {
                    edge.stats.malformed_requests += 1;
                    return Step::Close(reason);
                }
            }
        };
        self.buffer = if input.len() == buffer.len() {
            buffer
        } else {
            let missing = missing_bytes(input).filter(|_| matches!(step, Step::More));
            self.preallocated.new_buffer(&mut edge.preallocated, input, missing.unwrap_or(0))
        };
        edge.bodies.spend(self.buffer.len() as u64);
        if matches!(step, Step::More) && self.buffer.len() > HEAD_BYTES_MAX && edge.bodies.is_used_up() {
            return Step::Close("incomplete requests on this node exceed buffered_bytes_max".into());
        }
        step
    }

    /// Appends the held responses whose batches are committed.
    pub fn release(&mut self, edge: &mut Edge, now_ns: i64, out: &mut Vec<u8>) {
        let count = self
            .held
            .iter()
            .take_while(|it| edge.log.storage.has_reached(it.mark, &edge.log.replication))
            .count();
        for response in self.held.drain(..count) {
            self.held_bytes -= response.bytes.len();
            edge.held_responses.give_back(response.bytes.len() as u64);
            edge.publish_latency.complete(response.publishes, now_ns);
            out.extend_from_slice(&response.bytes);
        }
    }

    /// Encodes the response to a Fetch that [`Connection::receive`] returned. Afterwards,
    /// [`Fetch::wants`] predicts the reads of the client's next request.
    pub fn respond(&mut self, edge: &mut Edge, fetch: &mut Fetch, now_ns: i64) -> FetchResponse {
        fetch.respond(edge, &mut self.consumer, now_ns)
    }

    /// Frees the buffers and budgets of a closed connection.
    pub fn forget(&mut self, edge: &mut Edge) {
        edge.bodies.give_back(self.buffer.len() as u64);
        edge.held_responses.give_back(self.held_bytes as u64);
        self.preallocated.release(&mut edge.preallocated);
        self.active_request.release(&mut edge.active_kafka_requests);
        self.consumer.forget(edge);
        *self = Self::new(self.caller.address);
    }

    /// Returns the API key and bytes of the first request, or `None` if it is incomplete.
    fn frame<'a>(&self, input: &'a [u8]) -> Result<Option<(i16, &'a [u8])>, String> {
        let mut fields = Decoder::new(input);
        let Ok(size) = fields.i32() else { return Ok(None) };
        let key = fields.i16().unwrap_or(PRODUCE);
        let size_max = match key {
            _ if self.caller.grant.is_none() => HEAD_BYTES_MAX,
            PRODUCE => BODY_BYTES_MAX,
            _ => COLD_BODY_BYTES_MAX,
        };
        if let Some(size) = usize::try_from(size).ok().filter(|it| (HEADER_BYTES_MIN..=size_max).contains(it))
        {
            return Ok(input.get(4..4 + size).map(|request| (key, request)));
        }
        Err(match input[0] {
            0x16 => "the client uses TLS, but this port does not".into(),
            b'A'..=b'Z' => "the client sent HTTP to the Kafka port".into(),
            _ => format!("the request size is {size} bytes, expected {HEADER_BYTES_MIN} to {size_max}"),
        })
    }

    /// Returns how long the throttle delays the first request in `input`, whose size is valid.
    ///
    /// A large Produce request waits before it is complete, so that most of it stays in the socket.
    #[cold]
    fn throttle_delay_ns(&mut self, edge: &mut Edge, input: &[u8], now_ns: i64) -> i64 {
        let mut fields = Decoder::new(input);
        let (Ok(size), Ok(PRODUCE)) = (fields.i32(), fields.i16()) else { return 0 };
        let size = size as usize;
        let may_publish = self.caller.grant.as_ref().is_some_and(|it| it.is_admin || !it.publish.is_empty());
        if self.is_admitted || !may_publish || input.len() < size.min(HEAD_BYTES_MAX) {
            return 0;
        }
        let delay_ns = edge.throttle.delay_ns(&mut self.publisher, size, now_ns);
        self.is_admitted = delay_ns == 0;
        delay_ns
    }

    /// Serves the first request and removes it from `input`, unless it has to wait.
    fn serve(
        &mut self,
        edge: &mut Edge,
        input: &mut &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Result<Option<Step>, String> {
        if self.expects_sasl_token {
            return self.take_sasl_token(input).map(Some);
        }
        let frame = self.frame(input)?;
        if edge.throttle.is_active() {
            if let delay_ns @ 1.. = self.throttle_delay_ns(edge, input, now_ns) {
                return Ok(Some(Step::Pause(delay_ns)));
            }
        }
        let Some((key, request)) = frame else { return Ok(Some(Step::More)) };
        if self.held_bytes > if key == PRODUCE { WRITE_BUFFER_BYTES_MAX } else { 0 } {
            return Ok(Some(Step::Blocked));
        }
        if let (Some(grant), None) = (&self.caller.grant, self.started_ns) {
            let charged = grant.charge_request((key == PRODUCE).then_some(request.len() as u64), now_ns);
            if let Err(Denial::RequestRate(wait_ns) | Denial::PublishRate(wait_ns)) = charged {
                return Ok(Some(Step::Pause(wait_ns)));
            }
        }
        let mut fields = Decoder::new(&request[2..]);
        let (version, correlation_id) = (fields.i16()?, fields.i32()?);
        fields.string()?; // client id
        let step = match (key, version, &self.caller.grant) {
            (PRODUCE, 3..=13, Some(_)) => {
                fields.begin_body(version, PRODUCE_FIRST_FLEXIBLE)?;
                self.produce(edge, &mut fields, correlation_id, now_ns, out)?
            }
            (FETCH, 4..=18, Some(_)) => {
                fields.begin_body(version, FETCH_FIRST_FLEXIBLE)?;
                let mut fetch =
                    Fetch::parse(edge, &mut fields, correlation_id, &mut self.caller, &mut self.consumer)?;
                // Consumers wait all the time, so they leave half of the budget to other requests.
                if !self.try_reserve(edge, request.len(), ACTIVE_REQUEST_BYTES_MAX / 2) {
                    fetch.wait_ms = fetch.wait_ms.min(UNRESERVED_FETCH_WAIT_MS);
                }
                fetch.prioritize(edge, &mut self.consumer);
                edge.stats.fetch_requests += 1;
                Some(Step::Fetch(fetch))
            }
            _ => {
                if !self.try_reserve(edge, request.len(), ACTIVE_REQUEST_BYTES_MAX) {
                    return Ok(Some(self.await_memory(edge, now_ns)));
                }
                edge.stats.cold_requests += 1;
                Some(Step::Request(request.to_vec()))
            }
        };
        if !matches!(step, Some(Step::Pause(_) | Step::Verify(_))) {
            (self.started_ns, self.is_admitted) = (None, false);
            *input = &input[4 + request.len()..];
        }
        Ok(step)
    }

    /// Reserves the memory of a large request. Returns false if the total would exceed `total_max`.
    fn try_reserve(&mut self, edge: &mut Edge, bytes: usize, total_max: usize) -> bool {
        let budget = &mut edge.active_kafka_requests;
        bytes <= SMALL_BODY_BYTES
            || (budget.used() + bytes as u64 <= total_max as u64
                && self.active_request.try_add(budget, bytes))
    }

    /// Delays a request that has no reservation, unless publishers need the memory of its buffer.
    fn await_memory(&mut self, edge: &Edge, now_ns: i64) -> Step {
        let waited_ns = now_ns - *self.started_ns.get_or_insert(now_ns);
        if waited_ns < MEMORY_WAIT_NS_MAX && edge.bodies.used() < BUFFERED_BYTES_MAX as u64 / 2 {
            Step::Pause(MEMORY_POLL_NS)
        } else {
            Step::Close("requests in progress would exceed active_request_bytes_max".into())
        }
    }

    fn produce(
        &mut self,
        edge: &mut Edge,
        fields: &mut Decoder<'_>,
        correlation_id: i32,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Result<Option<Step>, Malformed> {
        let request = produce::Request::parse(&edge.log, fields)?;
        let started_ns = *self.started_ns.get_or_insert(now_ns);
        let appended = self.producer.append(edge, &mut self.caller, &request, started_ns, now_ns);
        let mark = edge.take_hold();
        if mark != 0 && self.marks.last() != Some(&mark) {
            self.marks.push(mark);
        }
        let outcomes = match appended {
            Ok(outcomes) => outcomes,
            Err(Wait::Pause(ns)) => return Ok(Some(Step::Pause(ns))),
            Err(Wait::Verify(request)) => return Ok(Some(Step::Verify(request))),
        };
        let has_failed = outcomes.iter().any(Result::is_err);
        edge.stats.publish_requests += 1;
        edge.stats.rejected_requests += u64::from(has_failed);
        let publishes = Publishes { started_ns, count: outcomes.iter().any(Result::is_ok).into() };
        if request.acks == 0 {
            edge.publish_latency.complete_with_tick(publishes);
            // Without a response, only a disconnect makes the client refresh its metadata.
            return Ok(has_failed.then(|| Step::Close("a Produce request with acks=0 was rejected".into())));
        }
        let start = out.len();
        request.respond(correlation_id, &outcomes, out);
        edge.stats.bytes_out += (out.len() - start) as u64;
        if mark == 0 && self.held.is_empty() {
            edge.publish_latency.complete_with_tick(publishes);
        } else {
            let bytes = out[start..].to_vec();
            out.truncate(start);
            self.held_bytes += bytes.len();
            edge.held_responses.spend(bytes.len() as u64);
            self.held.push_back(HeldResponse { mark, bytes, publishes });
        }
        Ok(self.producer.is_overflowing().then(|| Step::Close("too many partitions rejected a batch".into())))
    }
}
