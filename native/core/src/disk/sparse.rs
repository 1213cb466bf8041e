//! Sparse fragments: log values from which the entries of dropped slots were removed.
//!
//! [`reshape`] removes ranges, or restores batches that an older version pruned, while covering the
//! same LSN range. Every kept envelope keeps its bytes and LSN. A sparse fragment and each of its
//! runs start and end on envelope boundaries.
use super::fragment::{self, Fragment, FRAGMENT_HEADER_LEN};
use super::{u32_at, u64_at, Corruption, VERSION};
use crate::envelope::Envelope;
use crate::limits::{DISK_VALUE_BYTES_MAX, SLOTS_COUNT};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Version byte of a sparse fragment.
const SPARSE: u8 = 3;
/// Offset of the run table. It follows the fragment header and a checksum over header and table.
const TABLE_AT: usize = FRAGMENT_HEADER_LEN + 8;
const RUN_LEN: usize = 8;
/// Longer runs are stored as ordinary fragments, where the unused part of the last LMDB page is
/// negligible.
const RUN_BYTES_MAX: usize = DISK_VALUE_BYTES_MAX / 2;

/// One bit for each slot; bit 0 of byte 0 is slot 0.
pub type SlotBits = [u8; SLOTS_COUNT / 8];

/// Returns whether the bit for `slot` is set.
#[must_use]
pub fn has_slot(slots: &SlotBits, slot: u16) -> bool {
    slots.get(usize::from(slot / 8)).is_some_and(|bits| bits >> (slot % 8) & 1 == 1)
}

/// A sparse fragment: runs of complete envelopes separated by pruned gaps.
#[derive(Clone, Copy, Debug)]
pub struct Sparse<'a> {
    /// First position.
    pub lsn: u64,
    /// Position after the last.
    pub end: u64,
    table: &'a [u8],
    bytes: &'a [u8],
}

impl<'a> Sparse<'a> {
    /// Parses a sparse fragment. Returns `None` for another kind of value, or a corrupt header or
    /// run table.
    #[must_use]
    pub fn parse(key: &[u8], value: &'a [u8]) -> Option<Self> {
        let lsn = u64::from_be_bytes(key.try_into().ok()?);
        let head = value.first_chunk::<TABLE_AT>().filter(|head| head[0] == SPARSE)?;
        let (table, bytes) = value[TABLE_AT..].split_at_checked((u32_at(head, 0) >> 8) as usize * RUN_LEN)?;
        let end = lsn.checked_add(u64::from(u32_at(head, 4))).filter(|&end| i64::try_from(end).is_ok())?;
        if u64_at(head, 8) != lsn || lsn == end || checksum(head, table) != u64_at(head, FRAGMENT_HEADER_LEN)
        {
            return None;
        }
        let (mut free, mut taken) = (0, 0);
        for run in table.chunks_exact(RUN_LEN) {
            let (begin, total) = (u64::from(u32_at(run, 0)), u64::from(u32_at(run, 4)));
            if begin < free || total <= taken {
                return None;
            }
            (free, taken) = (begin + total - taken, total);
        }
        (free <= end - lsn && taken == bytes.len() as u64).then_some(Self { lsn, end, table, bytes })
    }

