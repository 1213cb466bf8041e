//! Bindings of the HTTP connection state machine, which turns request bytes into response bytes or
//! an action for the event loop.
use crate::access::Grant;
use crate::reader::Reader;
use crate::socket_io::{commit_buffer, offer_buffer, with_received};
use crate::state::EngineState;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyString, PyTuple};
use sprawl_core::access::Denial;
use sprawl_core::edge::allowed_hosts::HostCheck;
use sprawl_core::edge::rate_limits::Address;
use sprawl_core::edge::{self, Denied, Step, Verdict};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Step codes. They must match those in `sprawl/_hot`.
pub const COLD: u8 = 1;
pub const UPGRADE: u8 = 2;
pub const WAIT: u8 = 3;
pub const STREAM: u8 = 4;
pub const CLOSE: u8 = 5;
pub const FULL: u8 = 6;
/// Write the responses and keep the deadline of a partly received request running.
pub const BEGUN: u8 = 7;
/// Responses are waiting for durability. [`Connection::release`] returns them.
pub const HELD: u8 = 8;
/// Forward requests to another leader, given as (node id, bytes).
pub const FORWARD: u8 = 9;
/// A request is waiting for a leader election. [`Connection::release`] retries it.
pub const LEADERLESS: u8 = 10;
/// A publish for several leaders, as a [`Split`].
pub const SPLIT: u8 = 11;
/// A credential to authenticate, as (is ticket, value).
pub const AUTHENTICATE: u8 = 12;
/// A denied request, as (request, reason, topic, wait in ns, closes).
pub const DENY: u8 = 13;
/// The address of a trusted proxy's client, if it differs from that of the previous request.
pub const NEW_CLIENT: u8 = 14;

fn denied_tuple(py: Python<'_>, denied: Denied) -> PyResult<Bound<'_, PyTuple>> {
    let (reason, topic, wait_ns) = match denied.denial {
        Denial::Credential => ("credential", String::new(), 0),
        Denial::Publish(topic) | Denial::TransactionalId(topic) => ("publish", topic, 0),
        Denial::Import(topic) => ("import", topic, 0),
        Denial::Read(topic) => ("read", topic, 0),
        Denial::RequestRate(wait_ns) => ("request_rate", String::new(), wait_ns),
        Denial::ReadRate(wait_ns) => ("read_rate", String::new(), wait_ns),
        Denial::PublishRate(wait_ns) => ("publish_rate", String::new(), wait_ns),
    };
    (Request { inner: denied.request }, reason, topic, wait_ns, denied.closes).into_pyobject(py)
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct Connection {
    engine: Arc<EngineState>,
    inner: Mutex<edge::Connection>,
}

impl Connection {
    pub fn new(engine: Arc<EngineState>, id: u64, address: &str, is_hot: bool, hops: u8) -> Self {
        let connection = edge::Connection::new(id, is_hot).of(Address::parse(address)).forwarded(hops);
        Self { engine, inner: Mutex::new(connection) }
    }

    fn lock(&self) -> MutexGuard<'_, edge::Connection> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn serve_sqs(&self, gateway_host: &str) {
        self.lock().serve_sqs(gateway_host);
    }

    pub fn replace_request(&self, requests: Vec<u8>) {
        self.engine.lock().edge.replace_request(&mut self.lock(), requests);
    }

    fn run<'py>(
        &self,
        py: Python<'py>,
        work: impl FnOnce(&mut edge::Edge, &mut edge::Connection, &mut Vec<u8>) -> Step,
    ) -> PyResult<Bound<'py, PyAny>> {
        let mut inner = self.engine.lock();
        let mut out = std::mem::take(&mut inner.out);
        let mut connection = self.lock();
        let step = work(&mut inner.edge, &mut connection, &mut out);
        let has_begun = connection.inside() != edge::RequestPhase::Nothing;
        let holds = connection.holds();
        let awaits_leader = connection.awaits_leader();
        let away = connection.take_forwarded();
        drop(connection);
        inner.out = out;
        let bytes = inner.take_out(py);
        let members = if matches!(step, Step::Split(_)) {
            inner.edge.log.leadership().slots().members().to_vec()
        } else {
            Vec::new()
        };
        let away = away.map(|(member, bytes)| {
            let member = &*inner.edge.log.leadership().slots().members()[usize::from(member)];
            (PyString::new(py, member), PyBytes::new(py, &bytes)).into_pyobject(py)
        });
        drop(inner);
        let engine = || Arc::clone(&self.engine);
        let (kind, payload, until_ns) = match step {
            // The driver gets no other action while requests are being forwarded.
            _ if away.is_some() => (FORWARD, away.transpose()?.map(Bound::into_any), 0),
            Step::More if holds && bytes.is_none() => return Ok(PyBool::new(py, true).to_owned().into_any()),
            Step::More if holds => (HELD, None, 0),
            Step::More if awaits_leader => (LEADERLESS, None, 0),
            Step::More if has_begun && bytes.is_some() => (BEGUN, None, 0),
            Step::More => {
                return Ok(bytes.map_or_else(|| py.None().into_bound(py), Bound::into_any));
            }
            Step::Cold(request) => (COLD, Some(Bound::new(py, Request { inner: *request })?.into_any()), 0),
            Step::Upgrade(request) => {
                (UPGRADE, Some(Bound::new(py, Request { inner: *request })?.into_any()), 0)
            }
            Step::Wait(waiting, until_ns) => {
                (WAIT, Some(Bound::new(py, Reader::new(engine(), *waiting))?.into_any()), until_ns)
            }
            Step::Stream(waiting) => {
                (STREAM, Some(Bound::new(py, Reader::new(engine(), *waiting))?.into_any()), 0)
            }
            Step::Split(split) => {
                (SPLIT, Some(Bound::new(py, Split { members, inner: Mutex::new(*split) })?.into_any()), 0)
            }
            Step::Authenticate(credential) => {
                let fields = (credential.is_ticket, PyBytes::new(py, &credential.value));
                (AUTHENTICATE, Some(fields.into_pyobject(py)?.into_any()), 0)
            }
            Step::Deny(denied) => (DENY, Some(denied_tuple(py, *denied)?.into_any()), 0),
            Step::NewClient(client) => {
                (NEW_CLIENT, Some(PyString::new(py, &client.to_string()).into_any()), 0)
            }
            Step::Full => (FULL, None, 0),
            Step::Close => (CLOSE, None, 0),
        };
        Ok(PyTuple::new(
            py,
            [
                bytes.map_or_else(|| py.None().into_bound(py), Bound::into_any),
                kind.into_pyobject(py)?.into_any(),
                payload.unwrap_or_else(|| py.None().into_bound(py)),
                until_ns.into_pyobject(py)?.into_any(),
            ],
        )?
        .into_any())
    }
}

