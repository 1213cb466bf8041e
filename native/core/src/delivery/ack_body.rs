//! Fast-path parser for the JSON body of an ack request.

use crate::limits::PULL_MESSAGES_MAX;
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acks<'a> {
    #[serde(borrow)]
    ack_ids: Vec<&'a str>,
}

/// Extracts the ack ids from `body`. Returns `None` unless it contains only a valid number of
/// unescaped ids; the caller then falls back to the general parser, which reports errors.
#[must_use]
pub fn ack_ids(body: &[u8]) -> Option<Vec<&str>> {
    let Acks { ack_ids } = serde_json::from_slice(body).ok()?;
    (1..=PULL_MESSAGES_MAX).contains(&ack_ids.len()).then_some(ack_ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_a_plain_list_of_ids() {
        assert_eq!(ack_ids(br#" {"ack_ids": ["a", "b"]} "#), Some(vec!["a", "b"]));
        for other in [
            &br#"{"ack_ids":[]}"#[..],
            br#"{"ack_ids":["a"],"reason":"r"}"#,
            br#"{"ack_ids":["a"],"ack_ids":["b"]}"#,
            br#"{"ack_ids":["\u0061"]}"#,
            br#"{"ack_ids":[1]}"#,
            br#"{"ack_ids":["a"]}x"#,
            br#"{"ack_ids":["a""#,
            br#"["a"]"#,
            b"{}",
            b"",
            b"\xff",
        ] {
            assert_eq!(ack_ids(other), None, "{}", String::from_utf8_lossy(other));
        }
        let many = |count| format!(r#"{{"ack_ids":["{}"]}}"#, vec!["a"; count].join(r#"",""#));
        assert!(ack_ids(many(PULL_MESSAGES_MAX).as_bytes()).is_some());
        assert!(ack_ids(many(PULL_MESSAGES_MAX + 1).as_bytes()).is_none());
    }
}
