//! The latest offset of each key, in bounded memory.
//!
//! An index covers one range of key hashes. It halves that range whenever it is full, and the
//! caller repeats the scan for the rest. A record whose key is not in the index is never obsolete.
//! Markers and aborted batches are obsolete, and their keys are ignored.
//!
//! A key is identified by 128 bits of its SHA-256, so a publisher cannot construct a collision with
//! another key.

use super::compact_entry;
use crate::batch::{self, RecordRef};
use crate::delay;
use crate::disk::verify_all;
use crate::envelope::{ENVELOPE_LEN, Envelope};
use crate::log::page::Page;
use crate::log::page::hidden_ranges::{HiddenRanges, entry_offsets};
use crate::problem::Problem;
use hashbrown::HashMap;
use sha2::{Digest, Sha256};
use std::ops::{Range, RangeInclusive};

/// Topic id and partition number.
type PartitionId = (u64, u16);

/// The newest scanned record of a key.
struct Latest {
    offset: u64,
    /// Index into `KeyIndex::scans`.
    scan: u32,
    is_tombstone: bool,
    has_older: bool,
    /// Whether any value of the key is due after `Scan::pinned_until_ns`.
    has_delayed_value: bool,
}

/// The scan of one partition.
#[derive(Default)]
struct Scan {
    /// Records that were appended, or are due, after this time are left alone.
    cutoff_ns: i64,
    /// Tombstones below this offset have been retained long enough.
    horizon: u64,
    /// A value that is due after this time pins the tombstone of its key.
    pinned_until_ns: i64,
    /// The last record scanned. It always stays, because it may define the partition's end offset.
    last: u64,
    has_corruption: bool,
    aborted: HiddenRanges,
    /// The first offset of a stored marker or aborted record.
    first_hidden: Option<u64>,
    /// The offset after the last entry scanned. That entry stays too, even if it is hidden.
    end: u64,
}

impl Scan {
    fn note_hidden(&mut self, offsets: Range<u64>) {
        self.first_hidden = Some(self.first_hidden.map_or(offsets.start, |first| first.min(offsets.start)));
        self.end = self.end.max(offsets.end);
    }

    fn has_removable_hidden(&self) -> bool {
        self.first_hidden.is_some_and(|first| first + 1 < self.end)
    }

    fn has_expired(&self, latest: &Latest) -> bool {
        // An older record, even an unreadable one, would become the key's value again.
        latest.is_tombstone && !latest.has_older && !self.has_corruption && latest.offset < self.horizon
    }
}

/// The keys that an index found in one partition. Absent offsets are `u64::MAX`.
#[derive(Clone, Copy)]
pub struct ScanSummary {
    /// Number of distinct keys.
    pub keys: u64,
    /// Whether any record may be obsolete.
    pub has_obsolete: bool,
    /// The first tombstone that is left for a later pass, and is not pinned.
    pub first_tombstone: u64,
    /// The first tombstone whose key may still have an older record, and that is not pinned.
    pub first_shadowing: u64,
    /// The first tombstone that stays until after `pinned_until_ns`, because its key has a delayed value.
    pub first_pinned: u64,
}

/// Maps keys to their latest records, for any number of partitions.
pub struct KeyIndex {
    latest: HashMap<(u64, u64), Latest>,
    keys_max: usize,
    hashes: RangeInclusive<u64>,
    scans: Vec<Scan>,
    scan_numbers: HashMap<PartitionId, u32>,
}

/// Hashes a key to 128 bits. The hash is cryptographic, because a collision would delete a record.
fn digest((topic_id, partition): PartitionId, key: &[u8]) -> (u64, u64) {
    let hash = Sha256::new()
        .chain_update(topic_id.to_le_bytes())
        .chain_update(partition.to_le_bytes())
        .chain_update(key)
        .finalize();
    let hash = u128::from_le_bytes(std::array::from_fn(|at| hash[at]));
    (hash as u64, (hash >> 64) as u64)
}

