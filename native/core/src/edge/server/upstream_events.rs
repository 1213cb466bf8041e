//! Entry points for the driver: a response from another node, or the loss of the stream to it.
//!
//! A request that may have been stored is never reported as rejected.

use crate::edge::connection::{Connection, State, Step};
use crate::edge::proxy::retry;
use crate::edge::proxy::upstream::Upstream;
use crate::edge::routing::destination::no_leader;
use crate::edge::state::Edge;
use crate::http::response;
use crate::http::response_parser::ResponseParser;
use crate::problem::{Code, Outcome, Problem};

impl Edge {
    /// Passes upstream response bytes to `out`. After the last outstanding response, continues with
    /// any blocked requests.
    pub fn receive_upstream(
        &mut self,
        connection: &mut Connection,
        data: &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Step {
        let Some(upstream) = connection.upstream.as_deref_mut() else { return Step::More };
        let passed = upstream.pass(data, connection.hops > 0, out);
        if let Some(stream) = &mut upstream.stream {
            stream.position.prune_deleted_topics(&self.log);
        }
        if upstream.needs_resume() {
            return Self::pause(connection);
        }
        if upstream.replay_state() {
            connection.is_blocked = false;
            return self.receive(connection, &[], now_ns, out);
        }
        // Bytes after an upgrade request are not HTTP, even if the upgrade was rejected.
        let is_last = upstream.open.is_empty() && matches!(connection.state, State::Closed | State::Spliced);
        if passed != Some(false) || is_last {
            // Drop any requests pipelined after the closing response.
            self.stats.bytes_out += out.len() as u64;
            self.drop_upstream(connection);
            return Step::Close;
        }
        self.continue_input(connection, now_ns, out)
    }

    fn continue_input(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Step {
        self.count_forwarded(connection);
        if connection.is_blocked && !connection.is_forwarding() {
            connection.is_blocked = false;
            return self.receive(connection, &[], now_ns, out);
        }
        self.stats.bytes_out += out.len() as u64;
        Step::More
    }

    /// Handles the loss of the upstream stream, whose last `unseen` bytes were never delivered.
    ///
    /// Reads are retried once, or until their long poll expires. Streams and WebSockets resume on
    /// another node. Undelivered writes are rejected and the connection stays open; it closes at
    /// the first write with an unknown outcome. `Close` with no output means that a response was
    /// truncated and the driver must abort the connection.
    pub fn lost(&mut self, connection: &mut Connection, unseen: u64, now_ns: i64, out: &mut Vec<u8>) -> Step {
        if !connection.is_forwarding() {
            return Step::More;
        }
        let Some(mut upstream) = connection.upstream.take() else { return Step::More };
        if upstream.parser.has_begun() {
            // A stream with requests pipelined after it is not resumed.
            let can_resume = match &mut upstream.stream {
                Some(stream) => stream.interrupt(now_ns, out) && upstream.open.len() == 1,
                None => false,
            };
            if can_resume {
                connection.upstream = Some(upstream);
                return Self::pause(connection);
            }
            self.drop_upstream(connection);
            return Step::Close;
        }
        if upstream.open.iter().all(|sent| sent.retry.is_some())
            && (!upstream.has_retried || upstream.has_time(now_ns))
        {
            // Only the first read can have started.
            let mut cursor = match &mut upstream.parser {
                ResponseParser::Head { cursor, .. } => std::mem::take(cursor),
                _ => String::new(),
            };
            let mut input: Vec<u8> = Vec::new();
            for sent in &upstream.open {
                let request = sent.retry.as_deref().unwrap_or_default();
                input.append(&mut retry::repeat(request, sent.since_ns, now_ns, &cursor));
                cursor.clear();
            }
            self.bodies.spend(input.len() as u64);
            input.append(&mut connection.buffer);
            connection.buffer = input;
            connection.needed = 0;
            connection.is_blocked = false;
            connection.state = State::Request;
            connection.upstream = Some(Box::new(Upstream {
                has_retried: true,
                ..Upstream::new(upstream.member, upstream.table_epoch)
            }));
            if upstream.has_retried {
                return Self::pause(connection);
            }
            return self.receive(connection, &[], now_ns, out);
        }
        let seen = upstream.sent_bytes - unseen.min(upstream.sent_bytes);
        // The rest of a relayed body or an upgraded connection must not be parsed as a request.
        let is_inside = matches!(connection.state, State::Relay(_) | State::Spliced);
        for sent in std::mem::take(&mut upstream.open) {
            self.stats.rejected_requests += 1;
            if seen == 0 || (sent.end > seen && !sent.is_lines) || sent.retry.is_some() {
                let problem = no_leader("the slot leader is unavailable; nothing was stored");
                let kept = if is_inside { response::Connection::Close } else { sent.connection };
                self.write_proxy_error(&sent, &problem, Outcome::None, kept, now_ns, out);
                if kept != response::Connection::Close {
                    continue;
                }
            } else {
                let detail = format!(
                    "the slot leader failed before responding; the outcome is unknown, {}",
                    sent.advice
                );
                let problem = Problem::new(Code::LeaderLost, detail);
                self.write_proxy_error(
                    &sent,
                    &problem,
                    Outcome::Unknown,
                    response::Connection::Close,
                    now_ns,
                    out,
                );
            }
            self.drop_upstream(connection);
            return Step::Close;
        }
        self.continue_input(connection, now_ns, out)
    }
}
