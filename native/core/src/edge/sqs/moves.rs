//! Converts pulled dead letters to the publishes of a move task.

use super::attributes::DEDUPLICATION_HEADER;
use super::fields::{begin_element, is_queue_name, write_field};
use super::receive::{HeaderValue, Pull, Pulled};
use super::send::write_idempotency_key;

/// The messages of one pull that go to one queue.
#[derive(Debug, PartialEq, Eq)]
pub struct Move {
    /// The destination, or empty for messages that name no source queue.
    pub queue: String,
    /// The body of a JSON publish.
    pub body: Vec<u8>,
    /// The ack id of each message.
    pub ack_ids: Vec<String>,
}

/// Groups the messages in the response to a pull by `destination`, or else by their source queue.
///
/// Returns `None` if the response is malformed.
#[must_use]
pub fn plan_moves(pull: &[u8], destination: Option<&str>) -> Option<Vec<Move>> {
    let Pull { messages } = serde_json::from_slice(pull).ok()?;
    let mut moves: Vec<Move> = Vec::new();
    for message in &messages {
        let queue =
            destination.or_else(|| message.source_queue()).filter(|it| is_queue_name(it)).unwrap_or_default();
        let at = moves.iter().position(|it| it.queue == queue).unwrap_or_else(|| {
            moves.push(Move {
                queue: queue.to_owned(),
                body: b"{\"messages\":[".to_vec(),
                ack_ids: Vec::new(),
            });
            moves.len() - 1
        });
        write_message(message, &mut moves[at].body);
        moves[at].ack_ids.push(message.ack_id.to_owned());
    }
    for planned in &mut moves {
        planned.body.extend_from_slice(b"]}");
    }
    Some(moves)
}

fn write_message(message: &Pulled<'_>, out: &mut Vec<u8>) {
    begin_element(out);
    let fields = [
        ("payload", &message.payload),
        ("base64", &message.base64),
        ("key", &message.key),
        ("content_type", &message.content_type),
    ];
    for (name, value) in fields {
        if let Some(value) = value {
            write_field(out, name, value);
        }
    }
    // A task that repeats the publish after a failure stores nothing.
    write_idempotency_key(out, [" moved", message.id]);
    out.extend_from_slice(b",\"headers\":{");
    for (name, HeaderValue::Text(text) | HeaderValue::Binary { base64: text }) in message.own_headers() {
        let replacement = (&**name == DEDUPLICATION_HEADER).then(|| message.deduplication_id()).flatten();
        write_field(out, name, replacement.as_deref().unwrap_or(text));
    }
    out.extend_from_slice(b"}}");
}