#[pymethods]
impl Connection {
    fn receive<'py>(&self, py: Python<'py>, data: &[u8], now_ns: i64) -> PyResult<Bound<'py, PyAny>> {
        self.run(py, |edge, connection, out| edge.receive(connection, data, now_ns, out))
    }

    fn receive_from<'py>(
        &self,
        shared: &Bound<'py, PyAny>,
        count: usize,
        now_ns: i64,
    ) -> PyResult<Bound<'py, PyAny>> {
        with_received(shared, count, |data| self.receive(shared.py(), data, now_ns))?
    }

    fn request_buffer<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let mut inner = self.engine.lock();
        offer_buffer(py, self.lock().incomplete_request(&mut inner.edge))
    }

    fn request_buffer_updated(&self, count: usize) -> PyResult<()> {
        let edge = &mut self.engine.lock().edge;
        commit_buffer(self.lock().incomplete_request(edge), count)?;
        edge.count_input(count);
        Ok(())
    }

    fn resume<'py>(&self, py: Python<'py>, now_ns: i64) -> PyResult<Bound<'py, PyAny>> {
        self.run(py, |edge, connection, out| edge.resume(connection, now_ns, out))
    }

    fn forward_request<'py>(
        &self,
        py: Python<'py>,
        request: &[u8],
        node_id: Option<&str>,
        now_ns: i64,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.run(py, |edge, connection, out| edge.forward_request(connection, request, node_id, now_ns, out))
    }

    fn release<'py>(&self, py: Python<'py>, now_ns: i64) -> PyResult<Bound<'py, PyAny>> {
        self.run(py, |edge, connection, out| edge.release(connection, now_ns, out))
    }

    fn answered<'py>(&self, py: Python<'py>, data: &[u8], now_ns: i64) -> PyResult<Bound<'py, PyAny>> {
        self.run(py, |edge, connection, out| edge.receive_upstream(connection, data, now_ns, out))
    }

    fn lost<'py>(&self, py: Python<'py>, unseen: u64, now_ns: i64) -> PyResult<Bound<'py, PyAny>> {
        self.run(py, |edge, connection, out| edge.lost(connection, unseen, now_ns, out))
    }

    fn time_out<'py>(&self, py: Python<'py>, now_ns: i64) -> Option<Bound<'py, PyBytes>> {
        let mut inner = self.engine.lock();
        let mut out = std::mem::take(&mut inner.out);
        inner.edge.time_out(&mut self.lock(), now_ns, &mut out);
        inner.out = out;
        inner.take_out(py)
    }

    fn awaits_aborted_slot(&self) -> bool {
        let inner = self.engine.lock();
        self.lock().awaits_aborted_slot(&inner.edge)
    }

    fn give_up<'py>(&self, py: Python<'py>, now_ns: i64) -> Option<Bound<'py, PyBytes>> {
        let mut inner = self.engine.lock();
        let mut out = std::mem::take(&mut inner.out);
        inner.edge.give_up(&mut self.lock(), now_ns, &mut out);
        inner.out = out;
        inner.take_out(py)
    }

    fn part<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyBytes>> {
        let mut inner = self.engine.lock();
        let mut out = std::mem::take(&mut inner.out);
        inner.edge.end_for_shutdown(&mut self.lock(), &mut out);
        inner.out = out;
        inner.take_out(py)
    }

    fn trust_proxy(&self, address: &str) -> PyResult<()> {
        self.lock().trust_proxy(address.parse()?);
        Ok(())
    }

    fn check_hosts(&self, is_local: bool) {
        self.lock().host_check = Some(if is_local { HostCheck::All } else { HostCheck::WithOrigin });
    }

    fn require_login(&self) {
        self.lock().set_verdict(Verdict::Unknown);
    }

    fn accept_login(&self, grant: &Grant, is_forwarded: bool) {
        let verdict = if is_forwarded { Verdict::Forwarded } else { Verdict::Granted };
        self.lock().set_verdict(verdict(Arc::clone(&grant.0)));
    }

    fn replace_grant(&self, grant: &Grant) {
        self.lock().replace_grant(Arc::clone(&grant.0));
    }

    fn open_requests(&self) -> (Vec<(String, bool, bool)>, bool) {
        let connection = self.lock();
        let Some(open) = connection.open_requests() else { return (Vec::new(), false) };
        (open.listed.iter().map(|it| (it.target.clone(), it.reads, it.writes)).collect(), open.has_others)
    }

    fn reject_login(&self, closes: bool) {
        self.lock().set_verdict(if closes { Verdict::Rejected } else { Verdict::Anonymous });
    }

    fn charge_upload(&self, size: u64, now_ns: i64) -> i64 {
        self.lock().charge_upload(size, now_ns)
    }

    fn charge_read(&self, size: u64, now_ns: i64) -> i64 {
        self.lock().charge_read(size, now_ns)
    }

    fn end_metered_read(&self) {
        self.lock().end_metered_read();
    }

    #[getter]
    fn is_between_requests(&self) -> bool {
        self.lock().is_between_requests()
    }

    fn forget(&self) {
        self.engine.lock().edge.forget(&mut self.lock());
    }

    fn take_rest<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        let rest = self.engine.lock().edge.take_rest(&mut self.lock());
        PyBytes::new(py, &rest)
    }

    #[getter]
    fn is_proxied(&self) -> bool {
        self.lock().is_forwarding()
    }

    #[getter]
    fn is_streaming(&self) -> bool {
        self.lock().is_streaming()
    }

    #[getter]
    fn is_consuming(&self) -> bool {
        self.lock().is_consuming()
    }

    #[getter]
    fn awaits_receipt(&self) -> bool {
        self.lock().awaits_receipt()
    }

    #[getter]
    fn awaits_retry(&self) -> bool {
        self.lock().awaits_leader()
    }

    #[getter]
    fn inside(&self) -> u8 {
        self.lock().inside() as u8
    }

    #[getter]
    fn held(&self) -> usize {
        self.lock().held()
    }
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct Request {
    pub inner: edge::Request,
}

