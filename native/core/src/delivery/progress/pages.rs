//! Stores the parts of the progress that can grow large, at a cost that depends only on the changes.
//!
//! Parked records, cancellations, promotions and stored backlogs form the *paged state*. Its changes are
//! appended as immutable, numbered pages. The progress record names the range of pages in effect, and has the
//! latest changes until they fill a page. Pages are written before the record that names them and
//! deleted after the one that drops them, so every prefix of the log is consistent.
//!
//! Once most stored entries are obsolete, a *checkpoint* copies a few live entries with each page.
//! When it has copied all, the pages from before its start are deleted.

use super::key_queues::{Backlog, KeyQueues, Overflow};
use super::page_format::{self, Change, EntryId};
use super::parking::OVERDUE_NS;
use super::{Cancellations, DueIndex, Parked, Policy, Progress};
use crate::delivery::due_index::Due;
use std::collections::BTreeSet;
use std::ops::Range;

/// Entries in one page, which then takes at most about 200 KB.
const PAGE_ENTRIES_MAX: usize = 4_096;
/// Small pages of obsolete entries that are always tolerated, so that a small state is seldom copied.
const SLACK_PAGES: usize = 32;
/// Entries that a checkpoint copies for each change.
const COPIES_PER_CHANGE: usize = 2;

#[derive(Clone, Debug, Default)]
pub(super) struct Pages {
    /// The numbers of the pages in effect.
    pub range: Range<u64>,
    /// The number of entries in those pages, including obsolete ones.
    pub entries_count: u64,
    /// The entries that have changed since the last page, except backlogs. Not tracked without pages.
    changed: BTreeSet<EntryId>,
    checkpoint: Option<Checkpoint>,
    /// Pages that may be in the log, but are not in effect.
    pub obsolete: BTreeSet<u64>,
    /// Whether the cancellations are part of the paged state, and not listed in the progress record.
    pub has_cancellations: bool,
}

#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    first_page: u64,
    /// The entry count before that page.
    entries_before: u64,
    next: EntryId,
}

/// The page records to write with a progress record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageWrites {
    /// The numbers and contents of pages that must precede the progress record in the log.
    pub added: Vec<(u64, Vec<u8>)>,
    /// The numbers of pages whose tombstones must follow it.
    pub deleted: Vec<u64>,
}

impl Pages {
    pub fn note_parked(&mut self, offset: u64) {
        if !self.range.is_empty() {
            self.changed.insert(EntryId::Parked(offset));
        }
    }

    pub fn note_cancelled(&mut self, offset: u64) {
        if !self.range.is_empty() && self.has_cancellations {
            self.changed.insert(EntryId::Cancelled(offset));
        }
    }

    pub fn note_promoted(&mut self, offset: u64) {
        if !self.range.is_empty() {
            self.changed.insert(EntryId::Promoted(offset));
        }
    }

    /// Returns a state without pages, which remembers to delete the current ones.
    pub fn cleared(&mut self) -> Self {
        let mut obsolete = std::mem::take(&mut self.obsolete);
        obsolete.extend(self.range.clone());
        Self { range: self.range.end..self.range.end, obsolete, ..Self::default() }
    }
}

/// A view of the parts of the progress that pages store.
pub(super) struct PagedState<'a> {
    pages: &'a Pages,
    parked: &'a DueIndex<Parked>,
    cancelled: &'a Cancellations,
    promoted: &'a BTreeSet<u64>,
    queues: &'a KeyQueues,
    /// Every backlog may extend to this offset, because a replay has yet to infer its rest.
    unreplayed_last: u64,
}

