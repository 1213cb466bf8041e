//! Recovery scan: classifies the on-disk log into valid, corrupt and torn ranges.
//!
//! The caller feeds values in key order and receives events whose ranges cover the log without
//! gaps. After corruption, the scan resumes where the envelope length or batch length points, if a
//! valid envelope starts there. Otherwise it resumes at the first envelope boundary recorded by a
//! later fragment. It never searches batch contents for an envelope, because a client could forge
//! one.
//!
//! At most two envelopes are buffered, and a length contradicted by two later fragments is rejected
//! at once, so each byte is hashed only a few times.
use super::fragment::{self, Fragment};
use super::sparse::Sparse;
use super::window::verify_all;
use super::{u32_at, Corruption};
use crate::envelope::{Envelope, ENVELOPE_BYTES_MAX, ENVELOPE_LEN};
use std::collections::VecDeque;
use std::ops::Range;

/// Unverified fields read from the header of a corrupt envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The topic.
    pub topic_id: u64,
    /// The partition.
    pub partition: u16,
    /// Offset of the first record.
    pub base: u64,
    /// Records in the batch.
    pub records: u32,
}

/// A scan result. Ranges are half-open LSN ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Verified envelopes. The range ends on an envelope boundary.
    Whole {
        /// First position.
        start: u64,
        /// Position after the last.
        end: u64,
    },
    /// A corrupt range that must be excluded from reads.
    Corrupt {
        /// First position.
        start: u64,
        /// LSN of the next envelope.
        end: u64,
        /// Why validation failed.
        reason: String,
        /// The envelope's unverified header fields, if readable.
        claim: Option<Claim>,
    },
    /// Bytes missing from the database. A `Corrupt` event that covers them follows.
    Hole {
        /// First position.
        start: u64,
        /// Where the next value begins.
        end: u64,
    },
    /// A range that the log cleaner removed.
    Cleaned {
        /// First position.
        start: u64,
        /// LSN of the next envelope.
        end: u64,
    },
    /// Verified envelopes, with gaps where batches were pruned because other nodes store them.
    Sparse {
        /// First position.
        start: u64,
        /// LSN of the next envelope.
        end: u64,
    },
    /// A malformed LMDB value. Other events report the log bytes lost with it.
    Value {
        /// The LSN in the value's key.
        start: u64,
        /// Position after its bytes.
        end: u64,
        /// Why validation failed.
        reason: String,
    },
    /// A torn write after the last valid envelope, which the caller should truncate.
    Torn {
        /// First position.
        start: u64,
        /// End of the log.
        end: u64,
        /// Why validation failed.
        reason: String,
        /// The envelope's unverified header fields, if readable.
        claim: Option<Claim>,
    },
}

/// A buffered fragment's LSN range and the first envelope boundary that it records.
struct FragmentBounds {
    lsn: u64,
    end: u64,
    first: Option<u64>,
    is_met: bool,
}

struct CorruptRange {
    from: u64,
    reason: String,
    claim: Option<Claim>,
    /// Candidate end LSNs, taken from the corrupt envelope's length fields.
    ends: Vec<u64>,
}

/// An incremental scanner that starts at an envelope boundary.
pub struct Scan {
    /// LSN at which the scan started.
    begin: u64,
    /// LSN of the next expected byte.
    next: u64,
    /// Highest end LSN of any value so far, valid or not.
    seen: u64,
    /// Position of `held[done]`.
    at: u64,
    held: Vec<u8>,
    done: usize,
    marks: VecDeque<FragmentBounds>,
    lost: Option<CorruptRange>,
    run: u64,
    /// The cleaned range declared by the last value. It is unconfirmed until the next value, which
    /// may start earlier.
    cleaned: Option<Range<u64>>,
    verify_batches: bool,
    batches: u64,
    records: u64,
}

impl Scan {
    /// A scan that begins at `first_lsn`; `verify_batches` checks each batch's CRC32C too.
    pub fn new(first_lsn: u64, verify_batches: bool) -> Self {
        Self {
            begin: first_lsn,
            next: first_lsn,
            seen: first_lsn,
            at: first_lsn,
            held: Vec::new(),
            done: 0,
            marks: VecDeque::new(),
            lost: None,
            run: first_lsn,
            cleaned: None,
            verify_batches,
            batches: 0,
            records: 0,
        }
    }

    /// Returns the number of valid envelopes scanned.
    pub fn batches(&self) -> u64 {
        self.batches
    }

