//! Reads single records from the log files for a subscription, in one call without the GIL.
use crate::log_files::{ExtentReader, FileRange};
use crate::state::locked;
use pyo3::prelude::*;
use sprawl_core::delivery::record_read as core;
use std::sync::{Arc, Mutex};

/// Passing over the extents of this many log bytes costs about as much as looking up the next one.
const EXTENT_GAP_BYTES_MAX: u64 = 1024 * 1024;
/// One read in this many is tested for being in the page cache.
const PROBE_INTERVAL: usize = 64;

#[pyclass(frozen, module = "sprawl._native")]
pub struct RecordRead {
    pub inner: Arc<core::RecordRead>,
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct LoadedRecords {
    inner: Mutex<Option<core::LoadedRecords>>,
}

impl LoadedRecords {
    pub fn take(&self) -> Option<core::LoadedRecords> {
        locked(&self.inner).take()
    }
}

#[pymethods]
impl RecordRead {
    fn ranges(&self) -> Vec<(u64, u64)> {
        self.inner.ranges(EXTENT_GAP_BYTES_MAX).map(|range| (range.start, range.end - range.start)).collect()
    }

    fn load(&self, py: Python<'_>, reader: Option<&ExtentReader>) -> LoadedRecords {
        let loaded = py.detach(|| {
            let Some(reader) = reader else { return self.inner.load(|_, _| false) };
            let probed = reader.locate(self.inner.reads().step_by(PROBE_INTERVAL));
            if probed.is_none_or(|ranges| ranges.iter().any(FileRange::is_uncached)) {
                // Let the device work on all of them at once.
                self.inner.reads().for_each(|range| reader.will_need(range.start, range.end - range.start));
            }
            self.inner.load(|lsn, out| matches!(reader.read_at(lsn, out), Ok(None)))
        });
        LoadedRecords { inner: Mutex::new(Some(loaded)) }
    }
}
