//! Groups imported records into batches, and covers the offsets between batches with gap entries.
//!
//! A batch's checksum proves that no record inside it was lost, so the gaps inside need no entries. A gap
//! entry is a control batch without records. Readers treat both kinds of gap as hidden offsets.

use crate::batch::{self, BatchError, Builder, Codec, RECORD_BYTES_MAX, Record};
use crate::envelope::{FLAG_CONTROL, FLAG_IMPORTED, FLAG_PLAIN, FLAG_TRANSACTIONAL};
use crate::limits::BATCH_RECORDS_MAX;
use crate::problem::Code;
use crate::publisher::is_job_id_header;

/// The uncompressed size at which a batch ends.
const BATCH_BYTES: usize = 256 * 1024;
/// The bytes that each gap inside a batch adds to its window's index.
const GAP_INDEX_BYTES: usize = 48;

/// A batch that starts and ends with a record, or a gap entry.
pub struct ImportEntry {
    /// The encoded batch.
    pub batch: Vec<u8>,
    /// Its envelope's flags.
    pub flags: u16,
    /// The number of offsets that it covers.
    pub offsets: u32,
    /// The number of them that have a record.
    pub records: u32,
    /// The TTL of every record, or `None` for the topic's.
    pub ttl_s: Option<u32>,
    /// Whether a record has the header `sprawl-job-id`.
    pub has_job_id_headers: bool,
}

pub(super) struct EntryWriter {
    entries: Vec<ImportEntry>,
    codec: Codec,
    uses_append_time: bool,
    /// The open batch, its base offset, and the number of gaps inside it.
    builder: Builder,
    base: u64,
    gaps: usize,
    /// Whether a record of the open batch may have a delay header.
    may_have_delay: bool,
    has_job_id_headers: bool,
    /// The own TTL of every record of the open batch. An entry expires as a whole.
    ttl_s: Option<u32>,
}

impl EntryWriter {
    pub fn new(base: u64, codec: Codec, uses_append_time: bool) -> Self {
        let (entries, builder) = (Vec::new(), Builder::new());
        Self {
            entries,
            codec,
            uses_append_time,
            builder,
            base,
            gaps: 0,
            may_have_delay: false,
            has_job_id_headers: false,
            ttl_s: None,
        }
    }

    /// Returns the lowest offset that the next record may have.
    pub fn next_offset(&self) -> u64 {
        self.base + u64::from(self.builder.next_delta())
    }

    /// Adds a record. After an error, the writer must be discarded.
    pub fn push<'h>(
        &mut self,
        offset: u64,
        record: &Record<'_>,
        headers: impl Iterator<Item = (&'h [u8], Option<&'h [u8]>)> + Clone,
    ) -> Result<(), BatchError> {
        let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let (mut size, mut may_have_delay) = (length(record.key) + length(record.value), false);
        let mut has_job_id = false;
        for (name, value) in headers.clone() {
            size += 2 + name.len() + length(value);
            may_have_delay |= name.is_empty();
            has_job_id |= is_job_id_header(name);
        }
        if record.ttl_s != self.ttl_s || !self.fits_batch(offset, record.timestamp_ms, size) {
            self.advance_to(offset)?;
            self.ttl_s = record.ttl_s;
        } else if offset > self.next_offset() {
            self.builder.skip((offset - self.next_offset()) as u32);
            self.gaps += 1;
        }
        self.may_have_delay |= may_have_delay;
        self.has_job_id_headers |= has_job_id;
        self.builder.push_extended(record, headers)?;
        if self.builder.encoded_len() > RECORD_BYTES_MAX {
            return Err(BatchError::new(Code::TooLarge, 0, format!("it exceeds {RECORD_BYTES_MAX} bytes")));
        }
        Ok(())
    }

    /// Returns the entries for all offsets below `end`.
    pub fn finish(mut self, end: u64) -> Result<Vec<ImportEntry>, BatchError> {
        self.advance_to(end)?;
        Ok(self.entries)
    }

    fn fits_batch(&self, offset: u64, timestamp_ms: i64, size: usize) -> bool {
        let delta_ms = timestamp_ms.checked_sub(self.builder.base_timestamp_ms());
        !self.builder.is_empty()
            && offset - self.base < BATCH_RECORDS_MAX as u64
            && self.builder.encoded_len() + size <= BATCH_BYTES
            && delta_ms.is_some_and(|delta_ms| delta_ms == 0 || !self.uses_append_time)
    }

    /// Ends the open batch, and adds gap entries up to `offset`.
    fn advance_to(&mut self, offset: u64) -> Result<(), BatchError> {
        if !self.builder.is_empty() {
            self.end_batch()?;
        }
        while self.base < offset {
            let count = i32::try_from(offset - self.base).unwrap_or(i32::MAX);
            let (flags, offsets) = (FLAG_IMPORTED | FLAG_TRANSACTIONAL | FLAG_CONTROL, count as u32);
            self.entries.push(ImportEntry {
                batch: batch::encode_gap(count),
                flags,
                offsets,
                records: 0,
                ttl_s: None,
                has_job_id_headers: false,
            });
            self.base += u64::from(offsets);
        }
        Ok(())
    }

    fn end_batch(&mut self) -> Result<(), BatchError> {
        let mut batch = Vec::new();
        if self.codec != Codec::None {
            self.builder.compress_into(self.codec, &mut batch, 0, 0, None)?;
        }
        // Windows end by their log size, so compression must not let the index outgrow the data.
        if batch.len() <= self.gaps * GAP_INDEX_BYTES {
            batch.clear();
            self.builder.finish_into(&mut batch, 0, 0, None);
        }
        let has_job_id_headers = std::mem::take(&mut self.has_job_id_headers);
        let is_plain = !(self.may_have_delay || has_job_id_headers || self.ttl_s.is_some());
        self.entries.push(ImportEntry {
            batch,
            has_job_id_headers,
            flags: FLAG_IMPORTED | if is_plain { FLAG_PLAIN } else { 0 },
            offsets: self.builder.next_delta(),
            records: self.builder.count(),
            ttl_s: self.ttl_s,
        });
        (self.base, self.gaps, self.may_have_delay) = (self.next_offset(), 0, false);
        self.builder.clear();
        Ok(())
    }
}
