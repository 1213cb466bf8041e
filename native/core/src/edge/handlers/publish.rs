//! Publish handlers for raw bodies, JSON batches, NDJSON and binary batches.

use super::replace::FailedReplacements;
use crate::batch::{self, BatchError, Verified};
use crate::edge::awaited_slots::ANY_SLOT;
use crate::edge::rate_limits::Address;
use crate::edge::request::exchange::Exchange;
use crate::edge::request::publish_params::{
    PublishOptions, check_record, delay_values, has_delay_options, parse_ttl_header, replacement,
};
use crate::edge::request::route::{BATCH, IMPORT, MESSAGES_JSON, NDJSON, is_media_type};
use crate::edge::request::warnings::Warnings;
use crate::edge::state::Edge;
use crate::http::Known;
use crate::http::known_headers::{is_cloud_event_attribute, record_header_name};
use crate::http::response::{self, write_number};
use crate::json::batch_detection::may_be_batch;
use crate::json::ndjson::{parse_line, split_lines};
use crate::json::publish::{Content, Item, for_each_message};
use crate::limits;
use crate::log::{BatchReceipt, Config, Level, NewRecord, Options, Receipt};
use crate::problem::{Code, Problem};
use crate::read::encode::write_id;
use std::ops::ControlFlow;

/// The durability that a publish requested, and the level reached when its response is sent.
#[derive(Clone, Copy)]
pub struct Durability {
    requested: Level,
    reached: Level,
    /// The replication factor.
    copies: u8,
    lacks_fsync: bool,
}

impl Durability {
    pub(crate) fn header(self, out: &mut Vec<u8>) {
        response::header(
            out,
            "Sprawl-Durability",
            self.reached.name(self.copies, self.lacks_fsync).as_bytes(),
        );
    }
}

/// Converts a TTL in seconds. 0 becomes `None`, the topic's default.
pub(super) fn ttl(seconds: Option<u64>) -> Option<u32> {
    seconds.filter(|s| *s > 0).map(|s| u32::try_from(s).unwrap_or(u32::MAX))
}

impl Edge {
    /// Serves `POST /v1/topics/{topic}/messages` with a fully received body.
    pub(crate) fn post_messages(
        &mut self,
        exchange: &Exchange<'_>,
        topic: &str,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let content_type = exchange.head.get(Known::ContentType);
        self.admit(Some(exchange.address), topic, exchange.now_ns)?;
        if is_media_type(content_type, BATCH) {
            self.post_batches(exchange, topic, body, out)
        } else if is_media_type(content_type, MESSAGES_JSON) {
            self.post_json(exchange, topic, body, out)
        } else if is_media_type(content_type, NDJSON) {
            self.post_lines(exchange, topic, body, out)
        } else if is_media_type(content_type, IMPORT) {
            self.post_import(exchange, topic, body, out)
        } else {
            self.post_raw(exchange, topic, body, out)
        }
    }

    /// Returns the durability level of an NDJSON publish, or an error if the topic is not writable.
    pub(crate) fn lines_level(&mut self, topic: &str, requested: &PublishOptions) -> Result<Level, Problem> {
        self.check_accepting()?;
        let index = self.log.resolve_publish_topic(topic.as_bytes())?;
        let own = index.map_or_else(
            || self.log.storage.level_of_new(&self.log.replication),
            |index| self.log.storage.level_of(index, &self.log.replication),
        );
        Ok(requested
            .level
            .map_or(own, |level| self.log.storage.effective_level(level, &self.log.replication)))
    }

    /// Applies the held-response budget and the rate limits before a publish is parsed.
    pub(crate) fn admit(&mut self, from: Option<Address>, topic: &str, now_ns: i64) -> Result<(), Problem> {
        let admitted = if self.held_responses.is_used_up() {
            let (held, held_max) = (self.held_responses.used(), limits::HELD_RESPONSES_BYTES_MAX);
            let detail = format!(
                "{held} bytes of responses are waiting for a commit, held_answers_bytes_max is {held_max}"
            );
            Err(Problem::of_bytes("answers", held_max, detail))
        } else if let Some(address) = self.rated(from) {
            let index = self.log.resolve_publish_topic(topic.as_bytes())?;
            self.admission.check(address, index, now_ns)
        } else {
            return Ok(());
        };
        self.stats.limited_publishes += u64::from(admitted.is_err());
        admitted
    }

