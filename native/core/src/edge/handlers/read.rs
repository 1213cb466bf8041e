//! Serves `GET /v1/topics/{topic}/messages` as a page, a long poll or a stream.
//!
//! A stream on a missing topic waits for its first message, so that subscribers can start first without a GET
//! creating the topic. A stream reports removed offsets as a gap, because a 410 would stop an `EventSource`
//! permanently. A binary stream has no framing for that, and only its offsets jump.

use crate::edge::connection::{PendingRead, Step};
use crate::edge::request::exchange::Exchange;
use crate::edge::request::route::{BATCH, NDJSON, wanted_form};
use crate::edge::request::warnings::Warnings;
use crate::edge::routing::read_barrier::unreachable;
use crate::edge::state::Edge;
use crate::http::Known;
use crate::http::response::{self, ErrorContext};
use crate::limits::{READ_SCAN_S_MAX, UNSENT_BYTES_MAX};
use crate::problem::{Code, Problem};
use crate::read::divergence;
use crate::read::encode::Form;
use crate::read::query_params::{self, Fetch};
use crate::read::reader::{Pulled, Reader};

/// How long a page read may scan for its first match when the client did not request a wait.
const SCAN_NS: i64 = READ_SCAN_S_MAX as i64 * 1_000_000_000;
/// A larger scratch buffer is freed after use, so that one large response does not pin memory.
const SCRATCH_BYTES_KEPT: usize = 1024 * 1024;

/// A JSON page has a longer cursor only in its body: by default nginx rejects response headers above 4 KiB.
const CURSOR_HEADER_LEN_MAX: usize = 3 * 1024;

/// The longest time that a page read waits for the disk.
const DISK_READ_NS_MAX: i64 = 30_000_000_000;

/// The state of a page (non-streaming) read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The response has been written.
    Complete,
    /// The read has reached the end of the log and waits for new messages.
    Waiting,
    /// The read hit its scan limit without a match and has more to scan.
    Scanning,
}

impl Edge {
    /// Writes the response to a topic read, or returns a reader for the driver to poll or stream.
    pub(crate) fn get_messages(
        &mut self,
        exchange: &Exchange<'_>,
        topic: &str,
        out: &mut Vec<u8>,
    ) -> Result<Step, Problem> {
        let mut waiting = self.open_read(exchange, topic)?;
        self.stats.fetch_requests += 1;
        if waiting.streams {
            self.begin_stream(exchange, &waiting, out);
            return Ok(Step::Stream(Box::new(waiting)));
        }
        if self.poll_read(&mut waiting, exchange.now_ns, false, out) == Progress::Complete {
            return Ok(Step::More);
        }
        let is_evicted = waiting.want(&self.log).is_some();
        let look_ns = if is_evicted { DISK_READ_NS_MAX } else { SCAN_NS };
        let until_ns = waiting.wait_until_ns.max(exchange.now_ns.saturating_add(look_ns));
        Ok(Step::Wait(Box::new(waiting), until_ns))
    }

    fn open_read(&mut self, exchange: &Exchange<'_>, topic: &str) -> Result<PendingRead, Problem> {
        let head = exchange.head;
        let accept = head.get(Known::Accept).unwrap_or_default();
        let fetch = Fetch::parse(head.query, head.get_str(Known::LastEventId), exchange.now_ns)?;
        let form = wanted_form(accept);
        let streams = matches!(form, Form::Sse | Form::Ndjson) || (form == Form::Binary && fetch.follow);
        if !streams {
            self.check_unsent()?;
        }
        let wait_until_ns = exchange.now_ns.saturating_add(fetch.wait_ns());
        let (bytes_max, messages_max) = (fetch.bytes_max, fetch.messages_max());
        let mut reader = fetch.reader(&mut self.log, topic, form)?;
        reader.shows_idempotency_keys = head
            .get(Known::Prefer)
            .is_some_and(|list| list.split(|b| *b == b',').any(|it| it.trim_ascii() == b"idempotency-keys"));
        reader.reports_gaps = !streams;
        let connection = head.connection();
        let is_chunked = head.minor_version == 1;
        Ok(PendingRead {
            reader,
            streams,
            is_chunked,
            connection,
            bytes_max,
            messages_max,
            wait_until_ns,
            warnings: Warnings::for_read(head),
        })
    }

    /// Rejects a page read while the budget for unread response bytes is exhausted.
    pub(crate) fn check_unsent(&self) -> Result<(), Problem> {
        if !self.unsent.is_used_up() {
            return Ok(());
        }
        let unsent = self.unsent.used();
        let detail = format!(
            "slow clients have {unsent} bytes of unread responses, unsent_bytes_max is {UNSENT_BYTES_MAX}"
        );
        Err(Problem::new(Code::Busy, detail))
    }

    fn begin_stream(&mut self, exchange: &Exchange<'_>, waiting: &PendingRead, out: &mut Vec<u8>) {
        let content_type = match waiting.reader.form() {
            Form::Sse => "text/event-stream",
            Form::Ndjson => NDJSON,
            _ => BATCH,
        };
        let connection = if waiting.is_chunked { waiting.connection } else { response::Connection::Close };
        response::begin(out, 200, self.clock.date(exchange.now_ns), content_type, connection);
        waiting.warnings.write(out);
        out.extend_from_slice(b"Cache-Control: no-store\r\n");
        out.extend_from_slice(response::NO_PROXY_BUFFERING);
        response::header(out, "Sprawl-Cursor", waiting.reader.cursor().as_bytes());
        if waiting.is_chunked {
            response::begin_chunks(out);
        } else {
            out.extend_from_slice(b"\r\n");
        }
    }

