//! Parses a large Produce request as it arrives, so that only its current batches are buffered.
//!
//! The batches are appended as a series of smaller requests, whose results form one response.
//!
//! If the request is interrupted, its complete batches may be stored, as when a response is lost.

use super::partition::resolve_name;
use super::produce::{self, BatchResult, Request};
use super::wire::{Decoder, Encode, Format, Malformed, TopicRef};
use crate::batch::HEADER_LEN;
use crate::limits::{BATCH_BYTES_MAX, BODY_BYTES_MAX, HEAD_BYTES_MAX, PARTITIONS_MAX};
use crate::log::Log;

/// Extra input to wait for, so that a batch arrives together with the length of the next one.
const LOOKAHEAD_BYTES: usize = 512;
/// The least input to wait for in a transaction, where each group of batches may need a verification.
const TRANSACTION_INPUT_BYTES: usize = 1024 * 1024;

/// The next element of the request.
#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Header,
    Topic,
    Partitions,
    /// This many bytes of a batch that was too large, then the end of its partition.
    Discard(usize),
    /// The bytes after the last topic.
    Trailer,
}

/// The result of [`ProduceStream::parse`].
pub(super) enum Parsed<'a> {
    /// The input must grow to this length.
    Incomplete(usize),
    /// These batches must be appended, and passed to [`ProduceStream::advance`].
    Batches(Batches<'a>),
    Complete,
}

/// Consecutive batches of one topic.
pub(super) struct Batches<'a> {
    partitions: Vec<(i32, &'a [u8])>,
    encoded_bytes: usize,
    next: State,
}

#[derive(Default)]
pub(super) struct ProduceStream {
    state: State,
    /// The bytes of the request that have not been consumed.
    remaining: usize,
    format: Format,
    transactional_id: Box<[u8]>,
    pub acks: i16,
    timeout_ms: i32,
    topic: TopicRef,
    topics_left: usize,
    partitions_left: usize,
    /// The response frame so far.
    pub response: Vec<u8>,
    pub has_appended: bool,
    pub has_failed: bool,
    /// The time for which backpressure has delayed the request.
    pub paused_ns: i64,
}

impl ProduceStream {
    /// Starts a request of `size` bytes. The input continues after its length prefix.
    pub fn new(size: usize) -> Self {
        Self { remaining: size, ..Self::default() }
    }