    /// Returns the address to charge, or `None` if the publish is not rate-limited.
    fn rated(&self, from: Option<Address>) -> Option<Address> {
        from.filter(|address| self.admission.is_on() && *address != Address::NODE)
    }

    /// Fails if the node is draining or has no quorum.
    pub(super) fn check_accepting(&self) -> Result<(), Problem> {
        if self.is_draining {
            return Err(draining());
        }
        self.check_quorum()
    }

    /// Fails if the node cannot reach a quorum.
    pub(crate) fn check_quorum(&self) -> Result<(), Problem> {
        self.missing_quorum(!self.is_replaceable).map_or(Ok(()), Err)
    }

    /// Returns the `no_quorum` error, if any. With `is_readable` it adds that reads still work.
    pub(crate) fn missing_quorum(&self, is_readable: bool) -> Option<Problem> {
        let why = self.no_quorum.as_deref()?;
        let reads = if is_readable { "; reads are still served" } else { "" };
        Some(Problem::new(Code::NoQuorum, format!("{why}{reads}")))
    }

    /// Runs `publish` on a topic and charges the rate limits. A missing topic is created, and
    /// removed again if nothing was stored.
    pub(crate) fn publish_into<T>(
        &mut self,
        topic: &str,
        from: Option<Address>,
        now_ns: i64,
        publish: impl FnOnce(&mut Self, u32) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        self.check_accepting()?;
        if from.is_some() && crate::ids::redrive_slot(topic.as_bytes()).is_some() {
            return Err(Problem::new(Code::InvalidTopic, format!("topic {topic} is reserved for redrives")));
        }
        let before = self.log.topics().known();
        let index = self.log.topic_to_publish(topic.as_bytes(), now_ns)?;
        let stored = self.log.counters().records;
        let done = publish(self, index);
        if let Some(address) = self.rated(from) {
            self.admission.count(address, index, self.log.counters().records - stored, now_ns);
        }
        if self.log.topics().known() > before {
            self.log.finish_auto_create(index, now_ns);
        }
        done
    }

    /// Resolves the requested and reached durability for a publish to `topic`.
    pub(crate) fn durability(&mut self, topic: u32, requested: Option<Level>, is_async: bool) -> Durability {
        let requested = requested.unwrap_or_else(|| self.log.storage.level_of(topic, &self.log.replication));
        let kept = self.log.storage.effective_level(requested, &self.log.replication);
        self.log.replication.features.misses_quorum |= kept != requested;
        let reached = if is_async { Level::Memory } else { kept };
        Durability {
            requested,
            reached,
            copies: self.log.replication.copies(),
            lacks_fsync: self.log.storage.disk.lacks_fsync(),
        }
    }

    /// Holds the current response until `requested`, or else the level of `topic`, is reached.
    pub(crate) fn await_durability(&mut self, topic: u32, requested: Option<Level>) {
        let reached = self.durability(topic, requested, false).reached;
        let mark = self.log.storage.mark_of(reached, &mut self.log.replication);
        self.wait_for(mark);
    }

