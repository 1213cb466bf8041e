//! Entry points for the driver: input from a client, release of held responses, and timeouts.

use super::access_check;
use super::dispatch::body_budget_exceeded;
use crate::edge::connection::{Connection, Served, State, Step};
use crate::edge::proxy::upstream::Upstream;
use crate::edge::reservation::SMALL_BODY_BYTES;
use crate::edge::state::Edge;
use crate::edge::stats::Publishes;
use crate::http::response::{self, ErrorContext};
use crate::limits::WRITE_BUFFER_BYTES_MAX;
use crate::log::stricter_mark;
use crate::problem::{Code, Outcome, Problem};

/// One call starts no further request once its reads have scanned this many batch bytes.
const SCANNED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A connection keeps a buffer of held responses up to this size, so that single publishes reuse it.
const IDLE_HELD_BYTES_MAX: usize = 512;

impl Edge {
    /// Processes client input, appends responses to `out`, and returns the driver's next step.
    pub fn receive(
        &mut self,
        connection: &mut Connection,
        data: &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Step {
        self.stats.bytes_in += data.len() as u64;
        let mut publishes = Publishes { started_ns: now_ns, count: 0 };
        let now_ns = self.log.storage.clock.advance(now_ns);
        let before = connection.held();
        let mut mark = 0;
        // Copy only the bytes that complete a buffered request, and parse the rest in place.
        let (first, rest) = data.split_at(connection.missing_bytes().unwrap_or(usize::MAX).min(data.len()));
        let mut step = self.advance(connection, first, now_ns, &mut mark, &mut publishes.count, out);
        if !rest.is_empty() {
            let next = self.advance(connection, rest, now_ns, &mut mark, &mut publishes.count, out);
            // After any other step, the connection only buffers its input.
            if matches!(step, Step::More) {
                step = next;
            }
        }
        let after = connection.held();
        if after != before {
            self.bodies.spend(after as u64);
            self.bodies.give_back(before as u64);
            if self.bodies.left() < 0 && after > before.max(SMALL_BODY_BYTES) {
                step = self.close_over_budget(connection, now_ns, out).unwrap_or(step);
            }
        }
        if let Step::Split(split) = &step {
            connection.split_bytes = split.length();
        }
        self.count_forwarded(connection);
        if connection.holds() {
            let before = connection.held.len();
            connection.hold_output(out, mark, publishes);
            self.held_responses.spend((connection.held.len() - before) as u64);
            match step {
                Step::Close => (connection.closes, step) = (true, Step::More),
                Step::Full => step = Step::More,
                _ => {}
            }
        } else if publishes.count > 0 {
            self.publish_latency.complete_with_tick(publishes);
        }
        self.stats.bytes_out += out.len() as u64;
        step
    }

    /// Appends the held responses that are now committed to `out`. Once none are left, retries any
    /// blocked request or interrupted stream.
    pub fn release(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Step {
        if connection.upstream.as_deref().is_some_and(Upstream::needs_resume) {
            return self.resume_stream(connection, now_ns, out);
        }
        let count = connection
            .marks
            .iter()
            .take_while(|run| self.log.storage.has_reached(run.mark, &self.log.replication))
            .count();
        let mut bytes = 0;
        for run in connection.marks.drain(..count) {
            bytes += run.bytes;
            self.publish_latency.complete(run.publishes, now_ns);
        }
        out.extend_from_slice(&connection.held[..bytes]);
        connection.held.drain(..bytes);
        self.held_responses.give_back(bytes as u64);
        if connection.held.is_empty() {
            if connection.held.capacity() > IDLE_HELD_BYTES_MAX {
                connection.held = Vec::new();
            }
            connection.awaited_slots.clear();
            if !connection.closes
                && (connection.is_blocked || connection.is_full)
                && !(connection.awaits_leader && self.throttle.is_delaying(&connection.publisher, now_ns))
            {
                connection.is_blocked = false;
                connection.is_full = false;
                return self.receive(connection, &[], now_ns, out);
            }
        } else {
            connection.awaited_slots.remove_committed(&self.log);
        }
        self.stats.bytes_out += bytes as u64;
        if connection.holds() || !connection.closes { Step::More } else { Step::Close }
    }

    /// Ends a connection whose commit or upstream response timed out, reporting an unknown outcome.
    pub fn give_up(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) {
        if connection.is_forwarding() {
            return self.time_out_upstream(connection, now_ns, out);
        }
        for run in &connection.marks {
            self.publish_latency.complete(run.publishes, now_ns);
        }
        let is_legacy = connection.is_legacy;
        let problem = Problem::new(
            Code::PublishTimeout,
            "Request timed out; whether the message is stored is not known, publish again with the same id",
        );
        let date = *self.clock.date(now_ns);
        let context = ErrorContext { outcome: Outcome::Unknown, ..ErrorContext::closing(&date) };
        if is_legacy {
            response::legacy_error(out, &problem, &context);
        } else {
            response::problem(out, &problem, &context);
        }
        self.forget(connection);
    }

    /// Continues parsing after the driver has completed a step.
    pub fn resume(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Step {
        if matches!(connection.state, State::Pending) {
            connection.state = State::Request;
            connection.needed = 0;
        }
        connection.is_full = false;
        connection.split_bytes = 0;
        self.active_http_requests.release(&mut connection.active_request);
        self.count_forwarded(connection);
        self.receive(connection, &[], now_ns, out)
    }

    /// Takes the bytes that were received after an upgrade request.
    pub fn take_rest(&mut self, connection: &mut Connection) -> Vec<u8> {
        self.bodies.give_back(connection.held() as u64);
        connection.state = State::Closed;
        std::mem::take(&mut connection.buffer)
    }

    /// Ends a connection whose request did not arrive in time.
    pub fn time_out(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) {
        let problem = Problem::new(Code::RequestTimeout, "timed out waiting for the rest of the request");
        // A denied request already has its response.
        if !matches!(connection.state, State::Discard(_)) {
            self.write_final_error(connection, &connection.buffer, &problem, now_ns, out);
        }
        self.end(connection);
    }

    fn advance(
        &mut self,
        connection: &mut Connection,
        data: &[u8],
        now_ns: i64,
        mark: &mut u64,
        publishes: &mut u64,
        out: &mut Vec<u8>,
    ) -> Step {
        match connection.state {
            State::Closed => return Step::More,
            State::Pending => {
                connection.buffer.extend_from_slice(data);
                return Step::More;
            }
            _ if connection.is_full || connection.is_blocked => {
                connection.buffer.extend_from_slice(data);
                return Step::More;
            }
            _ => {}
        }
        connection.awaits_leader = false;
        let mut taken = std::mem::take(&mut connection.buffer);
        let input: &[u8] = if taken.is_empty() {
            data
        } else {
            taken.extend_from_slice(data);
            if taken.len() >= connection.needed {
                connection.preallocated.release(&mut self.preallocated);
            }
            &taken
        };
        if input.len() < connection.needed {
            connection.buffer = if taken.is_empty() { input.to_vec() } else { taken };
            return Step::More;
        }
        connection.needed = 0;
        let mut at = 0;
        let mut step = Step::More;
        self.scanned = 0;
        while at < input.len() {
            let is_behind = self.held_responses.is_used_up() && connection.holds();
            // Even a small response can be expensive, so yield to other connections.
            if is_behind
                || self.scanned >= SCANNED_BYTES_MAX
                || out.len() + connection.held.len() >= WRITE_BUFFER_BYTES_MAX
            {
                connection.is_full = true;
                step = Step::Full;
                break;
            }
            let before = out.len();
            let accepted = self.log.partitions().accepted_count();
            let is_metered = connection.session.is_some()
                && !matches!(connection.state, State::Request | State::Discard(_));
            let served = match &mut connection.state {
                State::Request => self.serve(connection, &input[at..], now_ns, out),
                State::Chunked { .. } => self.collect(connection, &input[at..], now_ns, out),
                State::Lines(_) => Ok(self.lines(connection, &input[at..], now_ns, out)),
                State::Relay(_) => Ok(Self::relay(connection, &input[at..])),
                State::Discard(_) => Ok(access_check::discard(connection, &input[at..])),
                State::Spliced => Ok(Self::splice(connection, &input[at..])),
                State::Pending | State::Closed => break,
            };
            if let (true, Ok(Served::Next(consumed) | Served::Step(consumed, _))) = (is_metered, &served) {
                connection.charge_upload(*consumed as u64, now_ns);
            }
            *publishes += u64::from(self.log.partitions().accepted_count() != accepted);
            let hold = self.take_hold_into(&mut connection.awaited_slots);
            if hold > 0 {
                *mark = stricter_mark(*mark, hold);
                connection.held_from.get_or_insert(before);
            }
            if connection.is_blocked {
                break;
            }
            match served {
                Ok(Served::Next(consumed)) => {
                    (connection.leaderless_ns, connection.awaits_topic_ns, connection.read_barrier) =
                        (0, None, None);
                    at += consumed;
                }
                Ok(Served::Incomplete) => break,
                Ok(Served::Step(consumed, next)) => {
                    (connection.leaderless_ns, connection.awaits_topic_ns, connection.read_barrier) =
                        (0, None, None);
                    at += consumed;
                    match (&next, &connection.state) {
                        (Step::Close, _) => connection.state = State::Closed,
                        // The request's body continues after the driver has written its output.
                        (Step::Split(_), State::Lines(_)) | (Step::Deny(_), _) => connection.is_full = true,
                        _ => connection.state = State::Pending,
                    }
                    step = next;
                    break;
                }
                // The error is reported after the pipeline's responses.
                Err(_) if connection.pipeline.is_some() => break,
                Err(_) if connection.is_forwarding() => {
                    // The error is reported after the outstanding responses.
                    connection.is_blocked = true;
                    break;
                }
                Err(problem) => {
                    return self.reject_and_close(connection, &input[at..], &problem, now_ns, out);
                }
            }
        }
        if let Some(pipeline) = connection.pipeline.take() {
            connection.state = State::Pending;
            step = Step::Split(pipeline);
        }
        if !matches!(connection.state, State::Closed) && at < input.len() {
            if at == 0 && !taken.is_empty() {
                connection.buffer = taken;
            } else {
                let missing = connection.needed.saturating_sub(input.len() - at);
                connection.buffer =
                    connection.preallocated.new_buffer(&mut self.preallocated, &input[at..], missing);
            }
        }
        step
    }

    /// Rejects a request that is malformed or over a memory limit, and closes the connection.
    fn reject_and_close(
        &mut self,
        connection: &mut Connection,
        input: &[u8],
        problem: &Problem,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Step {
        self.stats.malformed_requests += 1;
        self.write_final_error(connection, input, problem, now_ns, out);
        connection.buffer = Vec::new();
        connection.state = State::Closed;
        Step::Close
    }

    /// Closes a connection that exceeded the budget for incomplete requests. Returns `None` and
    /// leaves it open if it is relaying or waiting for the driver.
    fn close_over_budget(
        &mut self,
        connection: &mut Connection,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Option<Step> {
        let problem = body_budget_exceeded();
        match &connection.state {
            // An error must not overtake the outstanding responses.
            _ if connection.is_forwarding() => {}
            State::Request | State::Chunked { .. } => {
                self.write_final_error(connection, &connection.buffer, &problem, now_ns, out);
            }
            // Nor may it overtake outstanding NDJSON results.
            State::Lines(_) if connection.is_full => {}
            State::Lines(_) => {
                self.break_lines(&problem, out);
            }
            State::Relay(_) | State::Discard(_) | State::Spliced | State::Pending | State::Closed => {
                return None;
            }
        }
        self.end(connection);
        Some(Step::Close)
    }

    /// Writes a closing error in the format of the API that the request in `input` uses.
    fn write_final_error(
        &mut self,
        connection: &Connection,
        input: &[u8],
        problem: &Problem,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) {
        let date = *self.clock.date(now_ns);
        let closing = ErrorContext::closing(&date);
        let Some(head) = connection.head(input) else { return response::problem(out, problem, &closing) };
        if !head.path.starts_with("/v1/") {
            return response::legacy_error(out, problem, &closing);
        }
        let request_id = format!("{:x}-{}", connection.id, connection.requests);
        response::problem(
            out,
            problem,
            &ErrorContext { instance: head.path, request_id: &request_id, ..closing },
        );
    }
}
