//! Reads pages of batches from the log files in one call without the GIL.
use crate::log_files::{AlignedBuffer, DirectReader, ExtentReader, FileRange, os_error};
use crate::named_tuples::ReadRequest;
use crate::read_plan::{PageSet, ReadPlan};
use crate::reader::{Page, want_of};
use crate::state::locked;
use pyo3::prelude::*;
use sprawl_core::arena::{Chunk, Slice, Tail};
use sprawl_core::envelope::{ENVELOPE_LEN, Envelope};
use sprawl_core::limits::KAFKA_TURN_BYTES_MAX;
use sprawl_core::log::page::{self, Want};
use std::io::Result;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Entries below this size are read together if they are this close. Copying that many bytes costs
/// about as much as a system call.
const COALESCED_ENTRY_BYTES: usize = 4096;
/// The most entries in one such read, which keeps its buffer in the CPU cache.
const COALESCED_ENTRIES_MAX: usize = 64;
/// A direct read takes whole blocks for each entry, which could multiply the memory of small ones.
const DIRECT_PADDING_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The position and length of a log entry.
type EntryRange = (u64, usize);

/// A buffer, and the range of each entry in it.
type Loaded = (Slice, Vec<Range<usize>>);

/// Loads pages into pooled buffers. A buffer is reused once no page or response refers to it.
#[pyclass(frozen, module = "sprawl._native")]
pub struct PageLoader {
    /// The capacity of every pooled buffer is a multiple of this.
    buffer_bytes: usize,
    pool_bytes_max: usize,
    buffers: Mutex<Vec<Arc<Chunk>>>,
    /// Idle readers. There is at most one for each thread that loads pages.
    direct_readers: Mutex<Vec<DirectReader>>,
}

#[pymethods]
impl PageLoader {
    #[new]
    fn new(buffer_bytes: usize, pool_bytes_max: usize) -> Self {
        Self { buffer_bytes, pool_bytes_max, buffers: Mutex::default(), direct_readers: Mutex::default() }
    }

    #[pyo3(signature = (want, end, entries, base_offsets, reader, *, is_direct=false))]
    fn load(
        &self,
        want: ReadRequest,
        end: u64,
        entries: Vec<EntryRange>,
        base_offsets: Vec<u64>,
        reader: &Bound<'_, ExtentReader>,
        is_direct: bool,
    ) -> PyResult<Option<Page>> {
        let (py, reader) = (reader.py(), reader.get());
        let page =
            py.detach(|| self.load_page(&want_of(want), end, &entries, &base_offsets, reader, is_direct));
        Ok(page.map_err(os_error)?.map(Page::from_disk))
    }

    #[pyo3(signature = (plan, reader, *, is_direct=false))]
    fn load_plan(
        &self,
        py: Python<'_>,
        plan: &ReadPlan,
        reader: &ExtentReader,
        is_direct: bool,
    ) -> PyResult<Option<PageSet>> {
        py.detach(|| self.load_pages(plan, reader, is_direct)).map_err(os_error)
    }

    #[staticmethod]
    fn prefetch(py: Python<'_>, ranges: Vec<(u64, u64)>, reader: &ExtentReader) {
        py.detach(|| ranges.iter().for_each(|&(lsn, length)| reader.will_need(lsn, length)));
    }

    fn release_buffers(&self) {
        locked(&self.buffers).clear();
        let idle = std::mem::take(&mut *locked(&self.direct_readers));
        if !idle.is_empty() {
            // Destroying an AIO context blocks for tens of milliseconds.
            let _ = std::thread::Builder::new().spawn(|| drop(idle));
        }
    }
}

impl PageLoader {
    /// Like `load_page`, for all pages of a plan. They share one buffer.
    fn load_pages(&self, plan: &ReadPlan, reader: &ExtentReader, is_direct: bool) -> Result<Option<PageSet>> {
        let batches = plan.inner.pages().flat_map(|page| &page.batches);
        let (entries, base_offsets): (Vec<_>, Vec<_>) =
            batches.map(|batch| ((batch.lsn, batch.length), batch.offsets.start)).unzip();
        let Some((buffer, ranges)) = self.load_entries(&entries, &base_offsets, reader, is_direct)? else {
            return Ok(None);
        };
        let (mut pages, mut start, mut expanded_bytes) = (Vec::new(), 0, 0);
        for planned in plan.inner.pages() {
            let end = start + planned.batches.len();
            let page = page::Page::from_buffer(&planned.want, planned.end(), &buffer, &ranges[start..end]);
            let Ok(page) = page else { return Ok(None) };
            (start, expanded_bytes) = (end, expanded_bytes + page.expanded_bytes());
            pages.push(Arc::new(page));
            if expanded_bytes >= KAFKA_TURN_BYTES_MAX {
                break;
            }
        }
        Ok(Some(PageSet { inner: pages }))
    }

