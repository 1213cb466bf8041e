//! Bindings of the on-disk formats. Results share one allocation, and long operations release the
//! GIL.
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyTuple};
use sprawl_core::batch;
use sprawl_core::disk::{self, Corruption, Header, KeyEntry, Pair, PartitionEntries, SlotEntries};

use crate::codec::released;
use crate::errors::to_py;
use crate::named_tuples::LastBatch;
use crate::slice::{Slice, View};

pub fn corrupt(corruption: Corruption) -> PyErr {
    to_py(corruption.into())
}

type PyPair<'py> = (Bound<'py, PyBytes>, Slice);

fn to_pairs(py: Python<'_>, pairs: Vec<Pair>) -> Vec<PyPair<'_>> {
    pairs.into_iter().map(|pair| (PyBytes::new(py, &pair.key), Slice { inner: pair.value })).collect()
}

/// Returns `parts` as byte slices, with their total length.
fn slices(parts: &[View]) -> (Vec<&[u8]>, usize) {
    (parts.iter().map(|part| &**part).collect(), parts.iter().map(|part| part.len()).sum())
}

fn header_dict<'py>(py: Python<'py>, header: &Header) -> PyResult<Bound<'py, PyDict>> {
    let dict = PyDict::new(py);
    dict.set_item("first_lsn", header.first_lsn)?;
    dict.set_item("end_lsn", header.end_lsn)?;
    dict.set_item("batches", header.batches)?;
    dict.set_item("records", header.records)?;
    dict.set_item("oldest_ns", header.oldest_ns)?;
    dict.set_item("newest_ns", header.newest_ns)?;
    dict.set_item("bloom_bytes", header.bloom_bytes)?;
    dict.set_item("value_counts", PyTuple::new(py, header.value_counts)?)?;
    Ok(dict)
}

type PyWindow<'py> = (Bound<'py, PyDict>, Vec<PyPair<'py>>);

#[pyfunction]
#[pyo3(signature = (first_lsn, parts, verify, skip=Vec::new()))]
fn build_window(
    py: Python<'_>,
    first_lsn: u64,
    parts: Vec<View>,
    verify: bool,
    skip: Vec<(u64, u64)>,
) -> PyResult<PyWindow<'_>> {
    let (parts, total) = slices(&parts);
    let window = released(py, total, || disk::build(first_lsn, &parts, verify, &skip)).map_err(corrupt)?;
    Ok((header_dict(py, &window.header)?, to_pairs(py, window.pairs)))
}

#[pyfunction]
#[allow(clippy::large_types_passed_by_value)] // PyO3 extracts arrays only by value.
fn index_without_slots(
    py: Python<'_>,
    index: Vec<(View, View)>,
    slots: disk::SlotBits,
) -> PyResult<Option<PyWindow<'_>>> {
    let index: Vec<_> = index.iter().map(|(key, value)| (&**key, &**value)).collect();
    let window = py.detach(|| disk::without_slots(&index, &slots)).map_err(corrupt)?;
    window.map(|window| Ok((header_dict(py, &window.header)?, to_pairs(py, window.pairs)))).transpose()
}

#[pyfunction]
fn dedup_without_partitions(
    py: Python<'_>,
    values: Vec<View>,
    partitions: Vec<(u64, u16)>,
) -> PyResult<Vec<Option<Bound<'_, PyBytes>>>> {
    let (values, total) = slices(&values);
    let filtered = released(py, total, || {
        let partitions = partitions.into_iter().collect();
        values.iter().map(|value| disk::dedup_without(value, &partitions)).collect::<Result<Vec<_>, _>>()
    });
    Ok(filtered.map_err(corrupt)?.into_iter().map(|value| Some(PyBytes::new(py, &value?))).collect())
}

/// Decodes the little-endian u32 positions returned by `LogStorage.window`.
fn positions(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect()
}

#[pyfunction]
fn seal_window(py: Python<'_>, first_lsn: u64, parts: Vec<View>, keyed: View) -> PyResult<PyWindow<'_>> {
    let (parts, total) = slices(&parts);
    let keyed = positions(&keyed);
    let window = released(py, total, || disk::seal(first_lsn, &parts, &keyed)).map_err(corrupt)?;
    Ok((header_dict(py, &window.header)?, to_pairs(py, window.pairs)))
}

type PyPlace = (u64, u16, u64);

fn places(entries: impl IntoIterator<Item = KeyEntry>) -> Vec<PyPlace> {
    entries.into_iter().map(|entry| (entry.topic_id, entry.partition, entry.offset)).collect()
}

#[pyfunction]
fn may_be_generated_key(key: &str) -> bool {
    batch::is_generated_key(key.as_bytes())
}

#[pyfunction]
fn key_hash<'py>(py: Python<'py>, key: &str) -> Bound<'py, PyBytes> {
    PyBytes::new(py, &batch::key_hash(key.as_bytes()).to_be_bytes())
}

