//! Fuzzes cursor, id and topic name parsing. Accepted text must round-trip exactly.
use sprawl_core::cursor;
use sprawl_core::ids::{MessageId, parse_topic_id, topic_id_text, valid_topic};

/// Runs every parser on `data`.
pub fn run(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data)
        && let Ok(entries) = cursor::decode(text)
    {
        assert_eq!(cursor::encode(&entries), text);
    }
    if let Ok(id) = MessageId::parse(data) {
        assert_eq!(id.to_string().as_bytes(), data);
    }
    if let Some(id) = parse_topic_id(data) {
        assert_eq!(&topic_id_text(id)[..], data);
    }
    if valid_topic(data).is_ok() {
        assert!(data.is_ascii() && !data.is_empty() && data.len() <= 249);
    }
}