impl PagedState<'_> {
    /// Returns the number of entries in the paged state.
    pub(super) fn count(&self) -> usize {
        let cancelled = if self.pages.has_cancellations { self.cancelled.offsets().len() } else { 0 };
        self.parked.len() + cancelled + self.promoted.len() + self.queues.stored_keys().len()
    }

    /// Iterates over the paged state, starting at an entry.
    pub(super) fn entries_from(&self, from: EntryId) -> impl Iterator<Item = Change> + '_ {
        let (parked, cancelled, promoted, key) = match from {
            EntryId::Parked(offset) => (offset, 0, 0, 0),
            EntryId::Cancelled(offset) => (u64::MAX, offset, 0, 0),
            EntryId::Promoted(offset) => (u64::MAX, u64::MAX, offset, 0),
            EntryId::Backlog(key) => (u64::MAX, u64::MAX, u64::MAX, key),
        };
        let cancelled = if self.pages.has_cancellations { cancelled } else { u64::MAX };
        let parked = self.parked.iter_from(parked).map(|(due, record)| {
            Change::Parked(due.offset, Some((if due.ns == OVERDUE_NS { 0 } else { due.ns }, record)))
        });
        let cancelled =
            self.cancelled.offsets().range(cancelled..).map(|offset| Change::Cancelled(*offset, true));
        let promoted = self.promoted.range(promoted..).map(|offset| Change::Promoted(*offset, true));
        let backlogs = self.queues.stored_keys().range(key..).map(|key| self.entry(EntryId::Backlog(*key)));
        parked.chain(cancelled).chain(promoted).chain(backlogs)
    }

    pub(super) fn entry(&self, id: EntryId) -> Change {
        match id {
            EntryId::Parked(offset) => {
                let due_ns = |due: Due| if due.ns == OVERDUE_NS { 0 } else { due.ns };
                Change::Parked(offset, self.parked.get(offset).map(|(due, record)| (due_ns(due), record)))
            }
            EntryId::Cancelled(offset) => Change::Cancelled(offset, self.cancelled.contains(offset)),
            EntryId::Promoted(offset) => Change::Promoted(offset, self.promoted.contains(&offset)),
            EntryId::Backlog(key) => {
                let widen =
                    |backlog: Backlog| Backlog { last: backlog.last.max(self.unreplayed_last), ..backlog };
                Change::Backlog(key, self.queues.stored_backlog(key).map(widen))
            }
        }
    }

    /// Returns the changes that are in no page yet.
    pub(super) fn unpaged_changes(&self) -> Vec<Change> {
        let Some(keys) = &self.queues.changed else { return self.entries_from(EntryId::Parked(0)).collect() };
        let ids = self.pages.changed.iter().copied().chain(keys.iter().map(|key| EntryId::Backlog(*key)));
        ids.map(|id| self.entry(id)).collect()
    }
}