    /// Consumes `input` up to the next batches, which stay in it.
    pub fn parse<'a>(&mut self, input: &mut &'a [u8]) -> Result<Parsed<'a>, Malformed> {
        loop {
            if self.response.len() > BODY_BYTES_MAX {
                return Err("the response to a Produce request exceeds body_bytes_max");
            }
            let available = input.len().min(self.remaining);
            let mut fields = Decoder::new(&input[..available]);
            fields.format = self.format;
            let next = match self.state {
                State::Header => self.parse_header(&mut fields),
                State::Topic if self.topics_left == 0 => Ok(State::Trailer),
                State::Topic => self.parse_topic(&mut fields),
                State::Partitions if self.partitions_left == 0 => fields.end_struct().map(|()| {
                    self.response.end_struct(self.format);
                    State::Topic
                }),
                State::Partitions => match self.parse_batches(&mut fields) {
                    Ok(batches) => return Ok(Parsed::Batches(batches)),
                    Err(reason) => Err(reason),
                },
                State::Discard(0) => fields.end_struct().map(|()| State::Partitions),
                State::Discard(bytes) => {
                    fields.take(available.clamp(1, bytes)).map(|taken| State::Discard(bytes - taken.len()))
                }
                State::Trailer if self.remaining == 0 => return Ok(Parsed::Complete),
                State::Trailer => fields.take(available.max(1)).map(|_| State::Trailer),
            };
            match next {
                Ok(next) => self.consume(input, available - fields.remaining(), next),
                Err(reason) if fields.missing == 0 || available + fields.missing > self.remaining => {
                    return Err(reason);
                }
                Err(_) => return self.await_input(available + fields.missing),
            }
        }
    }

    /// Completes the response after [`Parsed::Complete`].
    pub fn end_response(&mut self, throttle_ms: i32) {
        produce::end_response(self.format, 0, throttle_ms, &mut self.response);
    }

    /// Returns a request that has only `batches`.
    pub fn request<'a>(&'a self, log: &Log, batches: &Batches<'a>) -> Request<'a> {
        // The topic may have been replaced since the previous batches.
        let mut topic = self.topic.clone();
        resolve_name(log, &mut topic);
        Request {
            format: self.format,
            transactional_id: &self.transactional_id,
            acks: self.acks,
            timeout_ms: self.timeout_ms,
            topics: vec![(topic, batches.partitions.clone())],
        }
    }

    /// Adds the results of `batches` to the response, and removes them from `input`.
    pub fn advance(&mut self, input: &mut &[u8], batches: &Batches<'_>, results: &[BatchResult]) {
        debug_assert_eq!(batches.partitions.len(), results.len());
        for ((number, _), result) in batches.partitions.iter().zip(results) {
            produce::write_result(self.format, *number, result, &mut self.response);
            self.has_appended |= result.is_ok();
            self.has_failed |= result.is_err();
        }
        self.partitions_left -= results.len();
        self.consume(input, batches.encoded_bytes, batches.next);
    }

    fn consume(&mut self, input: &mut &[u8], bytes: usize, next: State) {
        *input = &input[bytes..];
        self.remaining -= bytes;
        self.state = next;
    }

    fn await_input(&self, bytes: usize) -> Result<Parsed<'static>, Malformed> {
        if bytes > BATCH_BYTES_MAX + HEAD_BYTES_MAX {
            return Err("the tagged fields of a Produce request exceed batch_bytes_max");
        }
        let bytes_min = if self.transactional_id.is_empty() { 0 } else { TRANSACTION_INPUT_BYTES };
        Ok(Parsed::Incomplete((bytes + LOOKAHEAD_BYTES).max(bytes_min).min(self.remaining)))
    }

    fn parse_header(&mut self, fields: &mut Decoder<'_>) -> Result<State, Malformed> {
        fields.i16()?; // API key
        let (version, correlation_id) = (fields.i16()?, fields.i32()?);
        fields.string()?; // client id
        fields.begin_body(version, produce::FIRST_FLEXIBLE_VERSION)?;
        self.transactional_id = fields.string()?.into();
        (self.acks, self.timeout_ms, self.topics_left) = (fields.i16()?, fields.i32()?, fields.count()?);
        self.format = fields.format;
        produce::begin_response(self.format, correlation_id, self.topics_left, &mut self.response);
        Ok(State::Topic)
    }

    fn parse_topic(&mut self, fields: &mut Decoder<'_>) -> Result<State, Malformed> {
        (self.topic, self.partitions_left) = (fields.topic()?, fields.count()?);
        self.topics_left -= 1;
        self.response.put_topic(self.format, &self.topic);
        self.response.put_length(self.format, self.partitions_left);
        Ok(State::Partitions)
    }

    /// Parses at least one batch. With more input, the result starts with the same batches.
    fn parse_batches<'a>(&self, fields: &mut Decoder<'a>) -> Result<Batches<'a>, Malformed> {
        let (available, count_max) = (fields.remaining(), self.partitions_left.min(PARTITIONS_MAX as usize));
        let mut batches = Batches { partitions: Vec::new(), encoded_bytes: 0, next: State::Partitions };
        while batches.partitions.len() < count_max && matches!(batches.next, State::Partitions) {
            match parse_partition(fields) {
                Ok((number, bytes, next)) => {
                    batches.partitions.push((number, bytes));
                    (batches.encoded_bytes, batches.next) = (available - fields.remaining(), next);
                }
                Err(reason) if batches.partitions.is_empty() => return Err(reason),
                Err(_) => break,
            }
        }
        Ok(batches)
    }
}

/// Returns a partition's number and batch. Of an oversized batch, the header is enough to reject it.
fn parse_partition<'a>(fields: &mut Decoder<'a>) -> Result<(i32, &'a [u8], State), Malformed> {
    let (number, length) = (fields.i32()?, fields.length()?);
    if length > BATCH_BYTES_MAX as i64 {
        return Ok((number, fields.take(HEADER_LEN)?, State::Discard(length as usize - HEADER_LEN)));
    }
    let bytes = fields.nullable(length)?;
    fields.end_struct()?;
    Ok((number, bytes, State::Partitions))
}