#[pymethods]
impl Request {
    #[getter]
    fn method(&self) -> &str {
        &self.inner.method
    }

    #[getter]
    fn path(&self) -> &str {
        &self.inner.path
    }

    #[getter]
    fn consumer_call(&self) -> Option<(&str, &str)> {
        self.inner.consumer_call()
    }

    #[getter]
    fn has_remote_owner(&self) -> bool {
        self.inner.has_remote_owner
    }

    #[getter]
    fn is_sqs(&self) -> bool {
        self.inner.is_sqs
    }

    #[getter]
    fn query<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, self.inner.query.as_bytes())
    }

    #[getter]
    fn headers<'py>(&self, py: Python<'py>) -> Vec<(Bound<'py, PyBytes>, Bound<'py, PyBytes>)> {
        self.inner.headers.iter().map(|(n, v)| (PyBytes::new(py, n), PyBytes::new(py, v))).collect()
    }

    #[getter]
    fn body<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.inner.body)
    }

    #[getter]
    fn http_version(&self) -> &'static str {
        if self.inner.minor_version == 0 { "1.0" } else { "1.1" }
    }

    #[getter]
    fn keep_alive(&self) -> bool {
        self.inner.keep_alive
    }
}

/// A publish split across several leaders. `members` comes from the slot table used for the split.
#[pyclass(frozen, module = "sprawl._native")]
pub struct Split {
    members: Vec<Box<str>>,
    inner: Mutex<edge::Split>,
}

impl Split {
    fn lock(&self) -> MutexGuard<'_, edge::Split> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl Split {
    fn take_requests<'py>(&self, py: Python<'py>) -> Vec<(&str, Bound<'py, PyBytes>)> {
        let mut inner = self.lock();
        let sub_requests = inner.sub_requests.iter_mut();
        sub_requests
            .map(|share| (&*self.members[usize::from(share.member)], PyBytes::new(py, &share.take_request())))
            .collect()
    }

    fn answered(&self, share: usize, data: &[u8]) -> bool {
        self.lock().receive_upstream(share, data)
    }

    fn lost(&self, share: usize, unseen: usize) {
        self.lock().lost(share, unseen);
    }

    #[getter]
    fn is_done(&self) -> bool {
        self.lock().is_done()
    }

    #[getter]
    fn closes(&self) -> bool {
        self.lock().closes
    }

    fn answer<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.lock().response())
    }
}