impl Progress {
    pub(super) fn paged(&self) -> PagedState<'_> {
        PagedState {
            pages: &self.pages,
            parked: &self.parked,
            cancelled: &self.cancelled,
            promoted: &self.promoted,
            queues: &self.keys.queues,
            unreplayed_last: if self.infers_keys() { self.resumed.end - 1 } else { 0 },
        }
    }

    /// Returns the numbers of all pages that may be in the log.
    pub fn page_numbers(&self) -> impl Iterator<Item = u64> + '_ {
        self.pages.range.clone().chain(self.pages.obsolete.iter().copied())
    }

    /// Moves the changes to pages if there are enough of them. The caller must write the result
    /// together with the next output of [`Progress::encode_record`].
    pub fn take_page_writes(&mut self, policy: &Policy) -> PageWrites {
        self.cancelled.forget_obsolete(self.kept_from());
        self.forget_promotions();
        let has_many = self.cancelled.offsets().len() > policy.listed_cancellations_max();
        if has_many && !self.pages.has_cancellations {
            self.pages.has_cancellations = true;
            self.cancelled.offsets().iter().for_each(|offset| self.pages.note_cancelled(*offset));
        }
        let mut added = Vec::new();
        let changed_count =
            self.keys.queues.changed.as_ref().map(|keys| keys.len() + self.pages.changed.len());
        let others_count = self.parked.len() + self.promoted.len() + self.keys.queues.stored_keys().len();
        if !has_many && others_count <= policy.listed_retries_max {
            self.pages = self.pages.cleared();
            self.keys.queues.changed = None;
        } else if changed_count.is_none_or(|count| count > policy.listed_retries_max) {
            added = self.add_pages(policy);
        }
        PageWrites { added, deleted: std::mem::take(&mut self.pages.obsolete).into_iter().collect() }
    }

    /// Pages the changes. A checkpoint starts once the obsolete entries outnumber the others enough.
    fn add_pages(&mut self, policy: &Policy) -> Vec<(u64, Vec<u8>)> {
        let (slack, with_flags) = (SLACK_PAGES * policy.listed_retries_max, self.stores_job_state(policy));
        let mut changes = self.paged().unpaged_changes();
        self.pages.changed.clear();
        self.keys.queues.changed = Some(BTreeSet::new());
        let Pages { range, entries_count, .. } = &self.pages;
        if self.pages.checkpoint.is_none() && *entries_count > (2 * self.paged().count() + slack) as u64 {
            let (first_page, entries_before) = (range.end, *entries_count);
            self.pages.checkpoint = Some(Checkpoint { first_page, entries_before, next: EntryId::Parked(0) });
        }
        let mut finished = None;
        if let Some(checkpoint) = self.pages.checkpoint.take() {
            let paged = self.paged();
            let mut live = paged.entries_from(checkpoint.next);
            changes.extend(live.by_ref().take(COPIES_PER_CHANGE * changes.len()));
            let next = live.next();
            drop(live);
            self.pages.checkpoint = next.map(|change| Checkpoint { next: change.id(), ..checkpoint });
            finished = next.is_none().then_some(checkpoint);
        }
        let pages = &mut self.pages;
        let encoded = changes
            .chunks(PAGE_ENTRIES_MAX)
            .map(|some| page_format::encode(some.iter().copied(), with_flags));
        let added: Vec<_> = (pages.range.end..).zip(encoded).collect();
        pages.range.end += added.len() as u64;
        pages.entries_count += changes.len() as u64;
        for (number, _) in &added {
            pages.obsolete.remove(number);
        }
        if let Some(Checkpoint { first_page, entries_before, .. }) = finished {
            pages.obsolete.extend(pages.range.start..first_page);
            pages.range.start = first_page;
            pages.entries_count -= entries_before;
        }
        added
    }

    /// Applies the pages in effect and then the changes in the progress record, to freshly decoded
    /// state. Returns `None` if one is corrupt.
    pub(super) fn load_pages<'a>(
        &mut self,
        pages: impl Iterator<Item = &'a [u8]>,
        latest: &[u8],
    ) -> Option<()> {
        for page in pages {
            page_format::decode(page, |change| self.apply_change(change))?;
        }
        if !self.pages.range.is_empty() {
            self.keys.queues.changed = Some(BTreeSet::new());
        }
        page_format::decode(latest, |change| {
            self.apply_change(change);
            match (change.id(), &mut self.keys.queues.changed) {
                (EntryId::Backlog(key), Some(keys)) => _ = keys.insert(key),
                (id, Some(_)) => _ = self.pages.changed.insert(id),
                (_, None) => {}
            }
        })?;
        self.resumed.has_new_parked = !self.parked.is_empty();
        Some(())
    }

    fn apply_change(&mut self, change: Change) {
        match change {
            Change::Parked(offset, value) => {
                self.parked.remove(offset);
                if let Some((ns, record)) = value {
                    self.parked.insert(Due { ns: ns.min(OVERDUE_NS - 1), offset }, record);
                }
            }
            Change::Cancelled(offset, true) => self.cancelled.insert(offset),
            Change::Cancelled(offset, false) => self.cancelled.remove(offset),
            Change::Promoted(offset, true) => _ = self.promoted.insert(offset),
            Change::Promoted(offset, false) => _ = self.promoted.remove(&offset),
            Change::Backlog(key, backlog) => self.keys.queues.update(key, |queue| {
                queue.is_stored = true;
                queue.overflow = backlog.map(|Backlog { first, last, count }| Overflow {
                    from: first,
                    last,
                    count,
                    is_loading: false,
                    is_restored: true,
                    is_purged: self.resumed.held.is_purged,
                });
            }),
        }
    }

    /// Removes the paged state of the offsets from `end` on.
    pub(super) fn truncate_paged_state(&mut self, end: u64) {
        while let Some(offset) = self.parked.first_from(end) {
            self.parked.remove(offset);
            self.pages.note_parked(offset);
        }
        self.cancelled.split_off(end).into_iter().for_each(|offset| self.pages.note_cancelled(offset));

        self.promoted.split_off(&end).into_iter().for_each(|offset| self.pages.note_promoted(offset));
        let is_cut =
            |key: &u64| self.keys.queues.stored_backlog(*key).is_some_and(|backlog| backlog.last >= end);
        for key in self.keys.queues.stored_keys().iter().copied().filter(is_cut).collect::<Vec<_>>() {
            self.keys.queues.update(key, |queue| {
                let kept = queue.overflow.filter(|rest| rest.from < end);
                queue.overflow = kept.map(|rest| Overflow { last: end - 1, ..rest });
            });
        }
    }
}
