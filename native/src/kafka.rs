//! Bindings of the Kafka connection state machine.
use crate::access::Grant;
use crate::codec::released;
use crate::engine::Engine;
use crate::named_tuples::{OversizedRequest, ProduceVerification, ReadRequest};
use crate::read_plan::{PageSet, ReadPlan};
use crate::reader::{Page, read_request};
use crate::slice::Slice;
use crate::socket_io::{commit_buffer, offer_buffer, with_received, write_available};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::access::Denial;
use sprawl_core::edge::kafka::{self, ErrorCode, Step};
use sprawl_core::edge::rate_limits::Address;
use std::os::fd::RawFd;
use std::sync::Arc;

/// Responses, commit sequences to wait for, a denied action and topic, the description of an
/// invalid batch, and the next step.
type Received<'py> =
    (Option<Bound<'py, PyBytes>>, Vec<u64>, Option<(&'static str, String)>, Option<String>, Py<PyAny>);

#[pyclass(module = "sprawl._native")]
pub struct KafkaConnection {
    engine: Py<Engine>,
    inner: kafka::Connection,
}

#[pymethods]
impl KafkaConnection {
    #[new]
    fn new(engine: Py<Engine>, address: &str) -> Self {
        Self { engine, inner: kafka::Connection::new(Address::parse(address)) }
    }

    fn set_grant(&mut self, grant: &Grant) {
        self.inner.set_grant(Arc::clone(&grant.0));
    }

    fn expect_sasl_token(&mut self) {
        self.inner.expect_sasl_token();
    }

    fn receive<'py>(
        &mut self,
        data: &Bound<'py, PyAny>,
        size: usize,
        now_ns: i64,
    ) -> PyResult<Received<'py>> {
        let (py, mut out) = (data.py(), Vec::new());
        let step = with_received(data, size, |data| {
            self.inner.receive(&mut self.engine.get().lock().edge, data, now_ns, &mut out)
        })?;
        let step = match step {
            Step::More => py.None(),
            Step::Blocked => true.into_py_any(py)?,
            Step::Pause(ns) => ns.into_py_any(py)?,
            Step::Verify(it) => ProduceVerification {
                transactional_id: it.transactional_id,
                producer_id: it.producer.0,
                producer_epoch: it.producer.1,
                version: it.version,
                partitions: it.partitions,
            }
            .into_py_any(py)?,
            Step::Request(bytes) => PyBytes::new(py, &bytes).into_py_any(py)?,
            Step::Reject(it) => OversizedRequest {
                key: it.key,
                version: it.version,
                correlation_id: it.correlation_id,
                reason: it.reason,
            }
            .into_py_any(py)?,
            Step::Fetch(inner) => KafkaFetch { engine: self.engine.clone_ref(py), inner }.into_py_any(py)?,
            Step::Close(reason) => reason.into_py_any(py)?,
        };
        let denial = match self.inner.take_denial() {
            Some(Denial::Publish(topic)) => Some(("publish to", topic)),
            Some(Denial::Read(topic)) => Some(("read", topic)),
            Some(Denial::TransactionalId(id)) => Some(("use transactional id", id)),
            _ => None,
        };
        Ok((
            (!out.is_empty()).then(|| PyBytes::new(py, &out)),
            self.inner.take_marks(),
            denial,
            self.inner.take_rejection(),
            step,
        ))
    }

    fn request_buffer<'py>(&mut self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let request = self.inner.incomplete_request(&mut self.engine.get().lock().edge);
        offer_buffer(py, request)
    }

    fn request_buffer_updated(&mut self, count: usize) -> PyResult<()> {
        let edge = &mut self.engine.get().lock().edge;
        commit_buffer(self.inner.incomplete_request(edge), count)?;
        edge.count_input(count);
        Ok(())
    }

    fn buffer(&mut self, data: &Bound<'_, PyAny>, size: usize) -> PyResult<()> {
        with_received(data, size, |data| self.inner.buffer(&mut self.engine.get().lock().edge, data))
    }

    fn reject_verification(&mut self, code: i16, message: String) {
        self.inner.reject_verification(code, message);
    }

    fn release(&mut self, now_ns: i64) -> Vec<u8> {
        let mut out = Vec::new();
        self.inner.release(&mut self.engine.get().lock().edge, now_ns, &mut out);
        out
    }

    fn forget(&mut self) {
        self.inner.forget(&mut self.engine.get().lock().edge);
    }

    #[getter]
    fn buffered(&self) -> usize {
        self.inner.buffered()
    }

    #[getter]
    fn is_streaming(&self) -> bool {
        self.inner.is_streaming()
    }

    #[getter]
    fn is_memory_low(&self) -> bool {
        kafka::is_memory_low(&self.engine.get().lock().edge)
    }

    #[getter]
    fn read_bytes_max(&self) -> Option<usize> {
        self.inner.read_bytes_max(&self.engine.get().lock().edge)
    }

    fn charge_memory_to_principal(&mut self) {
        self.inner.requires_credential = true;
    }

    fn discount_request(&mut self, size: usize) {
        self.inner.discount_request(&mut self.engine.get().lock().edge, size);
    }
}

