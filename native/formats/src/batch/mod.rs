//! Apache Kafka's RecordBatch v2 format (magic 2, big-endian). See `docs/design/formats.md`.
//!
//! A batch holds records of one partition and is stored as encoded. Parsers return `Ok(None)` for
//! incomplete input and an error for invalid input, and check lengths and counts before allocating.
//!
//! [`records`] can read any batch that [`verify_extended`] accepts, which includes what a
//! [`Builder`] writes. [`verify`] also applies the limits of HTTP publishes. The checksum excludes
//! the base offset and leader epoch, so [`stamp`] sets them without rehashing.

mod build;
mod codec;
mod compact;
mod control;
mod dead_letters;
mod dedup_hashes;
mod erase;
mod error;
mod failure_hash;
mod header;
mod http_limits;
mod lookup_ids;
mod publisher_header;
mod record;
mod reserved;
mod timestamps;
pub mod varint;
mod verify;

pub use build::{Builder, Producer, Record};
pub use codec::Codec;
pub use compact::remove_records;
pub use control::{ControlRecord, clear_transactional_bit, encode_gap, encode_skip, skip_start};
pub use dead_letters::{BROKER_HEADERS_BYTES_MAX, is_copy};
pub use dead_letters::{DEAD_LETTER_KEY, copied_job, original_idempotency_key};
pub use dedup_hashes::{
    Keyed, content_hash, is_chosen_key, is_generated_key, job_delay_s, key_hash, keyed, keyed_visiting,
    may_enclose_job_id, record_hash,
};
pub use erase::erase_records;
pub use error::BatchError;
pub use failure_hash::{FAILURE_OUTCOMES, FailureHash};
pub use header::{HEADER_LEN, Header, stamp, stored_count};
pub use http_limits::is_extended;
pub use lookup_ids::{HISTORY_FAILURE, HISTORY_TASK, JobHeaders, TASK_HEADER, task_name};
pub use lookup_ids::{LOOKUP_KIND_BITS, LookupKind, history_key_hash, push_lookup_hashes};
pub use publisher_header::with_publisher;
pub use record::{
    Headers, RecordPosition, RecordRef, Records, base_timestamp_ms, encoded_records, least_ttl_s, record,
    records,
};
pub use reserved::{
    CONTENT_TYPE, CONTENT_TYPES, IDEMPOTENCY_KEY, Reserved, TTL, content_type_code, content_type_text,
    is_reserved,
};
pub use timestamps::{mark_append_time, with_timestamp};
pub use verify::RECORD_BYTES_MAX;
pub use verify::{
    Verified, verify, verify_extended, verify_extended_publish, verify_records, verify_transactional,
    verify_with,
};