    /// Returns the number of records in the valid envelopes.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Scans the next value. Calls `whole` with the LSN, header and bytes of each valid envelope.
    pub fn feed(
        &mut self,
        key: &[u8],
        value: &[u8],
        events: &mut Vec<Event>,
        mut whole: impl FnMut(u64, &Envelope, &[u8]),
    ) {
        self.end_cleaned(<[u8; 8]>::try_from(key).ok().map(u64::from_be_bytes), events);
        let cleaned = fragment::cleaned(key, value);
        if let Some(range) = cleaned.filter(|range| range.start >= self.next) {
            self.end_before(range.start, events, &mut whole);
            self.cleaned = Some(range);
            return;
        }
        if let Some(sparse) = Sparse::parse(key, value).filter(|sparse| sparse.lsn >= self.next) {
            self.end_before(sparse.lsn, events, &mut whole);
            return self.scan_sparse(&sparse, events, &mut whole);
        }
        let fragment = match Fragment::parse(key, value) {
            Ok(fragment) if fragment.lsn >= self.next => fragment,
            // The first fragment may start before the scan, because a window can end mid-fragment.
            Ok(fragment) if self.next == self.begin && fragment.end() > self.begin => {
                fragment.from(self.begin)
            }
            refused => {
                let reason = match refused {
                    Ok(fragment) => format!("log value at {} begins before {}", fragment.lsn, self.next),
                    Err(corruption) => corruption.reason,
                };
                let start = <[u8; 8]>::try_from(key).map_or(self.next, u64::from_be_bytes);
                let size =
                    value.len().saturating_sub(super::FRAGMENT_HEADER_LEN).min(super::FRAGMENT_BYTES_MAX);
                let end = start.saturating_add(size as u64);
                if i64::try_from(start).is_ok() {
                    self.seen = self.seen.max(end);
                }
                events.push(Event::Value { start, end, reason });
                return;
            }
        };
        if fragment.lsn > self.next {
            self.walk(true, events, &mut whole);
            self.skip_hole(fragment.lsn, events);
        }
        self.held.drain(..self.done);
        self.done = 0;
        self.held.extend_from_slice(fragment.bytes);
        self.next = fragment.end();
        self.seen = self.seen.max(self.next);
        let first = fragment.first.map(|first| fragment.lsn + u64::from(first));
        self.marks.push_back(FragmentBounds { lsn: fragment.lsn, end: fragment.end(), first, is_met: false });
        self.walk(false, events, &mut whole);
        self.emit_valid_range(events);
    }

    /// Ends the scan and reports any trailing bytes as torn.
    pub fn finish(&mut self, events: &mut Vec<Event>, mut whole: impl FnMut(u64, &Envelope, &[u8])) {
        self.end_cleaned(None, events);
        self.walk(true, events, &mut whole);
        if self.seen > self.next {
            self.skip_hole(self.seen, events);
        }
        self.emit_valid_range(events);
        if let Some(lost) = self.lost.take() {
            self.run = self.next;
            let CorruptRange { from: start, reason, claim, .. } = lost;
            events.push(Event::Torn { start, end: self.next, reason, claim });
        }
    }

    /// Finishes scanning up to a cleaned or sparse value at `start`. No envelope can span that
    /// boundary.
    fn end_before(
        &mut self,
        start: u64,
        events: &mut Vec<Event>,
        whole: &mut impl FnMut(u64, &Envelope, &[u8]),
    ) {
        self.walk(true, events, whole);
        if start > self.next {
            self.skip_hole(start, events);
        }
        self.emit_valid_range(events);
        if let Some(CorruptRange { from, reason, claim, .. }) = self.lost.take() {
            events.push(Event::Corrupt { start: from, end: start, reason, claim });
        }
    }

    /// Verifies each run of a sparse fragment separately. A corrupt range extends to the valid
    /// envelope that its length points to, or else to the end of the run.
    fn scan_sparse(
        &mut self,
        sparse: &Sparse<'_>,
        events: &mut Vec<Event>,
        whole: &mut impl FnMut(u64, &Envelope, &[u8]),
    ) {
        let mut sound = sparse.lsn;
        for (mut lsn, mut bytes) in sparse.runs() {
            while !bytes.is_empty() {
                let length = match self.verified(bytes) {
                    Ok((envelope, length)) => {
                        whole(lsn, &envelope, &bytes[..length]);
                        self.batches += 1;
                        self.records += u64::from(envelope.records_count);
                        length
                    }
                    Err(Corruption { reason }) => {
                        let stated =
                            bytes.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
                        let is_right = bytes.get(stated..).is_some_and(|rest| self.verified(rest).is_ok());
                        let length = if is_right { stated } else { bytes.len() };
                        events.extend((sound < lsn).then_some(Event::Sparse { start: sound, end: lsn }));
                        sound = lsn + length as u64;
                        events.push(Event::Corrupt { start: lsn, end: sound, reason, claim: None });
                        length
                    }
                };
                (lsn, bytes) = (lsn + length as u64, &bytes[length..]);
            }
        }
        events.extend((sound < sparse.end).then_some(Event::Sparse { start: sound, end: sparse.end }));
        self.reset_buffer(sparse.end);
        self.seen = self.seen.max(sparse.end);
        self.run = sparse.end;
    }

