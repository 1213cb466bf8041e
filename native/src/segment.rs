//! Bindings for building and reading the Parquet segments of the cloud tier.
use std::collections::HashMap;
use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;
use sprawl_core::segment::{
    self, Bounds, Cover, DigestAlgorithm, Manifest, PartitionEnds, PartitionRange, Removal, Removals, Seek,
    SegmentError, Topic, UploadContext,
};

use crate::codec::released;
use crate::errors::to_py;
use crate::named_tuples::{CloudSpan, ReadRequest};
use crate::scheduling::call_yield_point;
use crate::slice::{Slice, View};

pub fn to_py_error(error: SegmentError) -> PyErr {
    to_py(error.into())
}

pub type PyCover = (u16, u32, u64, u64);

fn to_covers(covers: &[Cover]) -> Vec<PyCover> {
    covers.iter().map(|cover| (cover.slot, cover.epoch, cover.first, cover.last)).collect()
}

fn to_range(range: &PartitionRange) -> CloudSpan {
    CloudSpan {
        topic_id: range.topic_id,
        partition: range.partition,
        slot: range.slot,
        first: range.first,
        last: range.last,
        records: range.count,
        oldest_ns: range.oldest_ns,
        newest_ns: range.newest_ns,
        log_bytes: range.log_bytes,
        expiry_ns: range.last_expiry_ns,
    }
}

/// Reverses [`to_range`]. The row number is not preserved.
pub fn from_range(range: CloudSpan) -> PartitionRange {
    let CloudSpan { topic_id, partition, slot, first, last, oldest_ns, newest_ns, log_bytes, .. } = range;
    PartitionRange {
        topic_id,
        first,
        last,
        row: 0,
        oldest_ns,
        newest_ns,
        log_bytes,
        last_expiry_ns: range.expiry_ns,
        count: range.records,
        partition,
        slot,
    }
}

type PyParts<'py> = Vec<Bound<'py, PyBytes>>;
pub type PyTopic = (u64, Option<String>, Vec<(i64, u64)>);
type PySegments<'py> = (Vec<PyCover>, Vec<(Bound<'py, PyBytes>, Slice)>);
/// A row group's ordinal, its size in the file, and the log bytes of its live and its removed rows.
type PyGroupUsage = (u32, u64, u64, u64);

/// Converts the tuples that select rows to remove, which are also sent between nodes. Each has a topic
/// id, a partition, a start offset and an expiry time, and then the bounds of any settled ranges.
fn to_removals(removals: &[Vec<u64>]) -> PyResult<Removals> {
    let to_entry = |fields: &Vec<u64>| {
        let &[topic_id, partition, start_offset, expired_ns, ref bounds @ ..] = &fields[..] else {
            return None;
        };
        let settled = bounds.chunks(2).map(|pair| Some(pair[0]..*pair.get(1)?)).collect::<Option<_>>()?;
        let removal = Removal { start_offset, expired_ns: expired_ns.try_into().ok()?, settled };
        Some(((topic_id, partition.try_into().ok()?), removal))
    };
    let entries: Option<_> = removals.iter().map(to_entry).collect();
    entries
        .ok_or_else(|| PyValueError::new_err("a removal has an invalid partition, time or number of fields"))
}

pub fn to_topics(topics: &[PyTopic]) -> Vec<Topic<'_>> {
    topics
        .iter()
        .map(|(id, name, ttl_history)| Topic { id: *id, name: name.as_deref(), ttl_history })
        .collect()
}

/// The owned form of [`UploadContext`], from the `UploadContext` of `sprawl/common/native_types.py`.
#[derive(Default, FromPyObject)]
struct PyUploadContext {
    epoch: u64,
    covered: Vec<(u16, u64)>,
    slots: Option<Vec<u16>>,
    aborted: Vec<(u64, u16, u64, u64)>,
    start_offsets: Vec<(u64, u16, u64)>,
    settled: Vec<(u64, u16, u64, u64)>,
    classes: Vec<(u64, u8)>,
    compresses_lightly: bool,
    uses_xxh3: bool,
}

impl PyUploadContext {
    fn sort_and_borrow(&mut self) -> UploadContext<'_> {
        self.covered.sort_unstable();
        self.aborted.sort_unstable();
        self.classes.sort_unstable();
        if let Some(slots) = &mut self.slots {
            slots.sort_unstable();
        }
        UploadContext {
            epoch: self.epoch,
            covered: &self.covered,
            slots: self.slots.as_deref(),
            aborted: &self.aborted,
            start_offsets: &self.start_offsets,
            settled: &self.settled,
            classes: &self.classes,
            compresses_lightly: self.compresses_lightly,
            digest_algorithm: if self.uses_xxh3 { DigestAlgorithm::Xxh3 } else { DigestAlgorithm::Sha256 },
        }
    }
}