    /// Returns `None` unless every entry is present, intact and the one that the index lists.
    fn load_page(
        &self,
        want: &Want,
        end: u64,
        entries: &[EntryRange],
        base_offsets: &[u64],
        reader: &ExtentReader,
        is_direct: bool,
    ) -> Result<Option<page::Page>> {
        let Some((buffer, ranges)) = self.load_entries(entries, base_offsets, reader, is_direct)? else {
            return Ok(None);
        };
        let lsns = base_offsets.iter().zip(entries).map(|(base, (lsn, _))| (*base, *lsn));
        Ok(page::Page::from_buffer(want, end, &buffer, &ranges).ok().map(|page| page.with_lsns(lsns)))
    }

    /// Returns the entries if they match the index. Their checksums are not verified.
    fn load_entries(
        &self,
        entries: &[EntryRange],
        base_offsets: &[u64],
        reader: &ExtentReader,
        is_direct: bool,
    ) -> Result<Option<Loaded>> {
        let mut loaded = is_direct.then(|| self.read_direct(reader, entries)).flatten();
        if loaded.is_none() {
            if is_direct {
                adjacent_runs(entries).for_each(|(lsn, length)| reader.will_need(lsn, length as u64));
            }
            loaded = self.read_buffered(reader, entries)?;
        }
        Ok(loaded.filter(|(buffer, ranges)| matches_index(buffer, ranges, base_offsets)))
    }

    /// Reads the entries through the page cache. Returns `None` if any is absent.
    fn read_buffered(&self, reader: &ExtentReader, entries: &[EntryRange]) -> Result<Option<Loaded>> {
        let (mut ranges, mut size) = (Vec::with_capacity(entries.len()), 0);
        for (_, length) in entries {
            ranges.push(size..size + length);
            size += length;
        }
        let mut is_present = Ok(true);
        let buffer = self.fill_buffer(size, Tail::new, |out| is_present = read_entries(reader, entries, out));
        Ok(is_present?.then_some((buffer, ranges)))
    }

    /// Reads the entries from the device. Returns `None` if the page cache has them, if they need too
    /// much padding, or on failure.
    fn read_direct(&self, reader: &ExtentReader, entries: &[EntryRange]) -> Option<Loaded> {
        let parts = reader.locate(adjacent_runs(entries).map(|(lsn, length)| lsn..lsn + length as u64))?;
        let size: usize = parts.iter().map(FileRange::aligned_length).sum();
        if size - parts.iter().map(|part| part.length).sum::<usize>() > DIRECT_PADDING_BYTES_MAX {
            return None;
        }
        let probed = parts.last().filter(|last| last.is_uncached())?;
        let idle = locked(&self.direct_readers).pop();
        let (mut direct, mut ranges) = (idle.or_else(DirectReader::new)?, None);
        let buffer = self.fill_buffer(size, aligned_buffer, |out| {
            ranges = direct.read(&parts, out).and_then(|()| join_split_entries(&parts, entries, out));
        });
        locked(&self.direct_readers).push(direct);
        // A page that the probe has read would make these entries look cached next time.
        probed.evict();
        Some((buffer, ranges?))
    }

    /// Calls `fill` on `size` bytes of a pooled buffer, or of one from `allocate` if they are few.
    fn fill_buffer(&self, size: usize, allocate: fn(usize) -> Tail, fill: impl FnOnce(&mut [u8])) -> Slice {
        // A small page must not hold a large buffer for as long as a reader keeps it.
        let is_pooled = size >= self.buffer_bytes / 2;
        let capacity = size.next_multiple_of(self.buffer_bytes);
        let mut buffer = if is_pooled { self.take_buffer(capacity) } else { allocate(size) };
        buffer.append(size, fill);
        let bytes = Slice::new(buffer.chunk(), 0..size).expect("the bytes were just appended");
        if is_pooled {
            self.add_to_pool(buffer.chunk());
        }
        bytes
    }

    fn take_buffer(&self, capacity: usize) -> Tail {
        let mut buffers = locked(&self.buffers);
        // The most recently used buffer is the most likely one to be in the CPU cache.
        let free =
            buffers.iter().rposition(|chunk| chunk.capacity() == capacity && Arc::strong_count(chunk) == 1);
        let recycled = free.and_then(|at| Tail::recycle(buffers.remove(at)));
        recycled.unwrap_or_else(|| aligned_buffer(capacity))
    }