    fn post_raw(
        &mut self,
        exchange: &Exchange<'_>,
        topic: &str,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let head = exchange.head;
        let requested = PublishOptions::parse(exchange, self.log.storage.levels(&self.log.replication))?;
        if body.len() > limits::PAYLOAD_BYTES_MAX {
            return Err(payload_too_large(body.len()));
        }
        if requested.is_tombstone && !body.is_empty() {
            let detail = format!("a tombstone has no payload, but the body has {} bytes", body.len());
            return Err(Problem::new(Code::InvalidParameter, detail));
        }
        let ttl_s = match head.get(Known::SprawlTtl) {
            Some(value) => ttl(Some(parse_ttl_header(value)?)),
            None => None,
        };
        let mut headers: Vec<(&[u8], &[u8])> = Vec::new();
        let mut lower: Vec<(String, &[u8])> = Vec::new();
        if head.has_record_headers {
            for (name, value) in head.headers() {
                if let Some(name) = record_header_name(name) {
                    headers.push((name.as_bytes(), value));
                } else if is_cloud_event_attribute(name) {
                    lower.push((name.to_ascii_lowercase(), value));
                }
            }
        }
        headers.extend(lower.iter().map(|(name, value)| (name.as_bytes(), *value)));
        for known in [Known::Traceparent, Known::Tracestate] {
            if let Some(value) = head.get(known) {
                headers.push((known.name().as_bytes(), value));
            }
        }
        let delays;
        if has_delay_options(head) {
            delays = delay_values(head)?;
            headers.extend(delays.iter().map(|value| (&b""[..], value.as_bytes())));
        }
        let idempotency_key = head.get(Known::IdempotencyKey);
        check_record(head, &headers)?;
        let record = NewRecord {
            key: head.get(Known::SprawlKey),
            value: body,
            is_tombstone: requested.is_tombstone,
            headers: &headers,
            ttl_s,
            content_type: head.get(Known::ContentType),
            idempotency_key,
        };
        let receipt = self.publish_into(topic, Some(exchange.address), exchange.now_ns, |edge, index| {
            edge.log.storage.check_delay(index, &record, Code::InvalidHeader, exchange.now_ns)?;
            edge.log.publish(index, &record, &requested.options, exchange.now_ns)
        })?;
        let status = if requested.is_async {
            202
        } else if receipt.duplicate {
            200
        } else {
            201
        };
        let durability = self.durability(receipt.topic, requested.level, requested.is_async);
        self.begin(exchange, status, "application/json", out);
        durability.header(out);
        if may_be_batch(body) {
            Warnings::for_single_message(head, body).write(out);
        }
        if receipt.duplicate {
            out.extend_from_slice(b"Sprawl-Duplicate: true\r\n");
        }
        let mark = response::begin_body(out);
        self.write_receipt(&receipt, durability, out);
        response::end_body(out, mark);
        Ok(())
    }

    fn post_json(
        &mut self,
        exchange: &Exchange<'_>,
        topic: &str,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let requested = PublishOptions::parse(exchange, self.log.storage.levels(&self.log.replication))?;
        requested.check_items(exchange.head)?;
        let mut results = std::mem::take(&mut self.scratch);
        results.clear();
        let done = self.publish_into(topic, Some(exchange.address), exchange.now_ns, |edge, index| {
            let durability = edge.durability(index, requested.level, requested.is_async);
            if requested.is_atomic {
                edge.publish_atomically(
                    index,
                    body,
                    &requested.options,
                    durability,
                    exchange.now_ns,
                    &mut results,
                )?;
                return Ok(durability);
            }
            let mut failed = FailedReplacements::default();
            for_each_message(body, |_, item| {
                if !results.is_empty() {
                    results.push(b',');
                }
                let receipt = item.and_then(|item| {
                    failed.check(&item)?;
                    edge.publish_item(index, &item, &requested.options, exchange.now_ns)
                        .inspect_err(|problem| failed.add(&item, problem))
                });
                match &receipt {
                    Ok(receipt) => edge.write_receipt(receipt, durability, &mut results),
                    Err(problem) => {
                        if problem.code == Code::IdempotencyConflict && !requested.is_async {
                            // The SQS API reports this as success, so the original must be durable.
                            edge.await_durability(index, requested.level);
                        }
                        Self::write_problem_item(problem, &mut results);
                    }
                }
                ControlFlow::Continue(())
            })
            .map(|_| durability)
        });
        if let Ok(durability) = done {
            self.write_results_response(exchange, &requested, durability, &results, out);
        }
        self.scratch = results;
        done.map(|_| ())
    }

