//! Checks a produced batch against its topic's configuration, and names the records that fail.

use super::error::{ErrorCode, Rejection};
use super::records::records;
use crate::batch::{RecordRef, Verified};
use crate::limits::PAYLOAD_BYTES_MAX;
use crate::log::Config;
use crate::log::KafkaConfig;

/// The timestamp of a record that has none.
const NO_TIMESTAMP: i64 = -1;
/// The records that one rejection lists. Clients fail the others with a general message.
const RECORD_ERRORS_MAX: usize = 100;

/// Validates a verified batch. `config` is `None` for the default configuration.
#[inline]
pub(super) fn validate(
    config: Option<&Config>,
    bytes: &[u8],
    verified: &Verified,
    now_ms: i64,
    inflated: &mut Vec<u8>,
) -> Result<(), Rejection> {
    let has_rules = |config: &Config| config.kafka.is_some() || config.cleanup_policy.compacts();
    if verified.is_extended || config.is_some_and(has_rules) {
        return validate_with(config.unwrap_or(&Config::default()), bytes, verified, now_ms, inflated);
    }
    Ok(())
}

#[inline(never)]
fn validate_with(
    config: &Config,
    bytes: &[u8],
    verified: &Verified,
    now_ms: i64,
    inflated: &mut Vec<u8>,
) -> Result<(), Rejection> {
    let kafka = config.kafka.as_deref();
    let batch_bytes_max = kafka.and_then(|kafka| kafka.batch_bytes_max);
    if let Some(max) = batch_bytes_max.filter(|max| bytes.len() as u64 > *max) {
        let message = format!("batch of {} bytes exceeds max.message.bytes {max} of the topic", bytes.len());
        return Err(Rejection::new(ErrorCode::MessageTooLarge, message));
    }
    let rules = Rules {
        // The log limits only the value, which is enough while the key and headers are small.
        record_bytes_max: verified
            .is_extended
            .then(|| batch_bytes_max.map_or(config.message_bytes_max, |_| PAYLOAD_BYTES_MAX as u64)),
        needs_key: config.cleanup_policy.compacts(),
        timestamps_ms: kafka.and_then(|kafka| allowed_timestamps(kafka, now_ms)),
    };
    if rules.timestamps_ms.is_none() && !rules.needs_key && rules.record_bytes_max.is_none() {
        return Ok(());
    }
    let failures =
        (0..).zip(records(bytes, inflated)).filter_map(|(index, it)| Some((index, rules.check(&it)?)));
    let failures: Vec<(i32, (ErrorCode, String))> = failures.take(RECORD_ERRORS_MAX).collect();
    // As in Kafka, the size takes precedence, and then a timestamp.
    let first_with = |code| failures.iter().find(|(_, (found, _))| *found == code);
    let codes = [ErrorCode::MessageTooLarge, ErrorCode::InvalidTimestamp, ErrorCode::InvalidRecord];
    let Some((index, (code, reason))) = codes.into_iter().find_map(first_with) else { return Ok(()) };
    let rejection = Rejection::new(*code, format!("record {index}: {reason}"));
    Err(rejection.with_records(failures.into_iter().map(|(index, (_, reason))| (index, reason)).collect()))
}

/// Returns the earliest and latest timestamp that a topic accepts, if it limits them.
fn allowed_timestamps(kafka: &KafkaConfig, now_ms: i64) -> Option<(i64, i64)> {
    let (before_ms, after_ms) = (kafka.timestamp_before_max_ms, kafka.timestamp_after_max_ms);
    (!kafka.uses_append_time && before_ms.or(after_ms).is_some()).then(|| {
        (
            before_ms.map_or(i64::MIN, |ms| now_ms.saturating_sub_unsigned(ms)),
            after_ms.map_or(i64::MAX, |ms| now_ms.saturating_add_unsigned(ms)),
        )
    })
}

/// The validation rules for each record of a batch.
struct Rules {
    record_bytes_max: Option<u64>,
    needs_key: bool,
    timestamps_ms: Option<(i64, i64)>,
}

impl Rules {
    /// Returns the error code and reason if a record is invalid.
    fn check(&self, record: &RecordRef<'_>) -> Option<(ErrorCode, String)> {
        if let Some(max) = self.record_bytes_max {
            // Each header has two length prefixes.
            let headers: usize = record.headers.map(|(name, value)| 2 + name.len() + value.len()).sum();
            let bytes = headers + record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len);
            if bytes as u64 > max {
                let reason =
                    format!("key, value and headers of {bytes} bytes exceed the topic's limit of {max}");
                return Some((ErrorCode::MessageTooLarge, reason));
            }
        }
        if self.needs_key && record.key.is_none() {
            return Some((ErrorCode::InvalidRecord, "a message in a compacted topic needs a key".into()));
        }
        let ((min, max), timestamp_ms) = (self.timestamps_ms?, record.timestamp_ms);
        (timestamp_ms != NO_TIMESTAMP && !(min..=max).contains(&timestamp_ms)).then(|| {
            let reason = format!("timestamp {timestamp_ms} is outside the topic's range of {min} to {max}");
            (ErrorCode::InvalidTimestamp, reason)
        })
    }
}