    /// Verifies the complete envelope at the start of `bytes` and returns it with its length.
    fn verified(&self, bytes: &[u8]) -> Result<(Envelope, usize), Corruption> {
        let checked = Envelope::check(bytes).map_err(|error| Corruption::new(error.to_string()))?;
        let (envelope, length) = checked.ok_or_else(|| Corruption::new("envelope is incomplete"))?;
        if self.verify_batches {
            return verify_all(&bytes[..length]);
        }
        Ok((envelope, length))
    }

    /// Emits the pending cleaned range, shortened if the next value's key falls inside it, even if
    /// that value is corrupt.
    fn end_cleaned(&mut self, next: Option<u64>, events: &mut Vec<Event>) {
        let Some(Range { start, end: stated }) = self.cleaned.take() else { return };
        let end = next.filter(|next| (start + 1..stated).contains(next)).unwrap_or(stated);
        if end < stated {
            let reason =
                format!("log value at {start} covers positions up to {stated}, but the next begins at {end}");
            events.push(Event::Value { start, end, reason });
        }
        events.push(Event::Cleaned { start, end });
        self.reset_buffer(end);
        self.seen = self.seen.max(end);
        self.run = end;
    }

    /// Reports the missing bytes up to `to` as a hole and skips them.
    fn skip_hole(&mut self, to: u64, events: &mut Vec<Event>) {
        self.emit_valid_range(events);
        events.push(Event::Hole { start: self.next, end: to });
        let from = self.at;
        let reason = format!("{} bytes at {} are missing", to - self.next, self.next);
        self.lost.get_or_insert(CorruptRange { from, reason, claim: None, ends: Vec::new() }).ends.clear();
        self.reset_buffer(to);
    }

    /// Discards the buffer and continues at `to`.
    fn reset_buffer(&mut self, to: u64) {
        self.held.clear();
        self.done = 0;
        self.marks.clear();
        self.at = to;
        self.next = to;
    }

    fn emit_valid_range(&mut self, events: &mut Vec<Event>) {
        let end = self.lost.as_ref().map_or(self.at, |lost| lost.from);
        if end > self.run {
            events.push(Event::Whole { start: self.run, end });
            self.run = end;
        }
    }

    /// Scans as much of the buffer as possible. `is_end` means that no contiguous bytes follow.
    fn walk(&mut self, is_end: bool, events: &mut Vec<Event>, whole: &mut impl FnMut(u64, &Envelope, &[u8])) {
        loop {
            if self.lost.is_some() {
                if !self.resynchronize(is_end, events) {
                    return;
                }
                continue;
            }
            if self.done == self.held.len() {
                return;
            }
            match self.verify_at(self.at) {
                Ok(Some((envelope, length))) => {
                    self.check_first_boundary(self.at, events);
                    whole(self.at, &envelope, &self.held[self.done..self.done + length]);
                    self.batches += 1;
                    self.records += u64::from(envelope.records_count);
                    self.done += length;
                    self.at += length as u64;
                    self.drop_fragments_before(self.at, events);
                }
                Ok(None) if !is_end => return,
                Ok(None) => self.begin_corrupt_range("envelope is incomplete".into()),
                Err(corruption) => self.begin_corrupt_range(corruption.reason),
            }
        }
    }

    /// Verifies the buffered envelope at `lsn`. Returns `None` if it is incomplete.
    fn verify_at(&self, lsn: u64) -> Result<Option<(Envelope, usize)>, Corruption> {
        let bytes = &self.held[self.done + (lsn - self.at) as usize..];
        let parsed = Envelope::parse(bytes).map_err(|error| Corruption::new(error.to_string()))?;
        let Some((_, length)) = parsed else { return Ok(None) };
        if self.is_contradicted(lsn, lsn + length as u64) {
            let reason = format!("length of {length} bytes overlaps later envelopes");
            return Err(Corruption::new(reason));
        }
        if bytes.len() < length {
            return Ok(None);
        }
        if self.verify_batches {
            return verify_all(&bytes[..length]).map(Some);
        }
        Envelope::check(bytes).map_err(|error| Corruption::new(error.to_string()))
    }

    /// Returns whether two fragments record envelope boundaries inside `start..end`. One is not
    /// enough, as it could itself be corrupt.
    fn is_contradicted(&self, start: u64, end: u64) -> bool {
        let inside = |mark: &&FragmentBounds| mark.first.is_some_and(|first| start < first && first < end);
        self.marks.iter().filter(inside).nth(1).is_some()
    }

