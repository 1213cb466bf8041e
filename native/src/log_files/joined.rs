//! Reads the ranges of a whole window into one buffer, for an upload.
use pyo3::prelude::*;
use sprawl_core::disk::extent::Extent;
use sprawl_core::problem::{Code, Problem};

use super::os_error;
use super::reader::{Absent, ExtentReader};
use crate::errors::to_py;
use crate::scheduling::call_yield_point;
use crate::slice::Slice;

/// A read of this size stays in the CPU cache while it is zeroed, filled and verified.
const READ_BYTES: u64 = 192 * 1024;

#[pymethods]
impl ExtentReader {
    fn read_joined(
        &self,
        py: Python<'_>,
        ranges: Vec<(u64, usize)>,
        yield_point: Option<Py<PyAny>>,
    ) -> PyResult<Slice> {
        let mut data = Vec::with_capacity(ranges.iter().map(|range| range.1).sum());
        let absent = py.detach(|| {
            let spans = self.extents.iter().flat_map(Extent::located_spans);
            let span_starts: Vec<u64> = spans.map(|located| located.0).collect();
            for &(mut lsn, length) in &ranges {
                let end_lsn = lsn + length as u64;
                while lsn < end_lsn {
                    // Verifying part of a span would read all of it again.
                    let next = span_starts.partition_point(|&start| start < lsn + READ_BYTES);
                    let until_lsn = span_starts.get(next).map_or(end_lsn, |&start| start.min(end_lsn));
                    let at = data.len();
                    data.resize(at + (until_lsn - lsn) as usize, 0);
                    if let Some(absent) = self.read_fresh(lsn, &mut data[at..])? {
                        return Ok(Some(absent));
                    }
                    lsn = until_lsn;
                    call_yield_point(yield_point.as_ref());
                }
            }
            Ok(None)
        });
        if let Some(Absent { lsn, end_lsn, reason, .. }) = absent.map_err(os_error)? {
            let detail = format!("log positions {lsn} to {end_lsn}: {reason}");
            return Err(to_py(Problem::new(Code::LogDamaged, detail)));
        }
        Ok(Slice { inner: data.into() })
    }
}