#[pyfunction]
#[pyo3(signature = (parts, topics, context = PyUploadContext::default(), yield_point = None))]
fn build_segments(
    py: Python<'_>,
    parts: Vec<View>,
    topics: Vec<PyTopic>,
    mut context: PyUploadContext,
    yield_point: Option<Py<PyAny>>,
) -> PyResult<PySegments<'_>> {
    let slices: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
    let total = slices.iter().map(|slice| slice.len()).sum();
    let (topics, context) = (to_topics(&topics), context.sort_and_borrow());
    let pause = || call_yield_point(yield_point.as_ref());
    let build = || segment::build_replicated(&slices, &topics, &context, &Bounds::default(), &pause);
    let built = released(py, total, build).map_err(to_py_error)?;
    let segments = built.segments.into_iter();
    let segments =
        segments.map(|one| (PyBytes::new(py, &one.manifest.encode()), Slice { inner: one.data.into() }));
    Ok((to_covers(&built.covers), segments.collect()))
}

#[pyfunction]
fn are_buffers_equal(py: Python<'_>, left: View, right: View) -> bool {
    released(py, left.len(), || *left == *right)
}

#[pyfunction]
#[pyo3(signature = (data, yield_point = None))]
fn crc32c(py: Python<'_>, data: View, yield_point: Option<Py<PyAny>>) -> u32 {
    released(py, data.len(), || segment::crc32c(&data, &|| call_yield_point(yield_point.as_ref())))
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct SegmentManifest {
    pub inner: Arc<Manifest>,
}

#[pymethods]
impl SegmentManifest {
    #[new]
    fn new(py: Python<'_>, data: View) -> PyResult<Self> {
        let inner = released(py, data.len(), || Manifest::parse(&data)).map_err(to_py_error)?;
        Ok(Self { inner: Arc::new(inner) })
    }

    #[getter]
    fn key(&self) -> &str {
        &self.inner.key
    }

    #[getter]
    fn size(&self) -> u64 {
        self.inner.size
    }

    #[getter]
    fn digest<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, self.inner.digest.as_bytes())
    }

    #[getter]
    fn uses_xxh3(&self) -> bool {
        self.inner.digest.algorithm == DigestAlgorithm::Xxh3
    }

    #[getter]
    fn footer_at(&self) -> u64 {
        self.inner.footer_at
    }

    #[getter]
    fn records(&self) -> u64 {
        self.inner.records
    }

    #[getter]
    fn oldest_ns(&self) -> i64 {
        self.inner.oldest_ns
    }

    #[getter]
    fn newest_ns(&self) -> i64 {
        self.inner.newest_ns
    }

    #[getter]
    fn checksums(&self) -> Vec<(u64, u64, u64)> {
        let manifest = &self.inner;
        let footer = (manifest.footer_at, manifest.size - manifest.footer_at, manifest.footer_sum);
        let groups = manifest.groups.iter().map(|group| (group.at, group.length, group.sum));
        groups.chain([footer]).collect()
    }

    #[getter]
    fn part(&self) -> (u16, u16) {
        (self.inner.part, self.inner.parts)
    }

    #[getter]
    fn covers(&self) -> Vec<PyCover> {
        to_covers(&self.inner.covers)
    }

    #[getter]
    fn partitions(&self) -> Vec<CloudSpan> {
        self.inner.partitions.iter().map(to_range).collect()
    }

    fn partition(&self, topic_id: u64, partition: u16) -> Option<CloudSpan> {
        self.inner.partition(topic_id, partition).map(to_range)
    }

    fn spans(&self, topic_id: u64, partition: u16) -> Vec<CloudSpan> {
        let index = self.inner.find(topic_id, partition);
        index.map_or_else(Vec::new, |index| self.inner.spans(index).iter().map(to_range).collect())
    }

    fn slots<'py>(&self, py: Python<'py>, bytes_max: usize) -> PyResult<Vec<(u16, PyParts<'py>)>> {
        let slots = py.detach(|| self.inner.slots(bytes_max)).map_err(to_py_error)?;
        let to_py = |parts: Vec<Vec<u8>>| parts.iter().map(|part| PyBytes::new(py, part)).collect();
        Ok(slots.into_iter().map(|(slot, parts)| (slot, to_py(parts))).collect())
    }

    #[getter]
    fn shared_group_bytes(&self) -> u64 {
        self.inner.shared_group_bytes()
    }

    fn encode(&self) -> Vec<u8> {
        self.inner.encode()
    }

    fn trim(
        &self,
        ends_by_slot: HashMap<u16, PartitionEnds>,
        count_rows: &Bound<'_, PyAny>,
    ) -> PyResult<Self> {
        let count =
            |range: &PartitionRange| -> PyResult<u32> { count_rows.call1((to_range(range),))?.extract() };
        Ok(Self { inner: Arc::new(self.inner.trim(&ends_by_slot, count)?) })
    }

    fn empty_part(&self, slot: u16) -> Vec<u8> {
        self.inner.empty_part(slot)
    }

    fn usage<'py>(
        &self,
        removals: Vec<Bound<'py, PyAny>>,
    ) -> PyResult<(Vec<PyGroupUsage>, Vec<Bound<'py, PyAny>>)> {
        let parsed: Vec<Vec<u64>> = removals.iter().map(PyAnyMethods::extract).collect::<PyResult<_>>()?;
        let (usage, affected) = self.inner.usage(&to_removals(&parsed)?);
        let selects_rows = |one: &[u64]| affected.binary_search(&(one[0], one[1] as u16)).is_ok();
        let effective =
            removals.into_iter().zip(&parsed).filter_map(|(given, one)| selects_rows(one).then_some(given));
        let groups = self.inner.groups.iter().zip(usage);
        Ok((
            groups.map(|(group, it)| (group.ordinal, group.length, it.live, it.removed)).collect(),
            effective.collect(),
        ))
    }

    #[pyo3(signature = (data, topics, obsolete, key, removals = Vec::new()))]
    fn rewrite(
        &self,
        py: Python<'_>,
        data: PyBackedBytes,
        topics: Vec<PyTopic>,
        obsolete: Vec<((u64, u16), PyBackedBytes)>,
        key: String,
        removals: Vec<Vec<u64>>,
    ) -> PyResult<(Vec<u8>, Vec<u8>)> {
        let removals = to_removals(&removals)?;
        let rewritten = py.detach(|| {
            let mut offsets = segment::ObsoleteOffsets::new();
            for (partition, packed) in &obsolete {
                let unpacked = packed.as_chunks().0.iter().copied().map(u64::from_le_bytes);
                offsets.entry(*partition).or_default().extend(unpacked);
            }
            segment::rewrite(&self.inner, data, &to_topics(&topics), &offsets, &removals, key)
        });
        rewritten.map(|segment| (segment.manifest.encode(), segment.data)).map_err(to_py_error)
    }

    fn locate(
        &self,
        topic_id: u64,
        partition: u16,
        offset: u64,
        since_ns: i64,
        rows_max: u64,
        bytes_max: u64,
    ) -> Option<(u64, u64)> {
        let seek = Seek { topic_id, partition, offset, since_ns, end: u64::MAX };
        self.inner.locate(&seek, rows_max, bytes_max).map(|found| (found.at, found.length))
    }

    fn time_spans(&self, py: Python<'_>, footer: &[u8]) -> Vec<segment::RowGroupSpan> {
        py.detach(|| self.inner.time_spans(footer))
    }

    fn groups_with_job_ids(&self, py: Python<'_>, footer: &[u8]) -> Vec<u64> {
        py.detach(|| self.inner.groups_with_job_ids(footer))
    }

    #[pyo3(signature = (topic_id, partition, offset, since_ns = 0))]
    fn row_groups(&self, topic_id: u64, partition: u16, offset: u64, since_ns: i64) -> Vec<(u64, u64, u64)> {
        let groups = self.inner.row_groups(&Seek { topic_id, partition, offset, since_ns, end: u64::MAX });
        groups.into_iter().map(|(group, end)| (group.at, group.length, end)).collect()
    }

    fn page<'py>(
        &self,
        py: Python<'py>,
        at: u64,
        data: PyBackedBytes,
        request: ReadRequest,
        bytes_max: usize,
    ) -> PyResult<Option<(Bound<'py, PyBytes>, u64, usize)>> {
        let ReadRequest { topic_id, partition, offset, since_ns, end, records } = request;
        let (seek, records_max) = (Seek { topic_id, partition, offset, since_ns, end }, records as usize);
        let page = py.detach(|| segment::page(&self.inner, at, data, &seek, records_max, bytes_max));
        Ok(page.map_err(to_py_error)?.map(|page| (PyBytes::new(py, &page.envelopes), page.end, page.records)))
    }

    fn __repr__(&self) -> String {
        format!(
            "SegmentManifest({}, {} records, {} bytes)",
            self.inner.key, self.inner.records, self.inner.size
        )
    }
}

/// Adds the functions of this file to `sprawl._native`.
pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(are_buffers_equal, module)?)?;
    module.add_function(wrap_pyfunction!(crc32c, module)?)?;
    module.add_function(wrap_pyfunction!(build_segments, module)?)
}
