//! Reads and verifies the log bytes of a given set of extents.
use super::descriptors::{LogFiles, OpenFile, read_available};
use super::direct::FileRange;
use super::format::parse_value;
use super::{os_error, sys};
use crate::slice::View;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use sprawl_core::disk::extent::{Extent, SPAN_BYTES_MAX, Span, SpanKind};
use sprawl_core::disk::scan::{self, CorruptRange};
use std::io::Result;
use std::ops::Range;
use std::sync::Arc;

/// A range of log positions whose bytes cannot be read.
pub struct Absent {
    /// Cleaned, pruned or lost.
    pub kind: SpanKind,
    pub lsn: u64,
    pub end_lsn: u64,
    /// Why the bytes are lost.
    pub reason: &'static str,
}

/// A range of log positions that has data in one place, or has none for one reason.
struct Region {
    lsn: u64,
    end_lsn: u64,
    kind: SpanKind,
    /// The index of its extent and the file offset of its data.
    extent: usize,
    offset: u64,
}

/// The extent index of a region that no valid extent covers.
const NO_EXTENT: usize = usize::MAX;

type PyAbsent = (u8, u64, u64, &'static str);
type PyCorruption = (u64, u64, String, Option<(u64, u16, u64, u32)>);

/// Reads from the extents that it was created with. It does not keep their space from being
/// released, so the caller must check afterwards that they still exist.
#[pyclass(frozen, module = "sprawl._native")]
pub struct ExtentReader {
    files: Py<LogFiles>,
    /// Ascending and disjoint.
    pub(super) extents: Vec<Extent>,
    /// Ascending, and without gaps from position 0 to the greatest one.
    regions: Vec<Region>,
}

#[pymethods]
impl ExtentReader {
    #[new]
    fn new(files: Py<LogFiles>, values: Vec<View>) -> Self {
        let (mut extents, mut regions, mut at) = (Vec::new(), Vec::<Region>::new(), 0);
        let uncovered =
            |lsn, end_lsn| Region { lsn, end_lsn, kind: SpanKind::Lost, extent: NO_EXTENT, offset: 0 };
        for extent in values.iter().filter_map(|value| parse_value(value)) {
            if extent.lsn < at {
                continue;
            }
            regions.extend((at < extent.lsn).then(|| uncovered(at, extent.lsn)));
            for (lsn, offset, span) in extent.located_spans() {
                at = lsn + u64::from(span.length);
                let kind = if span.kind.has_data() { SpanKind::Entries } else { span.kind };
                match regions.last_mut() {
                    Some(last) if (last.kind, last.extent) == (kind, extents.len()) => last.end_lsn = at,
                    _ => regions.push(Region { lsn, end_lsn: at, kind, extent: extents.len(), offset }),
                }
            }
            extents.push(extent);
        }
        regions.push(uncovered(at, u64::MAX));
        Self { files, extents, regions }
    }

    #[classattr]
    const STALE_REASON: &'static str = scan::STALE_REASON;

    #[pyo3(signature = (ranges, *, allow_stale=false))]
    fn read<'py>(
        &self,
        py: Python<'py>,
        ranges: Vec<(u64, usize)>,
        allow_stale: bool,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let read = if allow_stale { Self::read_at } else { Self::read_fresh };
        let (objects, results) = sys::fill_bytes(py, ranges.iter().map(|range| range.1), |buffers| {
            let reads = ranges.iter().zip(buffers).map(|(range, out)| read(self, range.0, out));
            reads.collect::<Result<Vec<_>>>()
        })?;
        let found = objects.into_iter().zip(results.map_err(os_error)?).map(|(data, absent)| match absent {
            None => Ok(data.into_any()),
            Some(Absent { kind, lsn, end_lsn, reason }) => {
                (kind as u8, lsn, end_lsn, reason).into_bound_py_any(py)
            }
        });
        found.collect()
    }

    fn layout(&self, lsn: u64, end_lsn: u64) -> Vec<PyAbsent> {
        let mut parts = Vec::<PyAbsent>::new();
        for (region, range) in self.overlapping(lsn..end_lsn) {
            match parts.last_mut() {
                Some(last) if last.0 == region.kind as u8 => last.2 = range.end,
                _ => parts.push((region.kind as u8, range.start, range.end, region.reason())),
            }
        }
        parts
    }

    fn span_at(&self, lsn: u64) -> Option<(u64, u64)> {
        let spans = self.extent_at(lsn)?.located_spans();
        let (start, _, span) = spans.take_while(|located| located.0 <= lsn).last()?;
        Some((start, start + u64::from(span.length)))
    }

    fn first_gap(&self, lsn: u64, end_lsn: u64) -> Option<(u64, u64)> {
        let (_, gap) = self.overlapping(lsn..end_lsn).find(|(region, _)| region.extent == NO_EXTENT)?;
        Some((gap.start, gap.end))
    }

    fn scan(&self, py: Python<'_>, lsn: u64, end_lsn: u64) -> PyResult<(usize, Vec<PyCorruption>)> {
        let (read_bytes, found) = py.detach(|| self.scan_range(lsn..end_lsn)).map_err(os_error)?;
        let found = found.into_iter().map(|CorruptRange { start, end, reason, header }| {
            (
                start,
                end,
                reason,
                header.map(|header| (header.topic_id, header.partition, header.base, header.records)),
            )
        });
        Ok((read_bytes, found.collect()))
    }

    fn evict_from_cache(&self, py: Python<'_>) {
        py.detach(|| {
            for extent in &self.extents {
                if let Ok(Some(open)) = self.file_of(extent) {
                    sys::evict(&open.file, extent.offset..extent.offset + extent.file_len());
                }
            }
        });
    }
}