    /// Tries to complete a page read.
    ///
    /// Writes the response if a message matches, if `is_due` is set, or if the log is fully scanned
    /// and the wait has expired. Otherwise writes nothing and only advances the cursor past
    /// messages that the filter excludes.
    pub fn poll_read(
        &mut self,
        waiting: &mut PendingRead,
        now_ns: i64,
        is_due: bool,
        out: &mut Vec<u8>,
    ) -> Progress {
        waiting.reader.catch_up(&self.log);
        let positions = waiting.reader.positions();
        let in_range = divergence::reject_diverged(positions)
            .and_then(|()| query_params::check_range(&self.log, positions, false));
        if let Err(problem) = in_range.and_then(|()| self.check_unsent()) {
            // The position may have expired during the wait. A page can only report that as an
            // error.
            self.fail_read(waiting, &problem, now_ns, out);
            return Progress::Complete;
        }
        let mut body = std::mem::take(&mut self.scratch);
        body.clear();
        let is_json = waiting.reader.form() == Form::Json;
        if is_json {
            body.extend_from_slice(b"{\"messages\":[");
        }
        let (bytes_max, messages_max) = (waiting.bytes_max, waiting.messages_max);
        let pulled = self.pull(&mut waiting.reader, bytes_max, messages_max, now_ns, &mut body);
        let has_output = pulled.messages > 0 || pulled.ended || waiting.reader.has_gaps();
        let log = &self.log;
        if !has_output && (is_due || now_ns >= waiting.wait_until_ns) {
            let failed = waiting.reader.live_partitions(log).find(|handle| log.is_unreachable(*handle));
            if let Some(handle) = failed {
                let problem = unreachable(log, handle);
                self.fail_read(waiting, &problem, now_ns, out);
                return Progress::Complete;
            }
        }
        if !has_output && !is_due && (pulled.more || now_ns < waiting.wait_until_ns) {
            self.scratch = body;
            return if pulled.more { Progress::Scanning } else { Progress::Waiting };
        }
        let cursor = waiting.reader.cursor();
        // While no leader can be elected, a node that serves its committed data will not get more.
        let is_complete = |handle| log.knows_end(handle) || (self.shows_committed && !log.is_remote(handle));
        let lacks_topics = waiting.reader.awaited().is_some() && !log.replication.knows_topics();
        let has_more = pulled.more || lacks_topics || !waiting.reader.live_partitions(log).all(is_complete);
        let up_to_date = if has_more { "false" } else { "true" };
        let content_type = if is_json { "application/json" } else { BATCH };
        response::begin(out, 200, self.clock.date(now_ns), content_type, waiting.connection);
        waiting.warnings.write(out);
        let gaps = waiting.reader.take_gaps();
        if is_json {
            body.push(b']');
            for (at, gap) in gaps.iter().enumerate() {
                body.extend_from_slice(if at == 0 { b",\"gaps\":[" } else { b"," });
                gap.write(&mut body);
            }
            body.extend_from_slice(if gaps.is_empty() { b"" } else { b"]" });
            body.extend_from_slice(b",\"cursor\":\"");
            body.extend_from_slice(cursor.as_bytes());
            body.extend_from_slice(b"\",\"up_to_date\":");
            body.extend_from_slice(up_to_date.as_bytes());
            body.push(b'}');
        }
        if !is_json || cursor.len() <= CURSOR_HEADER_LEN_MAX {
            response::header(out, "Sprawl-Cursor", cursor.as_bytes());
        }
        response::header(out, "Sprawl-Up-To-Date", up_to_date.as_bytes());
        if !is_json && !gaps.is_empty() {
            let gaps: Vec<_> = gaps.iter().map(ToString::to_string).collect();
            response::header(out, "Sprawl-Gap", gaps.join(", ").as_bytes());
        }
        let mark = response::begin_body(out);
        out.extend_from_slice(&body);
        response::end_body(out, mark);
        self.scratch = if body.capacity() > SCRATCH_BYTES_KEPT { Vec::new() } else { body };
        Progress::Complete
    }

    /// Completes a pending page read with an error response.
    pub fn fail_read(&mut self, waiting: &PendingRead, problem: &Problem, now_ns: i64, out: &mut Vec<u8>) {
        self.stats.rejected_requests += 1;
        let date = *self.clock.date(now_ns);
        let context = ErrorContext { connection: waiting.connection, ..ErrorContext::closing(&date) };
        response::problem(out, problem, &context);
    }

    /// Calls [`Reader::pull`] on this edge's log and updates the counters.
    pub fn pull(
        &mut self,
        reader: &mut Reader,
        bytes_max: usize,
        messages_max: u64,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Pulled {
        let pulled = reader.pull(&mut self.log, &mut self.clock, bytes_max, messages_max, now_ns, out);
        self.scanned += pulled.scanned;
        self.stats.delivered_messages += pulled.messages;
        pulled
    }
}
