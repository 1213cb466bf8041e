//! Reads the largest record timestamps of a segment from the statistics in its footer.
use parquet::file::metadata::ParquetMetaDataReader;
use parquet::file::statistics::Statistics;
use xxhash_rust::xxh3::xxh3_64;

use super::schema::Index;
use super::{Manifest, SegmentError};

/// The length and magic number after a footer's metadata.
const TAIL_LEN: usize = 8;

/// A topic id and partition, a first and an end offset, and an upper bound of their timestamps.
pub type RowGroupSpan = ((u64, u16), u64, u64, i64);

impl Manifest {
    /// Returns a span for each partition in each row group. `footer` is the file from `footer_at` on.
    ///
    /// Without an intact footer, the bounds are `i64::MAX`.
    #[must_use]
    pub fn time_spans(&self, footer: &[u8]) -> Vec<RowGroupSpan> {
        let (bounds, mut spans) = (self.timestamp_bounds(footer).unwrap_or_default(), Vec::new());
        for range in self.partitions.iter().filter(|range| range.count > 0) {
            let rows = [range.row, range.row + u64::from(range.count) - 1];
            let [Some(first), Some(last)] = rows.map(|row| self.group_of(row)) else { continue };
            let (groups, mut start) = (&self.groups[first..=last], range.first);
            let ends = groups.iter().skip(1).map(|next| next.first).chain([range.last + 1]);
            for (group, end) in groups.iter().zip(ends) {
                let bound_ms = bounds.get(group.ordinal as usize).copied().unwrap_or(i64::MAX);
                spans.push(((range.topic_id, range.partition), start, end, bound_ms));
                start = end;
            }
        }
        spans
    }

    fn timestamp_bounds(&self, footer: &[u8]) -> Result<Vec<i64>, SegmentError> {
        if footer.len() < TAIL_LEN || xxh3_64(footer) != self.footer_sum {
            return Err(SegmentError::new("footer checksum mismatch"));
        }
        let metadata = ParquetMetaDataReader::decode_metadata(&footer[..footer.len() - TAIL_LEN])?;
        let bounds = metadata.row_groups().iter().map(|group| {
            match group.columns().get(Index::CreateTime as usize)?.statistics()? {
                Statistics::Int64(values) => values.max_opt().copied(),
                _ => None,
            }
        });
        Ok(bounds.map(|bound_ms| bound_ms.unwrap_or(i64::MAX)).collect())
    }
}