    /// Writes a batch response with one result per item, in order.
    fn write_results_response(
        &mut self,
        exchange: &Exchange<'_>,
        requested: &PublishOptions,
        durability: Durability,
        results: &[u8],
        out: &mut Vec<u8>,
    ) {
        self.begin(exchange, if requested.is_async { 202 } else { 200 }, "application/json", out);
        durability.header(out);
        let mark = response::begin_body(out);
        out.extend_from_slice(b"{\"results\":[");
        out.extend_from_slice(results);
        out.extend_from_slice(b"]}");
        response::end_body(out, mark);
    }

    /// Validates all messages, then stores them in one partition. Stores nothing on error.
    fn publish_atomically(
        &mut self,
        index: u32,
        body: &[u8],
        options: &Options,
        durability: Durability,
        now_ns: i64,
        results: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let mut items: Vec<Item<'_>> = Vec::new();
        let mut fault = None;
        for_each_message(body, |_, item| match item {
            Ok(item) => {
                items.push(item);
                ControlFlow::Continue(())
            }
            Err(problem) => {
                fault = Some(problem);
                ControlFlow::Break(())
            }
        })?;
        if let Some(problem) = fault {
            return Err(problem);
        }
        let headers: Vec<_> = items.iter().map(item_headers).collect();
        let records: Vec<NewRecord<'_>> =
            items.iter().zip(&headers).map(|(item, headers)| item_record(item, headers)).collect();
        for (at, record) in records.iter().enumerate() {
            self.log
                .storage
                .check_delay(index, record, Code::InvalidMember, now_ns)
                .map_err(|problem| problem.at(format!("/messages/{at}")))?;
        }
        let receipts = self.log.publish_all(index, &records, options, now_ns)?;
        for (at, receipt) in receipts.iter().enumerate() {
            if at > 0 {
                results.push(b',');
            }
            self.write_receipt(receipt, durability, results);
        }
        Ok(())
    }

    fn publish_item(
        &mut self,
        index: u32,
        item: &Item<'_>,
        options: &Options,
        now_ns: i64,
    ) -> Result<Receipt, Problem> {
        let headers = item_headers(item);
        let record = item_record(item, &headers);
        self.log.storage.check_delay(index, &record, Code::InvalidMember, now_ns)?;
        self.log.publish(index, &record, options, now_ns)
    }

    /// Publishes one NDJSON line or WebSocket message and appends its receipt or error to `out`.
    pub fn publish_line(
        &mut self,
        topic: &str,
        line: &[u8],
        requested: &PublishOptions,
        from: Option<Address>,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) {
        let receipt = self
            .admit(from, topic, now_ns)
            .and_then(|()| parse_line(line, requested.line_format))
            .and_then(|item| {
                self.publish_into(topic, from, now_ns, |edge, index| {
                    edge.publish_item(index, &item, &requested.options, now_ns)
                })
            });
        self.write_result(receipt, requested.level, out);
    }

    /// Publishes a batch with one internal record, such as a dead letter, to the partition of its
    /// key or idempotency key. Appends the receipt or error as JSON.
    pub fn publish_record(&mut self, topic: &str, bytes: &[u8], now_ns: i64, out: &mut Vec<u8>) {
        let receipt = self.publish_into(topic, None, now_ns, |edge, index| {
            let incomplete = || Problem::new(Code::InvalidBatch, "the batch is incomplete");
            let mut scratch = Vec::new();
            let verified = batch::verify_extended(bytes, &mut scratch)?.ok_or_else(incomplete)?;
            let first = batch::records(bytes, &mut scratch)?.next().ok_or_else(incomplete)??;
            let keys =
                NewRecord { key: first.key, idempotency_key: first.idempotency_key, ..NewRecord::default() };
            let handle = edge.log.topics().partition_for(index, &keys, &Options::default())?;
            let partition = handle.map(|handle| edge.log.partition(handle).number.into());
            // A job must store its steps before it can finish, and so free its space.
            let uses_reserve =
                crate::ids::redrive_slot(topic.as_bytes()).is_some() && topic.as_bytes().ends_with(b".steps");
            let options = Options { partition, uses_reserve, ..edge.begin_internal_publish() };
            Ok(edge.log.publish_batch(index, bytes, &verified, &options, now_ns)?.first)
        });
        self.write_result(receipt, None, out);
    }