    /// Adds a buffer, in place of the least recently used ones if the pool is full.
    fn add_to_pool(&self, buffer: &Arc<Chunk>) {
        let mut buffers = locked(&self.buffers);
        buffers.push(Arc::clone(buffer));
        while buffers.iter().map(|chunk| chunk.capacity()).sum::<usize>() > self.pool_bytes_max {
            buffers.remove(0);
        }
    }
}

fn aligned_buffer(capacity: usize) -> Tail {
    Tail::with_memory(Box::new(AlignedBuffer::new(capacity)))
}

/// Returns the range of each entry in the blocks of `parts`, or `None` if those lack any bytes. An
/// entry that spans several parts is made contiguous; no other is copied.
fn join_split_entries(
    parts: &[FileRange],
    entries: &[EntryRange],
    blocks: &mut [u8],
) -> Option<Vec<Range<usize>>> {
    let mut parts = parts.iter().scan(0, |used, part| {
        let start = *used + part.offset_in_block();
        *used += part.aligned_length();
        Some(start..start + part.length)
    });
    let (mut ranges, mut unread) = (Vec::with_capacity(entries.len()), 0..0);
    for &(_, length) in entries {
        let mut entry = 0..0;
        while entry.len() < length {
            if unread.is_empty() {
                unread = parts.next()?;
            }
            let fragment = unread.start..unread.end.min(unread.start + length - entry.len());
            unread.start = fragment.end;
            if entry.is_empty() {
                entry = fragment;
            } else {
                blocks.copy_within(fragment.clone(), entry.end);
                entry.end += fragment.len();
            }
        }
        ranges.push(entry);
    }
    Some(ranges)
}

/// Joins adjacent entries, so that they are read together.
fn adjacent_runs(entries: &[EntryRange]) -> impl Iterator<Item = EntryRange> + '_ {
    let runs = entries.chunk_by(|(lsn, length), (next, _)| lsn + *length as u64 == *next);
    runs.map(|run| (run[0].0, run.iter().map(|(_, length)| length).sum()))
}

/// Fills `out` with the entries, which it reads in log order. Returns false if any is absent.
fn read_entries(reader: &ExtentReader, entries: &[EntryRange], mut out: &mut [u8]) -> Result<bool> {
    let (mut parts, mut scratch) = (Vec::new(), Vec::new());
    for (lsn, length) in adjacent_runs(entries) {
        let part;
        (part, out) = out.split_at_mut(length);
        parts.push((lsn, part));
    }
    parts.sort_unstable_by_key(|(lsn, _)| *lsn);
    let groups = parts.chunk_by_mut(|(lsn, part), (next_lsn, next)| {
        let gap = next_lsn.checked_sub(lsn + part.len() as u64);
        gap.is_some_and(|gap| (gap as usize).max(part.len()).max(next.len()) < COALESCED_ENTRY_BYTES)
    });
    for group in groups.flat_map(|group| group.chunks_mut(COALESCED_ENTRIES_MAX)) {
        if read_coalesced(reader, group, &mut scratch)? {
            continue;
        }
        for (lsn, part) in group {
            if reader.read_at(*lsn, part)?.is_some() {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Fills ascending, disjoint parts with one read. Returns false if there is only one, or if any
/// byte in or between them is absent.
fn read_coalesced(
    reader: &ExtentReader,
    parts: &mut [(u64, &mut [u8])],
    scratch: &mut Vec<u8>,
) -> Result<bool> {
    let [(start, _), .., (last_lsn, ref last)] = *parts else { return Ok(false) };
    scratch.resize((last_lsn - start) as usize + last.len(), 0);
    if reader.read_at(start, scratch)?.is_some() {
        return Ok(false);
    }
    for (lsn, part) in parts {
        part.copy_from_slice(&scratch[(*lsn - start) as usize..][..part.len()]);
    }
    Ok(true)
}

/// Compares each entry's length and base offset with the index. A checksum cannot tell an entry from
/// the one that a recycled file held before a lost write.
fn matches_index(buffer: &[u8], ranges: &[Range<usize>], base_offsets: &[u64]) -> bool {
    ranges.len() == base_offsets.len()
        && ranges.iter().zip(base_offsets).all(|(range, base_offset)| {
            let entry = &buffer[range.clone()];
            matches!(Envelope::parse(entry), Ok(Some((_, stated))) if stated == entry.len())
                && entry[ENVELOPE_LEN..].starts_with(&base_offset.to_be_bytes())
        })
}