    /// Returns the first LSN and the bytes of each run.
    pub fn runs(&self) -> impl Iterator<Item = (u64, &'a [u8])> + '_ {
        (0..self.table.len() / RUN_LEN).map(|at| {
            let (lsn, range) = self.run(at);
            (lsn, &self.bytes[range])
        })
    }

    /// Returns the end LSN of the run or gap containing `lsn`, and the offset of that byte in the
    /// value (`None` in a gap).
    #[must_use]
    pub fn at(&self, lsn: u64) -> (u64, Option<usize>) {
        for (begin, range) in (0..self.table.len() / RUN_LEN).map(|at| self.run(at)) {
            let end = begin + range.len() as u64;
            if lsn < begin {
                return (begin, None);
            }
            if lsn < end {
                return (end, Some(TABLE_AT + self.table.len() + range.start + (lsn - begin) as usize));
            }
        }
        (self.end, None)
    }

    fn run(&self, at: usize) -> (u64, Range<usize>) {
        let from = at.checked_sub(1).map_or(0, |before| u32_at(self.table, before * RUN_LEN + 4));
        let lsn = self.lsn + u64::from(u32_at(self.table, at * RUN_LEN));
        (lsn, from as usize..u32_at(self.table, at * RUN_LEN + 4) as usize)
    }
}

fn checksum(head: &[u8], table: &[u8]) -> u64 {
    xxh3_64_with_seed(table, xxh3_64_with_seed(&head[..FRAGMENT_HEADER_LEN], 0))
}

/// The replacement values produced by [`reshape`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reshaped {
    /// LSN and value pairs in ascending order.
    pub values: Vec<(u64, Vec<u8>)>,
    /// Net bytes pruned. Negative if more were restored than pruned.
    pub shed_bytes: i64,
}

/// Rewrites `values`, removing the `dead` ranges within `range` and restoring `fills`.
/// Returns `None` if nothing would change.
///
/// `range` must be aligned to envelopes, and only the first and last value may extend beyond it.
/// `dead` is ascending and also aligned, and may be corrupt. `fills` are envelopes in LSN order.
///
/// # Errors
/// A value or a kept envelope is corrupt, or a fill does not fall in a pruned gap.
pub fn reshape(
    values: &[(&[u8], &[u8])],
    range: &Range<u64>,
    dead: &[(u64, u64)],
    fills: &[(u64, &[u8])],
) -> Result<Option<Reshaped>, Corruption> {
    let Outline { before, spans, after } = Outline::of(values, range)?;
    let mut packer = Packer::default();
    packer.done.values.extend(before);
    let (mut rest, mut is_changed) = (fills, !fills.is_empty());
    for span in &spans {
        match span {
            Span::Cleaned(range) => packer.cleaned(range)?,
            Span::Shed(range) => rest = packer.fill(range, rest)?,
            Span::Bytes(lsn, bytes) => is_changed |= packer.add_live(*lsn, bytes, dead)?,
        }
    }
    if let Some((lsn, _)) = rest.first() {
        return Err(Corruption::new(format!("nothing was pruned at {lsn}")));
    }
    packer.end_run()?;
    packer.end_fragment()?;
    packer.done.values.extend(after);
    Ok(is_changed.then_some(packer.done))
}

enum Span {
    Bytes(u64, Vec<u8>),
    Shed(Range<u64>),
    Cleaned(Range<u64>),
}

/// The contents of some values within an LSN range, plus fragments for the bytes before and after
/// it.
#[derive(Default)]
struct Outline {
    before: Option<(u64, Vec<u8>)>,
    spans: Vec<Span>,
    after: Option<(u64, Vec<u8>)>,
}

impl Outline {
    fn of(values: &[(&[u8], &[u8])], range: &Range<u64>) -> Result<Self, Corruption> {
        let (mut outline, mut at) = (Self::default(), range.start);
        for &(key, value) in values {
            let covered = if let Some(cleaned) = fragment::cleaned(key, value) {
                outline.spans.push(Span::Cleaned(cleaned.clone()));
                cleaned
            } else if let Some(sparse) = Sparse::parse(key, value) {
                outline.add_sparse(&sparse);
                sparse.lsn..sparse.end
            } else {
                outline.add_fragment(&Fragment::parse(key, value)?, range)
            };
            if covered.start != at || covered.is_empty() || covered.end > range.end {
                return Err(Corruption::new(format!(
                    "no log value starts at {at} and ends by {}",
                    range.end
                )));
            }
            at = covered.end;
        }
        if at != range.end {
            return Err(Corruption::new(format!(
                "no log value has the positions from {at} to {}",
                range.end
            )));
        }
        Ok(outline)
    }

