//! Bindings of the headers of log files and extents.
use crate::named_tuples;
use crate::slice::View;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::disk::extent::{Extent, ExtentKind, FileHeader, Span, SpanKind};

fn extent_kind(code: u8) -> PyResult<ExtentKind> {
    ExtentKind::from_code(code).ok_or_else(|| PyValueError::new_err(format!("unknown extent kind {code}")))
}

#[pyfunction]
#[pyo3(signature = (kind, log_id, number, salt, *, is_first_use=false))]
fn encode_file_header(
    kind: u8,
    log_id: u64,
    number: u64,
    salt: u64,
    is_first_use: bool,
) -> PyResult<Vec<u8>> {
    Ok(FileHeader { kind: extent_kind(kind)?, log_id, number, salt, is_first_use }.encode())
}

#[pyfunction]
fn parse_file_header(page: View) -> Option<(u8, u64, u64, u64)> {
    let FileHeader { kind, log_id, number, salt, .. } = FileHeader::parse(&page).ok()?;
    Some((kind as u8, log_id, number, salt))
}

#[pyfunction]
fn encode_extent(kind: u8, offset: u64, lsn: u64, spans: Vec<(u8, u32)>) -> PyResult<Vec<u8>> {
    let kind = extent_kind(kind)?;
    let spans = spans.into_iter().map(|(kind, length)| Some(Span::new(SpanKind::from_code(kind)?, length)));
    let extent =
        spans.collect::<Option<_>>().map(|spans| Extent { kind, salt: 0, file: 0, offset, lsn, spans });
    let encoded = extent.filter(Extent::is_valid).map(|extent| extent.encode());
    encoded.ok_or_else(|| PyValueError::new_err(format!("invalid extent at log position {lsn}")))
}

/// Parses a value of the `log` database, which has nothing after the header.
pub(super) fn parse_value(value: &[u8]) -> Option<Extent> {
    Extent::parse(value).ok().filter(|extent| extent.header_len() == value.len())
}

#[pyfunction]
fn parse_extent(py: Python<'_>, value: View) -> Option<named_tuples::Extent> {
    let extent = parse_value(&value)?;
    Some(named_tuples::Extent {
        kind: extent.kind as u8,
        file_number: extent.file,
        offset: extent.offset,
        lsn: extent.lsn,
        end_lsn: extent.end_lsn(),
        file_bytes: extent.file_len(),
        value: PyBytes::new(py, &value).unbind(),
    })
}

/// Verifies pairs of the `log` database, and joins the extents that are adjacent in a file.
#[pyfunction]
fn join_extents(
    pairs: &Bound<'_, PyAny>,
    mut end_lsn: u64,
) -> PyResult<(Vec<named_tuples::Extent>, Vec<Vec<u8>>)> {
    let (mut joined, mut other_keys) = (Vec::<named_tuples::Extent>::new(), Vec::new());
    for pair in pairs.try_iter()? {
        let (key, value): (View, View) = pair?.extract()?;
        let is_next = |extent: &Extent| *key == extent.lsn.to_be_bytes() && extent.lsn >= end_lsn;
        let Some(extent) = parse_value(&value).filter(is_next) else {
            other_keys.push(key.to_vec());
            continue;
        };
        end_lsn = extent.end_lsn();
        let start = (extent.lsn, extent.file, extent.offset);
        match joined.last_mut() {
            Some(last) if (last.end_lsn, last.file_number, last.offset + last.file_bytes) == start => {
                last.end_lsn = end_lsn;
                last.file_bytes += extent.file_len();
            }
            _ => joined.extend(parse_extent(pairs.py(), value)),
        }
    }
    Ok((joined, other_keys))
}

#[pyfunction]
fn extent_spans(value: View) -> Vec<(u8, u32)> {
    let spans = parse_value(&value).map_or_default(|extent| extent.spans);
    spans.into_iter().map(|span| (span.kind as u8, span.length)).collect()
}

/// Adds the functions of this file to `sprawl._native`.
pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(encode_file_header, module)?)?;
    module.add_function(wrap_pyfunction!(parse_file_header, module)?)?;
    module.add_function(wrap_pyfunction!(encode_extent, module)?)?;
    module.add_function(wrap_pyfunction!(parse_extent, module)?)?;
    module.add_function(wrap_pyfunction!(join_extents, module)?)?;
    module.add_function(wrap_pyfunction!(extent_spans, module)?)
}