/// Visits the records of `page` within `offsets`, once each. A page's batches can overlap.
fn visit(page: &Page, mut offsets: Range<u64>, mut visitor: impl FnMut(&Envelope, &RecordRef<'_>)) {
    let mut scratch = Vec::new();
    for batch in page.all() {
        for record in batch::records(batch.bytes, &mut scratch).expect("pages are verified") {
            let record = record.expect("pages are verified");
            if offsets.contains(&(record.offset as u64)) {
                offsets.start = record.offset as u64 + 1;
                visitor(&batch.envelope, &record);
            }
        }
    }
}

impl KeyIndex {
    /// Creates an index of at most `keys_max` keys, for the hashes from `first_hash` on.
    #[must_use]
    pub fn new(keys_max: usize, first_hash: u64) -> Self {
        Self {
            latest: HashMap::new(),
            keys_max,
            hashes: first_hash..=u64::MAX,
            scans: Vec::new(),
            scan_numbers: HashMap::new(),
        }
    }

    /// Returns the `first_hash` of the next index, or `None` if this one covers all remaining keys.
    #[must_use]
    pub fn next_hash(&self) -> Option<u64> {
        self.hashes.end().checked_add(1)
    }

    /// Adds a partition, which must then be scanned in order from its log start offset. Records
    /// after `cutoff_ns` are ignored, and tombstones below offset `horizon` may be removed. `aborted` must have
    /// the aborted batches in the scanned range, which must end by the last stable offset.
    /// A value that is due after `pinned_until_ns` pins the tombstone of its key.
    pub fn add_partition(
        &mut self,
        partition: PartitionId,
        cutoff_ns: i64,
        horizon: u64,
        aborted: HiddenRanges,
        pinned_until_ns: i64,
    ) {
        self.scan_numbers.insert(partition, self.scans.len() as u32);
        self.scans.push(Scan { cutoff_ns, horizon, pinned_until_ns, aborted, ..Scan::default() });
    }

    /// Indexes the records of `page` within `offsets`, up to the cutoff time. Returns the offset at
    /// which it stopped.
    pub fn scan(&mut self, page: &Page, offsets: Range<u64>) -> u64 {
        let number = self.scan_numbers[&page.partition_id()];
        let scan = &mut self.scans[number as usize];
        scan.has_corruption |= page.gap_after(0).is_some();
        let recent = page.all().find(|batch| batch.envelope.append_ns > scan.cutoff_ns);
        let end = recent.map_or(u64::MAX, |batch| batch.base).min(page.end()).min(offsets.end);
        let markers = page.hidden().after(offsets.start).iter().filter(|_| page.has_markers());
        for marker in markers.take_while(|marker| marker.start < end) {
            scan.note_hidden(marker.start..marker.end.min(end));
        }
        visit(page, offsets.start..end, |envelope, record| {
            let (scan, offset) = (&mut self.scans[number as usize], record.offset as u64);
            if scan.aborted.contains(offset) {
                return scan.note_hidden(offset..offset + 1);
            }
            (scan.last, scan.end) = (offset, scan.end.max(offset + 1));
            let hash = record.key.map(|key| digest(page.partition_id(), key));
            if let Some(hash) = hash.filter(|hash| self.hashes.contains(&hash.0)) {
                let (is_tombstone, older) = (record.value.is_none(), self.latest.get(&hash));
                let is_delayed = delay::due_ns(record.headers, envelope.append_ns)
                    .is_some_and(|due_ns| due_ns > scan.pinned_until_ns);
                let has_older = older.is_some();
                let has_delayed_value =
                    (is_delayed && !is_tombstone) || older.is_some_and(|older| older.has_delayed_value);
                self.latest.insert(
                    hash,
                    Latest { offset, scan: number, is_tombstone, has_older, has_delayed_value },
                );
                self.shrink_to_limit();
            }
        });
        end.max(offsets.start)
    }

    fn shrink_to_limit(&mut self) {
        while self.latest.len() > self.keys_max && self.hashes.start() < self.hashes.end() {
            let (start, end) = self.hashes.clone().into_inner();
            self.hashes = start..=start.midpoint(end);
            // Removing in place would leave markers that make the table grow.
            let all = std::mem::take(&mut self.latest);
            self.latest = all.into_iter().filter(|(hash, _)| self.hashes.contains(&hash.0)).collect();
        }
    }

    /// Summarizes each partition, in the order in which they were added.
    #[must_use]
    pub fn summaries(&self) -> Vec<ScanSummary> {
        let empty = ScanSummary {
            keys: 0,
            has_obsolete: false,
            first_tombstone: u64::MAX,
            first_shadowing: u64::MAX,
            first_pinned: u64::MAX,
        };
        let mut summaries: Vec<_> = self
            .scans
            .iter()
            .map(|scan| ScanSummary { has_obsolete: scan.has_removable_hidden(), ..empty })
            .collect();
        for latest in self.latest.values() {
            let (scan, summary) = (&self.scans[latest.scan as usize], &mut summaries[latest.scan as usize]);
            summary.keys += 1;
            summary.has_obsolete |= latest.has_older || scan.has_expired(latest);
            if latest.is_tombstone && latest.has_delayed_value && !scan.has_corruption {
                summary.first_pinned = summary.first_pinned.min(latest.offset);
                continue;
            }
            if latest.is_tombstone && latest.offset < scan.last && !scan.has_expired(latest) {
                summary.first_tombstone = summary.first_tombstone.min(latest.offset);
            }
            if latest.is_tombstone && (latest.has_older || scan.has_corruption) {
                summary.first_shadowing = summary.first_shadowing.min(latest.offset);
            }
        }
        summaries
    }

    fn is_obsolete(&self, envelope: &Envelope, record: &RecordRef<'_>) -> bool {
        let partition = (envelope.topic_id, envelope.partition);
        let Some(latest) = record.key.and_then(|key| self.latest.get(&digest(partition, key))) else {
            return false;
        };
        let (scan, offset) = (&self.scans[latest.scan as usize], record.offset as u64);
        offset < scan.last
            && (offset < latest.offset || (offset == latest.offset && scan.has_expired(latest)))
            && delay::due_ns(record.headers, envelope.append_ns).is_none_or(|due_ns| due_ns <= scan.cutoff_ns)
    }

    /// Returns a log entry without its obsolete records: empty if all are, and `None` if unchanged.
    ///
    /// # Errors
    /// `log_damaged`.
    pub fn compact(&self, entry: &[u8]) -> Result<Option<Vec<u8>>, Problem> {
        if self.is_hidden(entry) {
            verify_all(entry)?;
            return Ok(Some(Vec::new()));
        }
        compact_entry(entry, |envelope, record| !envelope.is_control() && self.is_obsolete(envelope, record))
    }

    /// Returns whether a log entry is a marker or an aborted batch before the last entry scanned.
    fn is_hidden(&self, entry: &[u8]) -> bool {
        let Ok(Some((envelope, _))) = Envelope::parse(entry) else { return false };
        let number = self.scan_numbers.get(&(envelope.topic_id, envelope.partition));
        let (Some(&number), Some(offsets)) = (number, entry_offsets(&envelope, &entry[ENVELOPE_LEN..]))
        else {
            return false;
        };
        let scan = &self.scans[number as usize];
        offsets.end < scan.end
            && (envelope.is_control() || scan.aborted.contains(offsets.end.saturating_sub(1)))
    }

    /// Returns the offsets of the obsolete records of `page` within `offsets`, in order.
    #[must_use]
    pub fn obsolete_offsets(&self, page: &Page, offsets: Range<u64>) -> Vec<u64> {
        let mut found = Vec::new();
        visit(page, offsets, |envelope, record| {
            if self.is_obsolete(envelope, record) {
                found.push(record.offset as u64);
            }
        });
        found
    }
}
