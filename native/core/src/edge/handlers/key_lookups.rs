//! Delays a publish until its idempotency keys have been looked up on disk.
//!
//! A body is checked before any of it is stored, so it can be served again from the start and its
//! messages keep their order. Only a topic with indexed keys pays for parsing a body twice. Whatever
//! is invalid is skipped here, and reported by the publish handler.

use crate::batch::{self, Keyed};
use crate::edge::connection::{Connection, Lines, State};
use crate::edge::request::exchange::Exchange;
use crate::edge::request::publish_params::PublishOptions;
use crate::edge::request::route::{is_media_type, FastRoute, BATCH, MESSAGES_JSON, NDJSON};
use crate::edge::state::Edge;
use crate::http::Known;
use crate::json::ndjson::{last_line_end, parse_line, split_lines};
use crate::json::publish::{for_each_message, parse_legacy};
use std::ops::ControlFlow;

/// Input bytes of an NDJSON stream whose keys join a lookup that an earlier line needs.
const LINES_AHEAD_BYTES: usize = 256 * 1_024;

impl Edge {
    /// Returns true if a fully received publish must wait for a lookup, which is then requested.
    pub(crate) fn request_awaits_keys(
        &mut self,
        exchange: &Exchange<'_>,
        route: Option<&FastRoute<'_>>,
        body: &[u8],
    ) -> bool {
        if self.log.storage.dedup.indexed.count() == 0 {
            return false;
        }
        let found = match route {
            Some(FastRoute::Publish(topic)) => {
                self.topic_with_indexed_keys(topic).map(|id| (id, self.keys_of_body(exchange, body)))
            }
            Some(FastRoute::LegacyPublish) => parse_legacy(body).ok().and_then(|legacy| {
                let key = batch::key_hash(legacy.id?.as_bytes());
                Some((self.topic_with_indexed_keys(&legacy.topic)?, vec![key]))
            }),
            _ => None,
        };
        found.is_some_and(|(id, keys)| self.log.storage.dedup.request_lookups(id, keys, exchange.now_ns))
    }

    /// Like [`Edge::request_awaits_keys`], for the lines that end in the next `length` bytes of an
    /// NDJSON stream.
    pub(crate) fn lines_await_keys(
        &mut self,
        connection: &Connection,
        input: &[u8],
        length: usize,
        now_ns: i64,
    ) -> bool {
        let State::Lines(lines) = &connection.state else { return false };
        let Some(topic_id) = self.topic_with_indexed_keys(&lines.topic) else { return false };
        let mut request = |length: usize| {
            let keys = keys_of_next_lines(lines, &input[..input.len().min(length)]);
            self.log.storage.dedup.request_lookups(topic_id, keys, now_ns)
        };
        request(length) && request(LINES_AHEAD_BYTES)
    }

    /// Returns the id of a topic, if any of its keys are on disk only.
    fn topic_with_indexed_keys(&mut self, name: &str) -> Option<u64> {
        let index = self.log.topic(name.as_bytes())?;
        Some(self.log.topics().get(index).id).filter(|id| self.log.storage.dedup.indexed.count_of(*id) > 0)
    }

    /// Returns the key hashes of a body of `POST /v1/topics/{topic}/messages`.
    fn keys_of_body(&mut self, exchange: &Exchange<'_>, body: &[u8]) -> Vec<u128> {
        let content_type = exchange.head.get(Known::ContentType);
        let mut keys = Vec::new();
        if is_media_type(content_type, BATCH) {
            let (mut rest, mut inflated) = (body, 0);
            while let Ok(Some(verified)) = self.verify_next(rest, &mut inflated) {
                let bytes;
                (bytes, rest) = rest.split_at(verified.length);
                if verified.has_keys {
                    let found = batch::keyed(bytes, &mut self.inflated).unwrap_or_default();
                    keys.extend(found.iter().map(|Keyed { key, .. }| key));
                }
            }
        } else if is_media_type(content_type, MESSAGES_JSON) {
            let _ = for_each_message(body, |_, item| {
                let key = item.ok().and_then(|item| item.idempotency_key);
                keys.extend(key.map(|key| batch::key_hash(key.as_bytes())));
                ControlFlow::Continue(())
            });
        } else if is_media_type(content_type, NDJSON) {
            if let Ok(options) =
                PublishOptions::parse(exchange, self.log.storage.levels(&self.log.replication))
            {
                keys = keys_of_lines(body, &options);
            }
        } else {
            keys.extend(exchange.head.get(Known::IdempotencyKey).map(batch::key_hash));
        }
        keys
    }
}

fn keys_of_lines(text: &[u8], options: &PublishOptions) -> Vec<u128> {
    let keys =
        split_lines(text).filter_map(|line| parse_line(line, options.line_format).ok()?.idempotency_key);
    keys.map(|key| batch::key_hash(key.as_bytes())).collect()
}

/// Returns the key hashes of the lines that `input` completes, without consuming it.
fn keys_of_next_lines(lines: &Lines, input: &[u8]) -> Vec<u128> {
    let (_, is_last, data, _) = lines.rest.clone().take(input);
    let Some(end) = (if is_last { Some(data.len()) } else { last_line_end(&data) }) else {
        return Vec::new();
    };
    keys_of_lines(&[&lines.partial, &data[..end]].concat(), &lines.requested)
}