    fn write_result(&mut self, result: Result<Receipt, Problem>, level: Option<Level>, out: &mut Vec<u8>) {
        match result {
            Ok(receipt) => {
                let durability = self.durability(receipt.topic, level, false);
                self.write_receipt(&receipt, durability, out);
            }
            Err(problem) => Self::write_problem_item(&problem, out),
        }
    }

    /// Publishes a fully received NDJSON body.
    fn post_lines(
        &mut self,
        exchange: &Exchange<'_>,
        topic: &str,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let requested = PublishOptions::parse(exchange, self.log.storage.levels(&self.log.replication))?;
        requested.check_lines(exchange.head)?;
        let reached = self.lines_level(topic, &requested)?;
        self.begin(exchange, 200, NDJSON, out);
        response::header(
            out,
            "Sprawl-Durability",
            reached.name(self.log.replication.copies(), self.log.storage.disk.lacks_fsync()).as_bytes(),
        );
        let mark = response::begin_body(out);
        for line in split_lines(body) {
            self.publish_line(topic, line, &requested, Some(exchange.address), exchange.now_ns, out);
            out.push(b'\n');
        }
        response::end_body(out, mark);
        Ok(())
    }

    fn post_batches(
        &mut self,
        exchange: &Exchange<'_>,
        topic: &str,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let requested = PublishOptions::parse(exchange, self.log.storage.levels(&self.log.replication))?;
        // A body with several batches gets a result for each of them instead.
        if let Some(only) = batch::Header::parse(body).ok().flatten().filter(|it| it.length == body.len()) {
            self.log.storage.check_write_backlog(&only)?;
        }
        let mut verified: Vec<Verified> = Vec::new();
        let (mut at, mut inflated) = (0, 0);
        while at < body.len() {
            let batch = self.verify_next(&body[at..], requested.allows_extended, &mut inflated);
            let Some(batch) = batch.map_err(|error| at_batch(error, at))? else {
                let left = body.len() - at;
                let detail = format!("the batch at byte {at} is incomplete after {left} bytes");
                return Err(Problem::new(Code::InvalidBatch, detail));
            };
            at += batch.length;
            verified.push(batch);
        }
        if verified.is_empty() {
            return Err(Problem::new(Code::InvalidBatch, "the body contains no batch"));
        }
        requested.check_batches(exchange.head, verified.len())?;
        let marker = replacement(exchange.head, true)?;
        let mut results = std::mem::take(&mut self.scratch);
        results.clear();
        let done = self.publish_into(topic, Some(exchange.address), exchange.now_ns, |edge, index| {
            let durability = edge.durability(index, requested.level, requested.is_async);
            let mut at = 0;
            for batch in &verified {
                let bytes = &body[at..at + batch.length];
                at += batch.length;
                if !results.is_empty() {
                    results.push(b',');
                }
                let checked = if batch.is_extended { edge.check_record_sizes(index, bytes) } else { Ok(()) };
                let published = checked.and_then(|()| match marker {
                    Some(marker) => edge.publish_replacing_batch(
                        exchange,
                        index,
                        (bytes, batch),
                        marker,
                        &requested.options,
                    ),
                    None => edge.log.publish_batch(index, bytes, batch, &requested.options, exchange.now_ns),
                });
                match published {
                    Ok(receipt) => edge.write_batch_receipt(&receipt, durability, &mut results),
                    Err(problem) if verified.len() == 1 => return Err(problem),
                    Err(problem) => Self::write_problem_item(&problem, &mut results),
                }
            }
            Ok(durability)
        });
        if let Ok(durability) = done {
            self.write_results_response(exchange, &requested, durability, &results, out);
        }
        self.scratch = results;
        done.map(|_| ())
    }