    /// Adds a fragment and returns the part of its LSN range that overlaps `range`.
    fn add_fragment(&mut self, fragment: &Fragment<'_>, range: &Range<u64>) -> Range<u64> {
        let inside = fragment.lsn.max(range.start)..fragment.end().min(range.end);
        if inside.is_empty() {
            return inside;
        }
        let (from, to) = ((inside.start - fragment.lsn) as usize, (inside.end - fragment.lsn) as usize);
        if from > 0 {
            let first = fragment.first.filter(|&first| (first as usize) < from);
            self.before = Some(plain(fragment.lsn, first, &fragment.bytes[..from]));
        }
        if to < fragment.bytes.len() {
            self.after = Some(plain(inside.end, Some(0), &fragment.bytes[to..]));
        }
        self.add_bytes(inside.start, &fragment.bytes[from..to]);
        inside
    }

    fn add_sparse(&mut self, sparse: &Sparse<'_>) {
        let mut at = sparse.lsn;
        for (lsn, bytes) in sparse.runs().chain([(sparse.end, &[][..])]) {
            if at < lsn {
                self.spans.push(Span::Shed(at..lsn));
            }
            if !bytes.is_empty() {
                self.add_bytes(lsn, bytes);
            }
            at = lsn + bytes.len() as u64;
        }
    }

    fn add_bytes(&mut self, lsn: u64, bytes: &[u8]) {
        match self.spans.last_mut() {
            Some(Span::Bytes(_, held)) => held.extend_from_slice(bytes),
            _ => self.spans.push(Span::Bytes(lsn, bytes.to_vec())),
        }
    }
}

fn header(version: u8, number: u32, length: u64, lsn: u64) -> Vec<u8> {
    let length = u32::try_from(length).expect("a window has fewer positions");
    [&(number << 8 | u32::from(version)).to_le_bytes()[..], &length.to_le_bytes(), &lsn.to_le_bytes()]
        .concat()
}

fn plain(lsn: u64, first: Option<u32>, bytes: &[u8]) -> (u64, Vec<u8>) {
    let mut value = header(VERSION, first.unwrap_or(fragment::NONE), bytes.len() as u64, lsn);
    value.extend_from_slice(bytes);
    (lsn, value)
}

/// Verifies the envelope at the start of `bytes` and returns it with its length. `lsn` is for
/// errors.
fn checked(lsn: u64, bytes: &[u8]) -> Result<(Envelope, usize), Corruption> {
    let found = Envelope::check(bytes).map_err(|error| Corruption::new(format!("log at {lsn}: {error}")))?;
    found.ok_or_else(|| Corruption::new(format!("log at {lsn}: an envelope is incomplete")))
}

/// Packs envelopes and gaps, supplied in LSN order, into values.
#[derive(Default)]
struct Packer {
    done: Reshaped,
    /// LSN range, run table and bytes of the sparse fragment being built.
    covered: Range<u64>,
    table: Vec<u8>,
    bytes: Vec<u8>,
    /// Adjacent envelopes not yet packed, starting at `run_lsn`.
    run: Vec<u8>,
    run_lsn: u64,
}

impl Packer {
    /// Adds the envelopes outside the `dead` ranges. Returns whether any were omitted.
    fn add_live(&mut self, lsn: u64, bytes: &[u8], dead: &[(u64, u64)]) -> Result<bool, Corruption> {
        let (mut at, before) = (0, self.done.shed_bytes);
        while at < bytes.len() {
            let begin = lsn + at as u64;
            let next = dead.get(dead.partition_point(|(_, end)| *end <= begin));
            if let Some((_, end)) = next.filter(|(start, end)| (*start..*end).contains(&begin)) {
                let length = (end - begin).min((bytes.len() - at) as u64);
                self.add_gap(begin..begin + length)?;
                self.done.shed_bytes += i64::try_from(length).expect("a window is bounded");
                at += length as usize;
            } else {
                let (_, length) = checked(begin, &bytes[at..])?;
                self.keep(begin, &bytes[at..at + length]);
                at += length;
            }
        }
        Ok(self.done.shed_bytes > before)
    }