#[pyclass(module = "sprawl._native")]
pub struct KafkaFetch {
    engine: Py<Engine>,
    inner: kafka::Fetch,
}

#[pymethods]
impl KafkaFetch {
    #[getter]
    fn wait_ms(&self) -> usize {
        self.inner.wait_ms
    }

    #[getter]
    fn handles(&self) -> Vec<u32> {
        self.inner.handles(&mut self.engine.get().lock().edge)
    }

    #[classattr]
    fn awaited() -> Vec<String> {
        Vec::new()
    }

    #[getter]
    fn rack(&self) -> &str {
        &self.inner.rack
    }

    fn select_replicas(
        &mut self,
        connection: &mut KafkaConnection,
        candidates: Vec<(u16, i32)>,
        now_ns: i64,
    ) {
        let candidates: Vec<_> = candidates
            .into_iter()
            .map(|(peer, broker_id)| kafka::ReplicaCandidate { peer, broker_id })
            .collect();
        connection.inner.select_replicas(
            &mut self.engine.get().lock().edge,
            &mut self.inner,
            &candidates,
            now_ns,
        );
    }

    fn is_ready(&self) -> bool {
        self.inner.is_ready(&mut self.engine.get().lock().edge)
    }

    fn is_past_end(&self) -> bool {
        self.inner.is_past_end(&self.engine.get().lock().edge)
    }

    #[getter]
    fn delay_ms(&self) -> i64 {
        self.inner.delay_ms()
    }

    #[getter]
    fn omits_records(&self) -> bool {
        self.inner.omits_records()
    }

    fn confirm_leadership(&mut self) {
        self.inner.confirm_leadership();
    }

    #[pyo3(signature = (count_max, bytes_max = None))]
    fn read_plan(&self, count_max: usize, bytes_max: Option<usize>) -> Option<ReadPlan> {
        self.inner
            .read_plan(&mut self.engine.get().lock().edge, count_max, bytes_max.unwrap_or(usize::MAX))
            .map(|inner| ReadPlan { inner })
    }

    fn feed_all(&mut self, pages: &PageSet) -> bool {
        self.inner.feed_all(&mut self.engine.get().lock().edge, &pages.inner)
    }

    #[pyo3(signature = (count_max = None))]
    fn wants(&self, count_max: Option<usize>) -> Vec<(usize, ReadRequest)> {
        let edge = &mut self.engine.get().lock().edge;
        let wants = match count_max {
            Some(count_max) => self.inner.first_wants(edge, count_max),
            None => self.inner.wants(edge),
        };
        wants.iter().map(|(index, want)| (*index, read_request(want))).collect()
    }

    fn feed(&mut self, index: usize, page: Option<&Page>) {
        self.inner.feed(index, page.map(|page| Arc::clone(&page.inner)));
    }

    fn respond(&mut self, connection: &mut KafkaConnection, now_ns: i64) -> KafkaFetchResponse {
        let edge = &mut self.engine.get().lock().edge;
        KafkaFetchResponse { inner: connection.inner.respond(edge, &mut self.inner, now_ns) }
    }
}

#[pyclass(module = "sprawl._native")]
pub struct KafkaFetchResponse {
    inner: kafka::FetchResponse,
}

#[pymethods]
impl KafkaFetchResponse {
    fn send(&mut self, py: Python<'_>, socket: Option<RawFd>) -> Slice {
        let response = std::mem::take(&mut self.inner);
        released(py, response.size(), || {
            let socket = socket.filter(|socket| *socket >= 0);
            let sent = socket.map_or(0, |socket| write_available(socket, response.buffers()));
            Slice { inner: response.into_rest(sent) }
        })
    }
}

#[pyclass(module = "sprawl._native")]
pub struct KafkaEpochSearch {
    engine: Py<Engine>,
    inner: Result<kafka::EpochSearch, ErrorCode>,
}

#[pymethods]
impl KafkaEpochSearch {
    #[new]
    fn new(engine: Py<Engine>, topic: &str, partition: i32, current_epoch: i32, epoch: i32) -> Self {
        let inner =
            kafka::EpochSearch::new(&mut engine.get().lock().edge, topic, partition, current_epoch, epoch);
        Self { engine, inner }
    }

    fn step(&mut self, now_ns: i64) -> Option<(i16, i32, i64)> {
        let edge = &mut self.engine.get().lock().edge;
        match self.inner.as_mut().map_err(|code| *code).and_then(|search| search.step(edge, now_ns)) {
            Ok(found) => found.map(|(epoch, offset)| (0, epoch, offset)),
            Err(code) => Some((code as i16, -1, -1)),
        }
    }

    #[getter]
    fn want(&self) -> Option<ReadRequest> {
        self.inner
            .as_ref()
            .ok()?
            .reader
            .want_few(&self.engine.get().lock().edge.log, 1)
            .as_ref()
            .map(read_request)
    }

    fn feed(&mut self, page: &Page) {
        if let Ok(search) = &mut self.inner {
            search.reader.feed(&self.engine.get().lock().edge.log, Arc::clone(&page.inner));
        }
    }
}
