//! Bindings for acks that other partition leaders must apply.
use super::{Subscription, slot_bits};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::{PyBytes, PyList};
use sprawl_core::delivery::ack_id::ACK_ID_LEN;
use sprawl_core::delivery::consumers::AckResult;
use sprawl_core::delivery::dead_letters::key_of_delivery;
use sprawl_core::delivery::subscription::AckError;
use sprawl_core::edge::consume::result_text;
use std::sync::{Mutex, MutexGuard, PoisonError};

pub(super) fn parse_result(text: &str) -> AckResult {
    match text {
        "ok" => Ok(()),
        "forged" => Err(AckError::Forged),
        "foreign" => Err(AckError::Foreign),
        "elsewhere" => Err(AckError::Elsewhere),
        _ => Err(AckError::Stale),
    }
}

/// An ack id of a partition that this node does not serve.
struct RemoteAck {
    /// Position in the request.
    index: usize,
    id: [u8; ACK_ID_LEN],
    /// The handler's result, which follows the id in a request. Usually empty.
    output: Vec<u8>,
    /// `None` while the partition is unknown here.
    slot: Option<u16>,
}

impl RemoteAck {
    /// Returns whether the slot is in a little-endian bitset.
    fn is_in(&self, slots: &[u8]) -> bool {
        self.slot.is_some_and(|slot| {
            slots.get(usize::from(slot / 8)).is_some_and(|bits| bits >> (slot % 8) & 1 == 1)
        })
    }
}

struct Forwarded {
    results: Vec<AckResult>,
    remote: Vec<RemoteAck>,
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct ForwardedAcks {
    inner: Mutex<Forwarded>,
}

impl ForwardedAcks {
    pub(super) fn from_results<'a>(
        subscription: &Subscription,
        ack_ids: impl Iterator<Item = &'a [u8]>,
        results: Vec<AckResult>,
    ) -> Self {
        let remote = ack_ids.zip(&results).enumerate().filter_map(|(index, (id, result))| {
            let (id, output) = id.split_first_chunk().filter(|_| *result == Err(AckError::Elsewhere))?;
            Some(RemoteAck { index, id: *id, output: output.to_vec(), slot: None })
        });
        let remote = remote.collect();
        let acks = Self { inner: Mutex::new(Forwarded { results, remote }) };
        acks.locate(subscription, None);
        acks
    }

    pub(super) fn final_results(&self) -> Vec<AckResult> {
        self.lock().results.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Forwarded> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl ForwardedAcks {
    #[new]
    fn new(subscription: &Subscription, ack_ids: Vec<PyBackedStr>, results: Vec<PyBackedStr>) -> Self {
        let results = results.iter().map(|result| parse_result(result)).collect();
        Self::from_results(subscription, ack_ids.iter().map(|id| id.as_bytes()), results)
    }

    fn locate(&self, subscription: &Subscription, default_slot: Option<u16>) {
        let (state, keys) = (subscription.lock(), subscription.seal.get().lock());
        for ack in self.lock().remote.iter_mut().filter(|ack| ack.slot.is_none()) {
            ack.slot = state.subscription.remote_slot(&keys, &ack.id).or(default_slot);
        }
    }

    #[getter]
    fn is_located(&self) -> bool {
        self.lock().remote.iter().all(|ack| ack.slot.is_some())
    }

    #[getter]
    fn slots<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        slot_bits(py, self.lock().remote.iter().filter_map(|ack| ack.slot))
    }

    fn ids_in<'py>(&self, py: Python<'py>, slots: &[u8]) -> PyResult<Bound<'py, PyList>> {
        let with_output = |ack: &RemoteAck| [&ack.id[..], &ack.output].concat();
        let ids: Vec<_> = self.lock().remote.iter().filter(|ack| ack.is_in(slots)).map(with_output).collect();
        PyList::new(py, ids.iter().map(|id| std::str::from_utf8(id).unwrap_or_default()))
    }

    fn complete(&self, slots: &[u8], results: Vec<PyBackedStr>) {
        let forwarded = &mut *self.lock();
        for (ack, result) in forwarded.remote.iter().filter(|ack| ack.is_in(slots)).zip(&results) {
            forwarded.results[ack.index] = parse_result(result);
        }
    }

    #[getter]
    fn has_applied_any(&self) -> bool {
        self.lock().results.iter().any(Result::is_ok)
    }

    #[getter]
    fn has_local(&self) -> bool {
        let forwarded = self.lock();
        forwarded.remote.len() < forwarded.results.len()
    }

    fn results(&self) -> Vec<&'static str> {
        self.lock().results.iter().copied().map(result_text).collect()
    }
}

#[pymethods]
impl Subscription {
    #[getter]
    fn has_ready(&self) -> bool {
        self.lock().subscription.has_ready()
    }

    fn dead_letter_keys(&self, ack_ids: Vec<PyBackedStr>, attempts_max: u16) -> Vec<(usize, String)> {
        let keys = self.seal.get().lock();
        let key_of = |ack_id: &PyBackedStr| {
            let id = keys
                .open(ack_id.as_bytes().get(..ACK_ID_LEN)?)
                .ok()
                .filter(|id| id.attempt >= attempts_max)?;
            key_of_delivery(self.id, &id)
        };
        ack_ids.iter().enumerate().filter_map(|(index, ack_id)| Some((index, key_of(ack_id)?))).collect()
    }
}