    /// Adds a pruned gap and the leading `fills` that start in it. Returns the remaining fills.
    fn fill<'a, 'b>(
        &mut self,
        range: &Range<u64>,
        fills: &'a [(u64, &'b [u8])],
    ) -> Result<&'a [(u64, &'b [u8])], Corruption> {
        let (here, rest) = fills.split_at(fills.iter().take_while(|(lsn, _)| *lsn < range.end).count());
        let mut at = range.start;
        for &(lsn, bytes) in here {
            let end = lsn + bytes.len() as u64;
            if lsn < at || end > range.end || checked(lsn, bytes)?.1 != bytes.len() {
                return Err(Corruption::new(format!(
                    "no batch of {} bytes was pruned at {lsn}",
                    bytes.len()
                )));
            }
            self.add_gap(at..lsn)?;
            self.keep(lsn, bytes);
            self.done.shed_bytes -= i64::try_from(bytes.len()).expect("an envelope is bounded");
            at = end;
        }
        self.add_gap(at..range.end)?;
        Ok(rest)
    }

    fn keep(&mut self, lsn: u64, envelope: &[u8]) {
        if self.run.is_empty() {
            self.run_lsn = lsn;
        }
        self.run.extend_from_slice(envelope);
    }

    fn add_gap(&mut self, range: Range<u64>) -> Result<(), Corruption> {
        if !range.is_empty() {
            self.end_run()?;
            self.cover(range);
        }
        Ok(())
    }

    fn cleaned(&mut self, range: &Range<u64>) -> Result<(), Corruption> {
        self.end_run()?;
        self.end_fragment()?;
        let value = header(fragment::CLEANED, 0, range.end - range.start, range.start);
        self.done.values.push((range.start, value));
        Ok(())
    }

    fn cover(&mut self, range: Range<u64>) {
        self.covered = if self.covered.is_empty() { range } else { self.covered.start..range.end };
    }

    fn end_run(&mut self) -> Result<(), Corruption> {
        let run = std::mem::take(&mut self.run);
        if run.is_empty() {
            return Ok(());
        }
        let size = TABLE_AT + self.table.len() + RUN_LEN + self.bytes.len() + run.len();
        if run.len() > RUN_BYTES_MAX || size > DISK_VALUE_BYTES_MAX {
            self.end_fragment()?;
        }
        if run.len() > RUN_BYTES_MAX {
            return self.cut(self.run_lsn, &run);
        }
        self.cover(self.run_lsn..self.run_lsn + run.len() as u64);
        self.bytes.extend_from_slice(&run);
        self.table.extend_from_slice(&((self.run_lsn - self.covered.start) as u32).to_le_bytes());
        self.table.extend_from_slice(&(self.bytes.len() as u32).to_le_bytes());
        Ok(())
    }

    fn end_fragment(&mut self) -> Result<(), Corruption> {
        let Range { start, end } = std::mem::take(&mut self.covered);
        let (table, bytes) = (std::mem::take(&mut self.table), std::mem::take(&mut self.bytes));
        if start == end {
            return Ok(());
        }
        if bytes.len() as u64 == end - start {
            return self.cut(start, &bytes);
        }
        let head = header(SPARSE, (table.len() / RUN_LEN) as u32, end - start, start);
        let sum = checksum(&head, &table).to_le_bytes();
        self.done.values.push((start, [&head[..], &sum, &table, &bytes].concat()));
        Ok(())
    }

    /// Emits `bytes` as ordinary fragments.
    fn cut(&mut self, lsn: u64, bytes: &[u8]) -> Result<(), Corruption> {
        for pair in fragment::cut(lsn, &[bytes])? {
            self.done.values.push((u64::from_be_bytes(super::field(&pair.key, 0)), pair.value.to_vec()));
        }
        Ok(())
    }
}
