//! Bindings for merging the segments of the cloud tier.
use std::collections::HashMap;
use std::sync::Arc;

use pyo3::exceptions::PyIndexError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use sprawl_core::segment::{Cover, Merge, MergeTarget};

use crate::scheduling::call_yield_point;
use crate::segment::{PyCover, PyTopic, SegmentManifest, to_py_error, to_topics};
use crate::slice::Slice;

#[pyclass(frozen, module = "sprawl._native")]
pub struct SegmentMerge {
    inner: Merge,
    topics: Vec<PyTopic>,
}

impl SegmentMerge {
    fn require_output(&self, output: usize) -> PyResult<()> {
        let count = self.inner.outputs_count();
        let error = || PyIndexError::new_err(format!("no output {output} among {count}"));
        (output < count).then_some(()).ok_or_else(error)
    }
}

#[pymethods]
impl SegmentMerge {
    #[new]
    #[allow(clippy::too_many_arguments, reason = "a single call from Python")]
    fn new(
        py: Python<'_>,
        inputs: Vec<PyRef<'_, SegmentManifest>>,
        topics: Vec<PyTopic>,
        classes: HashMap<u64, u8>,
        name: String,
        first_part: u16,
        covers: Vec<PyCover>,
        file_bytes: u64,
    ) -> PyResult<Self> {
        let inputs = inputs.iter().map(|manifest| Arc::clone(&manifest.inner)).collect();
        let covers = covers.into_iter().map(|(slot, epoch, first, last)| Cover { slot, epoch, first, last });
        let target = MergeTarget { name, first_part, covers: covers.collect(), classes, file_bytes };
        let inner = py.detach(|| Merge::plan(inputs, &to_topics(&topics), target)).map_err(to_py_error)?;
        Ok(Self { inner, topics })
    }

    #[getter]
    fn outputs_count(&self) -> usize {
        self.inner.outputs_count()
    }

    fn downloads(&self, output: usize) -> PyResult<Vec<(usize, u64, u64)>> {
        self.require_output(output)?;
        Ok(self.inner.downloads(output).iter().map(|(input, it)| (*input, it.at, it.length)).collect())
    }

    #[pyo3(signature = (output, data, yield_point = None))]
    fn write(
        &self,
        py: Python<'_>,
        output: usize,
        data: Vec<PyBackedBytes>,
        yield_point: Option<Py<PyAny>>,
    ) -> PyResult<(Vec<u8>, Slice)> {
        self.require_output(output)?;
        let pause = || call_yield_point(yield_point.as_ref());
        let written = py.detach(|| self.inner.write(output, data, &to_topics(&self.topics), &pause));
        written.map(|one| (one.manifest.encode(), Slice { inner: one.data.into() })).map_err(to_py_error)
    }
}