impl Region {
    fn reason(&self) -> &'static str {
        match self.kind {
            SpanKind::Lost if self.extent == NO_EXTENT => "no valid extent covers it",
            SpanKind::Lost => "its bytes were lost",
            _ => "",
        }
    }
}

impl ExtentReader {
    /// Fills `out` with the unverified log bytes at `lsn`, or returns their first absent part.
    pub fn read_at(&self, lsn: u64, out: &mut [u8]) -> Result<Option<Absent>> {
        for (region, Range { start, end }) in self.overlapping(lsn..lsn.saturating_add(out.len() as u64)) {
            if !region.kind.has_data() {
                return Ok(Some(Absent {
                    kind: region.kind,
                    lsn: start,
                    end_lsn: end,
                    reason: region.reason(),
                }));
            }
            let part = &mut out[(start - lsn) as usize..(end - lsn) as usize];
            let count =
                self.read_data(&self.extents[region.extent], region.offset + start - region.lsn, part)?;
            if count < part.len() {
                let reason = "its log file is missing, truncated or unreadable";
                return Ok(Some(Absent {
                    kind: SpanKind::Lost,
                    lsn: start + count as u64,
                    end_lsn: end,
                    reason,
                }));
            }
        }
        Ok(None)
    }

    /// Like `read_at`, but also rejects the old entries that a lost write leaves in a recycled file.
    /// It reads the whole of every span that it touches, unless that was verified recently.
    pub(super) fn read_fresh(&self, lsn: u64, out: &mut [u8]) -> Result<Option<Absent>> {
        if let Some(absent) = self.read_at(lsn, out)? {
            return Ok(Some(absent));
        }
        let (files, end_lsn, mut whole) = (self.files.get(), lsn + out.len() as u64, Vec::new());
        let first = self.extents.partition_point(|extent| extent.lsn <= lsn).saturating_sub(1);
        for extent in self.extents[first..].iter().take_while(|extent| extent.lsn < end_lsn) {
            if !self.may_have_stale_entries(extent)? {
                continue;
            }
            for (start, offset, span) in extent.located_spans().take_while(|located| located.0 < end_lsn) {
                let end = start + u64::from(span.length);
                let is_stale = if span.hash == 0 || end <= lsn {
                    false
                } else if lsn <= start && end <= end_lsn {
                    scan::is_stale(start, &out[(start - lsn) as usize..(end - lsn) as usize], span)
                } else if files.was_span_verified((extent.file, offset)) {
                    false
                } else {
                    whole.clear();
                    whole.resize(span.length as usize, 0);
                    self.read_data(extent, offset, &mut whole)?;
                    let is_stale = scan::is_stale(start, &whole, span);
                    if !is_stale {
                        files.add_verified_span((extent.file, offset));
                    }
                    is_stale
                };
                if is_stale {
                    let (lsn, end_lsn) = (start.max(lsn), end.min(end_lsn));
                    return Ok(Some(Absent {
                        kind: SpanKind::Lost,
                        lsn,
                        end_lsn,
                        reason: scan::STALE_REASON,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Returns where log ranges are stored, or `None` if any part has no data or no readable file.
    pub fn locate(&self, ranges: impl Iterator<Item = Range<u64>>) -> Option<Vec<FileRange>> {
        let parts = ranges.flat_map(|range| self.overlapping(range)).map(|(region, Range { start, end })| {
            let extent = region.kind.has_data().then(|| &self.extents[region.extent])?;
            let open = self.file_of(extent).ok()??;
            Some(FileRange {
                open,
                offset: region.offset + start - region.lsn,
                length: (end - start) as usize,
            })
        });
        parts.collect()
    }

    /// Starts to read log bytes into the page cache.
    pub fn will_need(&self, lsn: u64, length: u64) {
        for (region, Range { start, end }) in self.overlapping(lsn..lsn.saturating_add(length)) {
            let open = region.kind.has_data().then(|| self.file_of(&self.extents[region.extent]));
            if let Some(Ok(Some(open))) = open {
                sys::will_need(
                    &open.file,
                    region.offset + start - region.lsn..region.offset + end - region.lsn,
                );
            }
        }
    }

    /// Returns the regions that overlap `range`, each with the overlap.
    fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = (&Region, Range<u64>)> {
        self.regions[self.regions.partition_point(|region| region.end_lsn <= range.start)..]
            .iter()
            .map(move |region| (region, region.lsn.max(range.start)..region.end_lsn.min(range.end)))
            .take_while(|(_, overlap)| !overlap.is_empty())
    }

    fn extent_at(&self, lsn: u64) -> Option<&Extent> {
        let (region, _) = self.overlapping(lsn..lsn.saturating_add(1)).next()?;
        self.extents.get(region.extent)
    }

    /// Returns whether the hashes of the extent's spans must be verified.
    fn may_have_stale_entries(&self, extent: &Extent) -> Result<bool> {
        let has_hash = extent.spans.iter().any(|span| span.hash != 0);
        Ok(has_hash && self.file_of(extent)?.is_none_or(|open| open.may_have_stale_entries()))
    }

    /// Returns the data of the span at `lsn` if its hash cannot be confirmed. Zeros replace an
    /// unreadable end.
    pub(super) fn load_stale_span(
        &self,
        extent: &Extent,
        lsn: u64,
        offset: u64,
        span: Span,
    ) -> Result<Option<Vec<u8>>> {
        if span.hash == 0 || !self.may_have_stale_entries(extent)? {
            return Ok(None);
        }
        let mut data = vec![0; span.length as usize];
        let is_stale = self.read_data(extent, offset, &mut data)? > 0 && scan::is_stale(lsn, &data, span);
        Ok(is_stale.then_some(data))
    }

    fn file_of(&self, extent: &Extent) -> Result<Option<Arc<OpenFile>>> {
        Ok(self.files.get().open(extent.file)?.filter(|open| open.may_hold(extent)))
    }

    /// Reads from the file of `extent`, and returns the number of bytes that are available.
    fn read_data(&self, extent: &Extent, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.file_of(extent)?.map_or(Ok(0), |open| read_available(&open.file, out, offset))
    }

    /// Appends the data of `span`, which is at `lsn`, to `data`. Returns the span, or its readable
    /// part and a lost span.
    pub(super) fn load_span(
        &self,
        lsn: u64,
        mut span: Span,
        data: &mut Vec<u8>,
    ) -> Result<impl Iterator<Item = Span> + use<>> {
        if !self.extent_at(lsn).map_or(Ok(true), |extent| self.may_have_stale_entries(extent))? {
            span.hash = 0;
        }
        let before = data.len();
        data.resize(before + span.data_len() as usize, 0);
        // A span with a hash can still be verified later. A part of one cannot.
        let read = if span.hash == 0 { Self::read_fresh } else { Self::read_at };
        let spans = match read(self, lsn, &mut data[before..])? {
            None => [Some(span), None],
            Some(absent) => {
                let count = (absent.lsn - lsn) as u32;
                data.truncate(before + count as usize);
                let readable = (count > 0).then(|| Span::new(span.kind, count));
                [readable, Some(Span::new(SpanKind::Lost, span.length - count))]
            }
        };
        Ok(spans.into_iter().flatten())
    }

    /// Verifies the entries of `range`. Returns the number of bytes read and the corrupt ranges.
    fn scan_range(&self, range: Range<u64>) -> Result<(usize, Vec<CorruptRange>)> {
        let stored = self.extents.iter().flat_map(Extent::located_spans);
        let mut stored = stored
            .filter(|&(lsn, _, span)| lsn < range.end && range.start < lsn + u64::from(span.length))
            .peekable();
        let first_lsn = stored.peek().map_or(range.start, |first| first.0.min(range.start));
        let (mut spans, mut data, mut at) = (Vec::new(), Vec::new(), first_lsn);
        data.reserve(self.extents.iter().map(Extent::data_len).sum::<u64>() as usize);
        for (lsn, _, span) in stored {
            spans.extend(lost_spans(at..lsn));
            spans.extend(self.load_span(lsn, span, &mut data)?);
            at = lsn + u64::from(span.length);
        }
        spans.extend(lost_spans(at..range.end));
        Ok((data.len(), scan::scan_within(first_lsn, &data, &spans, &range)))
    }
}

fn lost_spans(range: Range<u64>) -> impl Iterator<Item = Span> {
    let end = range.end;
    let length = move |start: u64| (end - start).min(u64::from(SPAN_BYTES_MAX)) as u32;
    range.step_by(SPAN_BYTES_MAX as usize).map(move |start| Span::new(SpanKind::Lost, length(start)))
}
