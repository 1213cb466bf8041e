//! Bindings that compute the stored transaction state of partitions.
use crate::codec::released;
use crate::disk::corrupt;
use crate::slice::View;
use pyo3::prelude::*;
use sprawl_core::disk::{Corruption, TransactionEntry, transaction_entries};
use sprawl_core::log::transaction_checkpoint::{self as checkpoint, Checkpoint};
use std::collections::BTreeMap;

/// Slot, topic id, partition.
type PartitionKey = (u16, u64, u16);
/// The state record, and the new records of aborted ranges with their first offsets.
type PyCheckpoint = (Vec<u8>, Vec<(u64, Vec<u8>)>);

fn to_tuple(result: Result<Checkpoint, Corruption>) -> PyResult<PyCheckpoint> {
    result.map(|checkpoint| (checkpoint.state, checkpoint.aborted)).map_err(corrupt)
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct TransactionIndex {
    by_partition: BTreeMap<PartitionKey, Vec<TransactionEntry>>,
}

#[pymethods]
impl TransactionIndex {
    #[new]
    fn new(values: Vec<View>) -> PyResult<Self> {
        let mut by_partition: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for value in &values {
            for entry in transaction_entries(value).map_err(corrupt)? {
                by_partition.entry((entry.slot, entry.topic_id, entry.partition)).or_default().push(entry);
            }
        }
        Ok(Self { by_partition })
    }

    fn partitions(&self) -> Vec<PartitionKey> {
        self.by_partition.keys().copied().collect()
    }

    fn apply(&self, py: Python<'_>, partition: PartitionKey, state: Option<View>) -> PyResult<PyCheckpoint> {
        let entries = self.by_partition.get(&partition).map_or(&[][..], Vec::as_slice);
        let state = state.as_deref();
        let size = size_of_val(entries) + state.map_or(0, <[u8]>::len);
        to_tuple(released(py, size, || checkpoint::advance(state, entries)))
    }

    fn apply_over_losses(
        &self,
        partition: PartitionKey,
        state: Option<View>,
        loss_ends: Vec<u64>,
    ) -> PyResult<(PyCheckpoint, Vec<(u64, u64)>)> {
        let entries = self.by_partition.get(&partition).map_or(&[][..], Vec::as_slice);
        let (checkpoint, discarded) =
            checkpoint::advance_over_losses(state.as_deref(), entries, &loss_ends).map_err(corrupt)?;
        Ok(((checkpoint.state, checkpoint.aborted), discarded))
    }
}

#[pyfunction]
pub fn abort_open_transactions(state: View) -> PyResult<PyCheckpoint> {
    to_tuple(checkpoint::abort_open(&state))
}

#[pyfunction]
pub fn skip_offsets(
    state: Option<View>,
    end: u64,
    age_ns: i64,
    is_reported: bool,
) -> PyResult<(Vec<u8>, u64)> {
    let next = sprawl_core::log::offset_after_skip(end, age_ns);
    Ok((checkpoint::skip(state.as_deref(), end..next, is_reported).map_err(corrupt)?, next))
}

#[pyfunction]
pub fn hide_offsets(state: Option<View>, ranges: Vec<(u64, u64)>) -> PyResult<Vec<u8>> {
    checkpoint::hide(state.as_deref(), ranges.into_iter().map(|(start, end)| start..end)).map_err(corrupt)
}

#[pyfunction]
#[pyo3(signature = (state, end = None))]
pub fn summarize_hidden_offsets(state: View, end: Option<u64>) -> PyResult<Vec<u8>> {
    checkpoint::summarize_hidden(&state, end).map_err(corrupt)
}

#[pyfunction]
pub fn aborted_ranges_without(
    values: Vec<View>,
    forgotten: Vec<(u64, u64)>,
) -> PyResult<Vec<Option<Vec<u8>>>> {
    let forgotten: Vec<_> = forgotten.into_iter().map(|(start, end)| start..end).collect();
    values.iter().map(|value| checkpoint::aborted_without(value, &forgotten).map_err(corrupt)).collect()
}
