//! Converts between ordinary log entries and compacted ones, whose batches have offset gaps.

use crate::batch::{self, BatchError, Builder, Producer, RecordRef};
use crate::disk::verify_all;
use crate::envelope::{Envelope, ENVELOPE_LEN};
use crate::problem::{Code, Problem};

/// Verifies a log entry and returns it without its obsolete records. The result is empty if no
/// record is left, and `None` if the entry stays as it is.
pub(crate) fn compact_entry(
    entry: &[u8],
    is_obsolete: impl Fn(&Envelope, &RecordRef<'_>) -> bool,
) -> Result<Option<Vec<u8>>, Problem> {
    let (envelope, length) = verify_all(entry)?;
    let batch = batch::remove_records(&entry[ENVELOPE_LEN..length], |record| is_obsolete(&envelope, record))
        .map_err(|error| Problem::new(Code::LogDamaged, error.to_string()))?;
    Ok(batch.map(|batch| {
        let mut out = Vec::new();
        if !batch.is_empty() {
            envelope.write_into(&batch, &mut out);
        }
        out
    }))
}

/// An uncompressed batch of consecutive records, with its envelope and base offset.
pub(crate) type Run = (Envelope, u64, Vec<u8>);

/// Splits a compacted batch at its gaps, so that readers see only ordinary batches.
pub(crate) fn expand(envelope: &Envelope, bytes: &[u8]) -> Result<Vec<Run>, BatchError> {
    let (mut scratch, mut builder, mut runs) = (Vec::new(), Builder::new(), Vec::new());
    let records = batch::records(bytes, &mut scratch)?;
    let header = *records.header();
    let mut finish = |builder: &mut Builder, base: i64| {
        let sequence = header.base_sequence.wrapping_add((base - header.base_offset) as i32) & i32::MAX;
        let producer = Producer { id: header.producer_id, epoch: header.producer_epoch, sequence };
        let mut batch = Vec::new();
        builder.finish_into(&mut batch, base, header.leader_epoch, (producer.id >= 0).then_some(producer));
        runs.push((Envelope { records_count: builder.count(), ..*envelope }, base as u64, batch));
        builder.clear();
    };
    let mut base = 0;
    for record in records {
        let record = record?;
        if !builder.is_empty() {
            if record.offset == base + i64::from(builder.count()) && builder.push_copy(&record).is_ok() {
                continue;
            }
            finish(&mut builder, base);
        }
        base = record.offset;
        builder.push_copy(&record)?;
    }
    finish(&mut builder, base);
    Ok(runs)
}