#[pyfunction]
fn find_key_entries(value: View, hash: [u8; 16]) -> PyResult<(Vec<PyPlace>, bool)> {
    let key = u128::from_be_bytes(hash);
    let (mut found, mut last) = (Vec::new(), 0);
    for entry in disk::key_entries(&value).map_err(corrupt)? {
        last = entry.key;
        if entry.key == key {
            found.push(entry);
        }
    }
    Ok((places(found), last <= key))
}

#[pyfunction]
fn without_lookup_ids(py: Python<'_>, value: View) -> PyResult<Option<Bound<'_, PyBytes>>> {
    let kept = disk::filter_keys(&value, |entry| entry.append_ns != 0).map_err(corrupt)?;
    Ok(kept.map(|kept| PyBytes::new(py, &kept)))
}

#[pyfunction]
fn key_hash_range(value: View) -> PyResult<(u128, u128)> {
    let entries = disk::key_entries(&value).map_err(corrupt)?;
    Ok(entries.fold((u128::MAX, 0), |(first, _), entry| (first.min(entry.key), entry.key)))
}

#[pyfunction]
fn window_header(py: Python<'_>, value: View) -> PyResult<Bound<'_, PyDict>> {
    header_dict(py, &Header::parse(&value).map_err(corrupt)?)
}

#[pyfunction]
fn check_index_value(key: View, value: View) -> PyResult<()> {
    disk::check_value(&key, &value).map_err(corrupt)
}

#[pyfunction]
fn locate_bloom_block(topic_id: u64, partition: u16, bloom_bytes: u32) -> Option<(u16, u32)> {
    disk::locate_bloom_block(topic_id, partition, bloom_bytes).map(|place| (place.number, place.byte))
}

#[pyfunction]
fn bloom_admits(value: View, topic_id: u64, partition: u16, bloom_bytes: u32) -> PyResult<bool> {
    disk::Bloom::open(&value)
        .and_then(|bloom| bloom.admits(topic_id, partition, bloom_bytes))
        .map_err(corrupt)
}

type PyEntry = (u64, u32, u32, u32, i64);

fn to_entries((entries, is_more): (Vec<disk::PartitionEntry>, bool)) -> (Vec<PyEntry>, bool) {
    let entries = entries
        .into_iter()
        .map(|entry| (entry.base, entry.lsn_rel, entry.length, entry.records, entry.append_ns))
        .collect();
    (entries, is_more)
}

#[pyfunction]
fn find_entries(
    value: View,
    topic_id: u64,
    partition: u16,
    offset: u64,
    bytes_max: u64,
) -> PyResult<(Vec<PyEntry>, bool)> {
    let entries = PartitionEntries::open(&value).map_err(corrupt)?;
    Ok(to_entries(entries.find(topic_id, partition, offset, bytes_max)))
}

type PyPlaced = (u64, u16, u64, u32, u32, u32);

#[pyfunction]
fn all_entries(value: View) -> PyResult<Vec<PyPlaced>> {
    let entries = PartitionEntries::open(&value).map_err(corrupt)?;
    let placed = |at: usize| {
        let entry = entries.get(at);
        (entry.topic_id, entry.partition, entry.base, entry.records, entry.lsn_rel, entry.length)
    };
    Ok((0..entries.len()).map(placed).collect())
}

type PyNamed = (u32, u32, u16, u64, u16, u64, u32);

#[pyfunction]
#[allow(clippy::large_types_passed_by_value)] // PyO3 extracts arrays only by value.
fn entries_of_slots(value: View, slots: disk::SlotBits) -> PyResult<Vec<PyNamed>> {
    let entries = PartitionEntries::open(&value).map_err(corrupt)?;
    Ok((0..entries.len())
        .map(|at| entries.get(at))
        .filter(|one| disk::has_slot(&slots, one.slot))
        .map(|one| (one.lsn_rel, one.length, one.slot, one.topic_id, one.partition, one.base, one.records))
        .collect())
}

#[pyfunction]
fn last_entries(value: View) -> PyResult<Vec<LastBatch>> {
    let entries = PartitionEntries::open(&value).map_err(corrupt)?.last_of_each();
    Ok(entries
        .into_iter()
        .map(|last| LastBatch {
            topic_id: last.topic_id,
            partition: last.partition,
            slot: last.slot,
            base: last.base,
            records: last.records,
            append_ns: last.append_ns,
        })
        .collect())
}

type PySequence = (u64, u32, u32);

#[pyfunction]
fn find_sequences(
    value: View,
    slot: u16,
    sequence: u64,
    count_max: usize,
) -> PyResult<(Vec<PySequence>, bool)> {
    let (entries, is_more) = SlotEntries::open(&value).map_err(corrupt)?.find(slot, sequence, count_max);
    let entries = entries.into_iter().map(|entry| (entry.sequence, entry.lsn_rel, entry.epoch)).collect();
    Ok((entries, is_more))
}

#[pyfunction]
fn last_sequences(value: View) -> PyResult<Vec<(u16, u64, u32)>> {
    let entries = SlotEntries::open(&value).map_err(corrupt)?.last_of_each();
    Ok(entries.into_iter().map(|last| (last.slot, last.sequence, last.epoch)).collect())
}

type PyState<'py> = (Bound<'py, PyBytes>, Option<Bound<'py, PyBytes>>);

#[pyfunction]
fn state_entries(py: Python<'_>, value: View) -> PyResult<Vec<PyState<'_>>> {
    let states = disk::state_entries(&value).map_err(corrupt)?;
    Ok(states
        .into_iter()
        .map(|(key, state)| (PyBytes::new(py, key), state.map(|state| PyBytes::new(py, state))))
        .collect())
}

#[pyfunction]
fn record_kinds() -> Vec<(&'static str, Vec<u8>, usize, String, String)> {
    let mut rows = Vec::new();
    for kind in sprawl_core::log::RECORD_KINDS {
        let (scope, deletion) = (format!("{:?}", kind.scope), format!("{:?}", kind.deletion));
        rows.push((kind.name, vec![kind.code], kind.key_len, scope, deletion));
    }
    rows
}

#[pyfunction]
fn state_pack(states: Vec<(View, Option<View>)>) -> PyResult<Vec<Slice>> {
    let states = states.iter().map(|(key, state)| (&**key, state.as_deref()));
    let values = disk::state_pack(states).map_err(corrupt)?;
    Ok(values.into_iter().map(|inner| Slice { inner }).collect())
}

/// Adds the functions of this file to `sprawl._native`.
pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(build_window, module)?)?;
    module.add_function(wrap_pyfunction!(index_without_slots, module)?)?;
    module.add_function(wrap_pyfunction!(dedup_without_partitions, module)?)?;
    module.add_function(wrap_pyfunction!(key_hash_range, module)?)?;
    module.add_function(wrap_pyfunction!(without_lookup_ids, module)?)?;
    module.add_function(wrap_pyfunction!(seal_window, module)?)?;
    module.add_function(wrap_pyfunction!(key_hash, module)?)?;
    module.add_function(wrap_pyfunction!(may_be_generated_key, module)?)?;
    module.add_function(wrap_pyfunction!(find_key_entries, module)?)?;
    module.add_function(wrap_pyfunction!(window_header, module)?)?;
    module.add_function(wrap_pyfunction!(check_index_value, module)?)?;
    module.add_function(wrap_pyfunction!(entries_of_slots, module)?)?;
    module.add_function(wrap_pyfunction!(locate_bloom_block, module)?)?;
    module.add_function(wrap_pyfunction!(bloom_admits, module)?)?;
    module.add_function(wrap_pyfunction!(find_entries, module)?)?;
    module.add_function(wrap_pyfunction!(all_entries, module)?)?;
    module.add_function(wrap_pyfunction!(last_entries, module)?)?;
    module.add_function(wrap_pyfunction!(find_sequences, module)?)?;
    module.add_function(wrap_pyfunction!(last_sequences, module)?)?;
    module.add_function(wrap_pyfunction!(state_entries, module)?)?;
    module.add_function(wrap_pyfunction!(record_kinds, module)?)?;
    module.add_function(wrap_pyfunction!(state_pack, module)?)
}
