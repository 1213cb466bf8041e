//! Converts the body of an import request to log entries, and appends them.
//!
//! An import is `POST /v1/topics/NAME/messages?partition=N` with the content type
//! `application/vnd.sprawl.import+msgpack`. It is routed, throttled and acknowledged like a publish. The body
//! is MessagePack, which a Python copier encodes in one native call:
//!
//! ```text
//! [expected end, start offset, end offset, codec, [[offset, timestamp ms, key, value, headers], ...]]
//! ```
//!
//! The codec is Kafka's number of the compression to store. Offsets ascend, and the list may be empty. The
//! key, the value and the headers may be nil, and a header is `[name, value]`. See
//! `docs/design/kafka.md#mirror-topics`.

mod append;
mod entries;
mod msgpack;
mod origins;
pub mod times;

pub use entries::ImportEntry;
pub use origins::Origins;

use crate::batch::{Codec, Record};
use crate::limits::{IMPORT_OFFSETS_MAX, IMPORT_RECORDS_MAX};
use crate::log::{Config, OUTCOME_HEADER};
use crate::problem::{Code, Problem};
use crate::publisher::is_publisher_header;
use entries::EntryWriter;
use msgpack::Reader;
use times::Times;

/// The highest end offset. It leaves room for the publishes that follow a promotion.
const END_OFFSET_MAX: u64 = 1 << 60;

/// A validated import request for one partition.
pub struct Import {
    /// The end offset that the partition must have.
    pub expected_end: u64,
    /// The source's log start offset.
    pub start_offset: u64,
    /// The partition's end offset afterwards.
    pub end_offset: u64,
    /// The entries, which cover every offset from `expected_end` to `end_offset`.
    pub entries: Vec<ImportEntry>,
    /// The origins that its dead letters and history records name.
    pub origins: Origins,
}

fn invalid(detail: String) -> Problem {
    Problem::new(Code::InvalidBatch, detail)
}

impl Import {
    /// Parses a request body for a topic with the settings `config`.
    ///
    /// # Errors
    /// `invalid_batch`, `too_large`, or `unsupported_media_type` for an unknown codec.
    pub fn parse(body: &[u8], config: &Config, now_ns: i64) -> Result<Self, Problem> {
        let mut reader = Reader::new(body);
        reader.tuple(5, "the request")?;
        let mut import = Self {
            expected_end: reader.integer("expected_end")?,
            start_offset: reader.integer("start_offset")?,
            end_offset: reader.integer("end_offset")?,
            entries: Vec::new(),
            origins: Origins::default(),
        };
        import.check_offsets()?;
        let codec = Codec::from_number(reader.integer("compression")?)?;
        let count = reader.array("records")?;
        if count > IMPORT_RECORDS_MAX {
            let detail = format!("{count} records exceed import_records_max {IMPORT_RECORDS_MAX}");
            return Err(Problem::new(Code::TooLarge, detail));
        }
        let mut writer = EntryWriter::new(import.expected_end, codec, config.uses_append_time());
        for _ in 0..count {
            reader.tuple(5, "a record")?;
            let offset = reader.integer("offset")?;
            let (next, end) = (writer.next_offset(), import.end_offset);
            if !(next..end).contains(&offset) {
                return Err(invalid(format!("offset {offset} must be at least {next} and below {end}")));
            }
            copy_record(&mut reader, offset, config, now_ns, &mut writer, &mut import.origins)
                .map_err(|it| Problem::new(it.code, format!("record at offset {offset}: {}", it.detail)))?;
        }
        reader.finish()?;
        import.entries = writer.finish(import.end_offset)?;
        Ok(import)
    }

    fn check_offsets(&self) -> Result<(), Problem> {
        let Self { expected_end, start_offset, end_offset, .. } = *self;
        if !(expected_end.max(start_offset)..=END_OFFSET_MAX).contains(&end_offset) {
            return Err(invalid(format!(
                "end_offset {end_offset} must be at least expected_end {expected_end} and start_offset \
                 {start_offset}, and at most {END_OFFSET_MAX}"
            )));
        }
        let count = end_offset - expected_end;
        if count > IMPORT_OFFSETS_MAX {
            let detail = format!("{count} offsets exceed import_offsets_max {IMPORT_OFFSETS_MAX}");
            return Err(Problem::new(Code::TooLarge, detail));
        }
        Ok(())
    }
}

/// Reads the fields after a record's offset, and adds the record to `writer`.
fn copy_record(
    reader: &mut Reader<'_>,
    offset: u64,
    config: &Config,
    now_ns: i64,
    writer: &mut EntryWriter,
    origins: &mut Origins,
) -> Result<(), Problem> {
    let mut record = Record {
        timestamp_ms: reader.integer("timestamp")?,
        key: reader.nullable_bytes("key")?,
        value: reader.nullable_bytes("value")?,
        ..Record::default()
    };
    let count = if reader.skip_nil() { 0 } else { reader.array("headers")? };
    let own_headers = reader.clone().valid_headers(count);
    let (mut times, mut subscription, mut source, mut has_outcome) = (None, None, None, false);
    for index in 0..count {
        let (name, value) = reader.header()?;
        if index == 0 {
            times = Times::parse(name, value);
        }
        match name {
            b"dead-letter-subscription" => subscription = value,
            b"dead-letter-topic" => source = value,
            OUTCOME_HEADER => has_outcome = true,
            _ => {}
        }
    }
    match subscription.zip(source) {
        Some((subscription, source)) => origins.add_dead_letter(subscription, source),
        None if has_outcome => origins.add_history_record(record.value.unwrap_or_default()),
        None => origins.has_other_records = true,
    }
    if !config.may_have_compacted() {
        record.ttl_s = times.and_then(|times| times.ttl_s(now_ns, config.ttl_s > 0));
    }
    let delay = times.and_then(Times::delay_value);
    // The importer could name any publisher, and those of the source mean nothing in this cluster.
    let others = own_headers
        .skip(times.is_some().into())
        .filter(|(name, value)| !is_publisher_header(name, value.unwrap_or_default()));
    let headers = delay.as_deref().map(|value| (&b""[..], Some(value))).into_iter().chain(others);
    writer.push(offset, &record, headers).map_err(|error| Problem::new(error.code, error.reason))
}