    /// Applies a topic's size limit to the keys and headers of an extended batch, as well as its values.
    #[cold]
    fn check_record_sizes(&mut self, topic: u32, bytes: &[u8]) -> Result<(), Problem> {
        let config = self.log.topics().get(topic).config.as_deref();
        let max = config.map_or_else(|| Config::default().message_bytes_max, |it| it.message_bytes_max);
        for record in batch::records(bytes, &mut self.inflated)? {
            let record = record?;
            // Each header has two length prefixes.
            let headers: usize = record.headers.map(|(name, value)| 2 + name.len() + value.len()).sum();
            let size = headers + record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len);
            if size as u64 > max {
                let detail = format!(
                    "key, payload and headers of {size} bytes exceed max_message_bytes {max} of the topic"
                );
                return Err(Problem::new(Code::TooLarge, detail));
            }
        }
        Ok(())
    }

    /// Verifies the next batch of a body. `inflated` accumulates the body's decompressed size.
    pub(crate) fn verify_next(
        &mut self,
        bytes: &[u8],
        allows_extended: bool,
        inflated: &mut usize,
    ) -> Result<Option<Verified>, BatchError> {
        let verified = if allows_extended {
            batch::verify_extended_publish(bytes, &mut self.inflated)?
        } else {
            batch::verify_with(bytes, &mut self.inflated)?
        };
        *inflated += verified.as_ref().map_or(0, |batch| batch.inflated_cost_bytes);
        if *inflated <= limits::BODY_INFLATED_BYTES_MAX {
            return Ok(verified);
        }
        let reason = format!(
            "the batches of this body inflate to more than body_inflated_bytes_max {} bytes, where each \
             record and header counts as at least {}: send fewer at once",
            limits::BODY_INFLATED_BYTES_MAX,
            limits::INFLATED_ITEM_BYTES_MIN
        );
        Err(BatchError::new(Code::TooLarge, batch::HEADER_LEN, reason))
    }

    fn write_batch_receipt(&mut self, receipt: &BatchReceipt, durability: Durability, out: &mut Vec<u8>) {
        let first = &receipt.first;
        out.extend_from_slice(b"{\"id\":\"");
        write_id(out, self.log.topics().get(first.topic).id, first.partition, first.offset);
        out.extend_from_slice(b"\",\"partition\":");
        write_number(out, u64::from(first.partition));
        out.extend_from_slice(b",\"base_offset\":");
        write_number(out, first.offset);
        out.extend_from_slice(b",\"count\":");
        write_number(out, u64::from(receipt.count));
        self.write_tail(first, durability, out);
    }

    /// Appends a receipt as a JSON object.
    pub(super) fn write_receipt(&mut self, receipt: &Receipt, durability: Durability, out: &mut Vec<u8>) {
        let topic = self.log.topics().get(receipt.topic);
        out.extend_from_slice(b"{\"id\":\"");
        write_id(out, topic.id, receipt.partition, receipt.offset);
        out.extend_from_slice(b"\",\"topic\":\"");
        out.extend_from_slice(&topic.name); // topic names need no escaping
        out.extend_from_slice(b"\",\"partition\":");
        write_number(out, u64::from(receipt.partition));
        out.extend_from_slice(b",\"offset\":");
        write_number(out, receipt.offset);
        self.write_tail(receipt, durability, out);
    }

    pub(super) fn write_tail(&mut self, receipt: &Receipt, durability: Durability, out: &mut Vec<u8>) {
        out.extend_from_slice(b",\"timestamp\":\"");
        out.extend_from_slice(self.clock.timestamp(receipt.append_ms));
        let mark = self.log.storage.mark_of(durability.reached, &mut self.log.replication);
        // Hold the response until the reported level is reached.
        self.wait_for_slot(mark, self.awaited_slot(receipt));
        if durability.copies > 1 {
            write_copies(durability, out);
        } else {
            let requested = if durability.lacks_fsync { Level::Memory } else { durability.requested };
            let text: &[u8] = match (requested, durability.reached) {
                (Level::Disk | Level::Quorum, Level::Disk) => {
                    b"\",\"durability\":{\"asked\":\"disk\",\"reached\":\"disk\",\"replicas\":1,\"fsynced\":1}"
                }
                (Level::Disk | Level::Quorum, _) => {
                    b"\",\"durability\":{\"asked\":\"disk\",\"reached\":\"memory\",\"replicas\":1,\"fsynced\":0}"
                }
                (Level::Memory, _) => {
                    b"\",\"durability\":{\"asked\":\"memory\",\"reached\":\"memory\",\"replicas\":1,\"fsynced\":0}"
                }
            };
            out.extend_from_slice(text);
        }
        if receipt.duplicate {
            out.extend_from_slice(b",\"duplicate\":true");
        }
        out.push(b'}');
    }

    /// Returns the slot of a receipt's partition. A single node skips the lookup.
    #[inline]
    fn awaited_slot(&self, receipt: &Receipt) -> u16 {
        if !self.log.replication.has_replicas() {
            return ANY_SLOT;
        }
        let handles = self.log.topics().get(receipt.topic).handles.as_slice();
        handles.get(receipt.partition as usize).map_or(ANY_SLOT, |handle| self.log.partition(*handle).slot)
    }

    fn write_problem_item(problem: &Problem, out: &mut Vec<u8>) {
        let date = [b' '; 29]; // unused: a result has no headers
        response::write_problem(out, problem, &response::ErrorContext::closing(&date));
    }
}

