//! Groups the errors that differ only in ids and numbers.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Only the start counts, because the cut of a long error moves with the length of its ids.
const PATTERN_BYTES_MAX: usize = 200;
/// Not valid in UTF-8, so no error contains it.
const PLACEHOLDER: u8 = 0xFF;
/// The length from which a word without digits can be an id.
const HEX_ID_BYTES_MIN: usize = 8;
const RANDOM_ID_BYTES_MIN: usize = 12;

/// Returns the hash of an error's group. The groups of different topics and tasks are distinct.
pub(super) fn error_group(topic: &[u8], task: &[u8], error: &[u8]) -> u64 {
    xxh3_64_with_seed(&pattern(error), xxh3_64_with_seed(task, xxh3_64(topic)))
}

/// Returns the start of an error, with one placeholder for each id or number after its type.
fn pattern(error: &[u8]) -> Vec<u8> {
    let (name, message) = error.split_at(type_len(error));
    let (mut out, mut last_id_end) = (name.to_vec(), None);
    for run in message.chunk_by(|one, next| is_in_word(*one) == is_in_word(*next)) {
        if is_in_word(run[0]) && is_id(run) {
            // Numbers with only punctuation between them are one value, such as a time or an address.
            if let Some(end) = last_id_end {
                out.truncate(end - 1);
            }
            out.push(PLACEHOLDER);
            last_id_end = Some(out.len());
        } else if out.len() >= PATTERN_BYTES_MAX && is_in_word(run[0]) {
            break;
        } else {
            out.extend_from_slice(run);
            last_id_end =
                last_id_end.filter(|_| !is_in_word(run[0]) && (run == b", " || !run.contains(&b' ')));
        }
    }
    out.truncate(PATTERN_BYTES_MAX);
    out
}

/// Returns the length of the `ErrorType` in `ErrorType: message`, which may contain digits, or 0.
fn type_len(error: &[u8]) -> usize {
    let name = error.split(|byte| *byte == b':').next().unwrap_or_default();
    let is_name = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(byte));
    let has_case = name.iter().any(u8::is_ascii_uppercase) && name.iter().any(u8::is_ascii_lowercase);
    if is_name && has_case { name.len() } else { 0 }
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_-@".contains(&byte)
}

fn is_id(word: &[u8]) -> bool {
    let is_generated = |part: &[u8]| {
        let upper = part.iter().filter(|byte| byte.is_ascii_uppercase()).count();
        let is_mixed = upper * 3 >= part.len() && upper * 4 <= part.len() * 3;
        part.len() >= HEX_ID_BYTES_MIN && part.iter().all(u8::is_ascii_hexdigit)
            || part.len() >= RANDOM_ID_BYTES_MIN && is_mixed
    };
    word.iter().any(|byte| byte.is_ascii_digit() || *byte == b'@')
        || word.split(|byte| b"_-".contains(byte)).any(is_generated)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_same(one: &str, other: &str) -> bool {
        pattern(one.as_bytes()) == pattern(other.as_bytes())
    }

    #[test]
    fn ids_and_numbers_do_not_count() {
        for (one, other) in [
            ("NotFound: order 7 is gone", "NotFound: order ord_8f3a is gone"),
            ("Timeout: after 2 s", "Timeout: after -1,000.25 s"),
            ("Gone: 550e8400-e29b-41d4-a716-446655440000", "Gone: 123e4567-abcd-12d3-a456-426614174000"),
            ("Gone: deadbeef", "Gone: cus_NffrFeUfNVxQib"),
            ("Gone: ids [1, 2, 3]", "Gone: ids [4]"),
            ("Bounced: ann@example.com", "Bounced: bob@example.com"),
            ("job-1: failed at 10.0.0.1:80", "job-22: failed at 127.0.0.1:8080"),
        ] {
            assert!(is_same(one, other), "{one} / {other}");
        }
    }

    #[test]
    fn types_and_words_count() {
        for (one, other) in [
            ("Http404: no", "Http500: no"),
            ("Http404", "Http500"),
            ("KeyError: 'name'", "KeyError: 'email'"),
            ("Failed: 1 timeout 2", "Failed: 1 refused 2"),
            ("Failed: ConnectionResetError", "Failed: ConnectionRefusedError"),
            ("Failed: 文件 1", "Failed: 网络 1"),
        ] {
            assert!(!is_same(one, other), "{one} / {other}");
        }
    }

    #[test]
    fn a_truncated_error_keeps_its_group() {
        let [one, other] = ["1", "123456"].map(|id| format!("Failed: {id}{}", " word".repeat(400)));
        assert!(is_same(&one[..1024], &other[..1024]));
    }
}