    /// Starts a corrupt range at the current position.
    #[cold]
    fn begin_corrupt_range(&mut self, reason: String) {
        let bytes = &self.held[self.done..];
        let mut ends = Vec::new();
        let mut end = |length: usize| {
            let end = self.at + length as u64;
            if (ENVELOPE_LEN..=ENVELOPE_BYTES_MAX).contains(&length) && !ends.contains(&end) {
                ends.push(end);
            }
        };
        if bytes.len() >= 4 {
            end(u32_at(bytes, 0) as usize);
        }
        let mut claim = None;
        if let Some(head) = bytes.get(..ENVELOPE_LEN + 12) {
            let counted = u32::from_be_bytes(super::field(head, ENVELOPE_LEN + 8)) as usize;
            end(ENVELOPE_LEN + 12 + counted);
            claim = Some(Claim {
                topic_id: super::u64_at(head, 32),
                partition: super::u16_at(head, 20),
                base: u64::from_be_bytes(super::field(head, ENVELOPE_LEN)),
                records: u32_at(head, 56),
            });
        }
        ends.sort_unstable();
        self.lost = Some(CorruptRange { from: self.at, reason, claim, ends });
    }

    /// Tries to resynchronize at a valid envelope or a recorded boundary. Returns `false` if more
    /// bytes are needed.
    fn resynchronize(&mut self, is_end: bool, events: &mut Vec<Event>) -> bool {
        let held_end = self.at + (self.held.len() - self.done) as u64;
        let lost = self.lost.as_ref().expect("called when something is lost");
        let from = lost.from.max(self.at);
        let mut found = None;
        let mut ends = lost.ends.as_slice();
        while let Some((&end, rest)) = ends.split_first() {
            if end >= held_end {
                if !is_end && !self.is_contradicted(from, end) {
                    break;
                }
            } else {
                match self.verify_at(end) {
                    Ok(Some(_)) => {
                        found = Some(end);
                        break;
                    }
                    Ok(None) if !is_end => break,
                    _ => {}
                }
            }
            ends = rest;
        }
        let is_waiting = !ends.is_empty() && found.is_none();
        if !is_waiting && found.is_none() {
            // A hole swallows the rest of the corrupt envelope, so the next fragment may start with
            // a valid one.
            let is_after_hole = lost.from < self.at;
            let firsts = self.marks.iter().filter_map(|mark| mark.first);
            found = firsts.into_iter().find(|&first| first > from || (is_after_hole && first == from));
        }
        let rest = ends.to_vec();
        let Some(found) = found else {
            self.lost.as_mut().expect("still lost").ends = rest;
            if !is_waiting {
                self.reset_buffer(self.next);
            }
            return false;
        };
        self.emit_valid_range(events);
        let CorruptRange { from: start, reason, claim, .. } = self.lost.take().expect("still lost");
        events.push(Event::Corrupt { start, end: found, reason, claim });
        self.done += (found - self.at) as usize;
        self.at = found;
        self.run = found;
        // The boundaries recorded by skipped fragments cannot be checked.
        while self.marks.front().is_some_and(|mark| mark.end <= found) {
            self.marks.pop_front();
        }
        if let Some(mark) = self.marks.front_mut().filter(|mark| mark.lsn < found) {
            mark.is_met = true;
        }
        true
    }

    /// If the envelope at `lsn` is the first in its fragment, checks that the fragment header
    /// agrees.
    fn check_first_boundary(&mut self, lsn: u64, events: &mut Vec<Event>) {
        let Some(mark) = self.marks.front_mut() else { return };
        debug_assert!((mark.lsn..mark.end).contains(&lsn));
        if !mark.is_met && mark.first != Some(lsn) {
            events.push(wrong_first(mark, Some(lsn)));
        }
        mark.is_met = true;
    }

    /// Drops the fragments that end at or before `lsn`, reporting recorded boundaries that had no
    /// envelope.
    fn drop_fragments_before(&mut self, lsn: u64, events: &mut Vec<Event>) {
        while let Some(mark) = self.marks.front().filter(|mark| mark.end <= lsn) {
            if !mark.is_met && mark.first.is_some() {
                events.push(wrong_first(mark, None));
            }
            self.marks.pop_front();
        }
    }
}

#[cold]
fn wrong_first(mark: &FragmentBounds, found: Option<u64>) -> Event {
    let name = |lsn: Option<u64>| lsn.map_or_else(|| "none".into(), |lsn| format!("one at {lsn}"));
    let reason = format!("its first envelope is {}, not {}", name(found), name(mark.first));
    Event::Value { start: mark.lsn, end: mark.end, reason }
}