pub(super) fn item_headers<'a>(item: &'a Item<'_>) -> Vec<(&'a [u8], &'a [u8])> {
    item.headers.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect()
}

pub(super) fn item_record<'a>(item: &'a Item<'_>, headers: &'a [(&'a [u8], &'a [u8])]) -> NewRecord<'a> {
    let is_json = matches!(item.content, Content::Json(_));
    NewRecord {
        key: item.key.as_ref().map(|k| k.as_bytes()),
        value: item.content.as_bytes(),
        is_tombstone: matches!(item.content, Content::Tombstone),
        headers,
        ttl_s: ttl(item.ttl_s),
        content_type: item
            .content_type
            .as_deref()
            .or(is_json.then_some("application/json"))
            .map(str::as_bytes),
        idempotency_key: item.idempotency_key.as_ref().map(|k| k.as_bytes()),
    }
}

/// Appends the `durability` field of a receipt for a replicated slot.
fn write_copies(durability: Durability, out: &mut Vec<u8>) {
    let Durability { requested, reached, copies, lacks_fsync } = durability;
    // Only a majority is known to have the message at this point.
    let majority = copies / 2 + 1;
    let (replicas, fsynced) = match reached {
        Level::Memory => (1, 0),
        Level::Quorum => (majority, 0),
        Level::Disk if lacks_fsync => (majority, 0),
        Level::Disk => (majority, majority),
    };
    out.extend_from_slice(b"\",\"durability\":{\"asked\":\"");
    out.extend_from_slice(requested.name(copies, lacks_fsync).as_bytes());
    out.extend_from_slice(b"\",\"reached\":\"");
    out.extend_from_slice(reached.name(copies, lacks_fsync).as_bytes());
    out.extend_from_slice(b"\",\"replicas\":");
    write_number(out, u64::from(replicas));
    out.extend_from_slice(b",\"fsynced\":");
    write_number(out, u64::from(fsynced));
    out.push(b'}');
}

pub(crate) fn draining() -> Problem {
    Problem::new(Code::Draining, "the node is stopping, publish to another one")
}

fn payload_too_large(bytes: usize) -> Problem {
    let bound = limits::PAYLOAD_BYTES_MAX;
    Problem::new(Code::TooLarge, format!("payload of {bytes} bytes exceeds payload_bytes_max {bound}"))
}

fn at_batch(error: batch::BatchError, at: usize) -> Problem {
    let mut problem: Problem = error.into();
    if at > 0 {
        problem.detail = format!("batch at byte {at}: {}", problem.detail);
    }
    problem
}
