//! Log fragments: the values of the `log` database, each keyed by its first LSN.
use super::slice_stream::Stream;
use super::{field, pairs, u32_at, u64_at, Corruption, Pair, VERSION};
use crate::arena::Chunk;
use crate::limits::DISK_VALUE_BYTES_MAX;
use std::ops::Range;
use std::sync::Arc;

/// Size of a fragment header.
pub const FRAGMENT_HEADER_LEN: usize = 16;
/// Maximum log bytes per fragment.
pub const FRAGMENT_BYTES_MAX: usize = DISK_VALUE_BYTES_MAX - FRAGMENT_HEADER_LEN;
/// Sentinel for "no envelope starts in this fragment".
pub(super) const NONE: u32 = 0xff_ffff;
/// Version byte of a header-only value, which marks an LSN range as removed by the log cleaner.
pub(super) const CLEANED: u8 = 2;

/// The log bytes stored in one LMDB value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment<'a> {
    /// Position of the first byte.
    pub lsn: u64,
    /// Offset in `bytes` of the first envelope that starts in this fragment.
    pub first: Option<u32>,
    /// The log bytes. Fragment boundaries need not align with envelopes.
    pub bytes: &'a [u8],
}

impl<'a> Fragment<'a> {
    /// Parses a fragment and validates its header. The log bytes are covered by envelope checksums
    /// and are not checked here.
    pub fn parse(key: &[u8], value: &'a [u8]) -> Result<Self, Corruption> {
        let Ok(key) = <[u8; 8]>::try_from(key) else {
            return Err(Corruption::new(format!("key of a log value has {} bytes, not 8", key.len())));
        };
        let lsn = u64::from_be_bytes(key);
        let corruption = |what: String| Err(Corruption::new(format!("log value at {lsn}: {what}")));
        let Some(head) = value.first_chunk::<FRAGMENT_HEADER_LEN>() else {
            return corruption(format!(
                "{} bytes are less than a header of {FRAGMENT_HEADER_LEN}",
                value.len()
            ));
        };
        if head[0] != VERSION {
            return corruption(format!("version {} is not {VERSION}", head[0]));
        }
        let bytes = &value[FRAGMENT_HEADER_LEN..];
        let stated = u32_at(head, 4) as usize;
        if stated != bytes.len() || !(1..=FRAGMENT_BYTES_MAX).contains(&stated) {
            let found = bytes.len();
            return corruption(format!("header length is {stated} and actual length is {found}; both must be equal and 1 to {FRAGMENT_BYTES_MAX}"));
        }
        let own = u64_at(head, 8);
        if own != lsn {
            return corruption(format!("header has a different position, {own}"));
        }
        if lsn > i64::MAX as u64 {
            return corruption("position must be below 2^63".into());
        }
        let [a, b, c] = field(head, 1);
        let first = u32::from_le_bytes([a, b, c, 0]);
        if first != NONE && first as usize >= stated {
            return corruption(format!("its first envelope begins at {first} of {stated} bytes"));
        }
        Ok(Self { lsn, first: (first != NONE).then_some(first), bytes })
    }

    /// Returns the suffix starting at `lsn`, which must be an envelope boundary.
    #[must_use]
    pub fn from(self, lsn: u64) -> Self {
        assert!(self.lsn <= lsn && lsn < self.end(), "{lsn} is outside of the fragment at {}", self.lsn);
        Self { lsn, first: Some(0), bytes: &self.bytes[(lsn - self.lsn) as usize..] }
    }

    /// Position after the last byte.
    pub fn end(&self) -> u64 {
        self.lsn + self.bytes.len() as u64
    }
}

/// Returns the LSN range that a value marks as cleaned, or `None` if it is not a valid
/// cleaned-range marker.
#[must_use]
pub fn cleaned(key: &[u8], value: &[u8]) -> Option<Range<u64>> {
    let lsn = u64::from_be_bytes(key.try_into().ok()?);
    let head = <&[u8; FRAGMENT_HEADER_LEN]>::try_from(value).ok()?;
    let end = lsn.checked_add(u64::from(u32_at(head, 4)))?;
    let holds = head[..4] == [CLEANED, 0, 0, 0] && u64_at(head, 8) == lsn && i64::try_from(end).is_ok();
    (holds && lsn < end).then_some(lsn..end)
}

/// Splits log bytes starting at `lsn` into fragments. `parts` must hold one or more complete
/// envelopes.
///
/// Each fragment records where its first envelope starts, so a scan can resynchronize after
/// corruption. All values share one allocation.
pub fn cut(lsn: u64, parts: &[&[u8]]) -> Result<Vec<Pair>, Corruption> {
    let total: u64 = parts.iter().map(|part| part.len() as u64).sum();
    if total == 0 || lsn.checked_add(total).is_none_or(|end| end > i64::MAX as u64) {
        return Err(Corruption::new(format!(
            "cannot split {total} log bytes at position {lsn} into fragments"
        )));
    }
    let end = lsn + total;
    let count = total.div_ceil(FRAGMENT_BYTES_MAX as u64) as usize;
    let mut out = Vec::with_capacity(total as usize + count * FRAGMENT_HEADER_LEN);
    let mut placed = Vec::with_capacity(count);
    let (mut source, mut walker, mut scratch) = (Stream::new(parts), Stream::new(parts), Vec::new());
    let (mut at, mut boundary) = (lsn, lsn);
    while at < end {
        let length = (end - at).min(FRAGMENT_BYTES_MAX as u64) as usize;
        let after = at + length as u64;
        let first = if boundary < after { (boundary - at) as u32 } else { NONE };
        while boundary < after {
            let (_, size) = walker.envelope(boundary, &mut scratch)?;
            walker.advance(size as u64);
            boundary += size as u64;
        }
        let value = out.len()..out.len() + FRAGMENT_HEADER_LEN + length;
        out.extend_from_slice(&(first << 8 | u32::from(VERSION)).to_le_bytes());
        out.extend_from_slice(&(length as u32).to_le_bytes());
        out.extend_from_slice(&at.to_le_bytes());
        while out.len() < value.end {
            let run = source.run();
            let take = run.len().min(value.end - out.len());
            out.extend_from_slice(&run[..take]);
            source.advance(take as u64);
        }
        placed.push((at.to_be_bytes().to_vec(), value));
        at = after;
    }
    Ok(pairs(&Arc::new(Chunk::filled(out)), placed))
}
