//! Bindings of a peer link.
use crate::dispatcher::Dispatcher;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::{PyBufferError, PyKeyError, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;
use sprawl_core::limits::LINK_KEY_RECORDS_MAX;
use sprawl_core::link::{self, Body, BodyTooLarge, Channel, Frame, KEY_LEN, Kind, ProtocolError};
use sprawl_core::log;

/// Flags in the result of [`Link::receive`]. They must match those in `sprawl/_hot/link.pyx`.
const DISPATCHED: u8 = 1;
const APPENDED: u8 = 2;
const HAS_EVENTS: u8 = 4;
const CREDITED: u8 = 8;
const HAS_UNSENT: u8 = 16;

/// Kind, channel, id and body.
type PyFrame<'py> = (u8, u8, u64, Bound<'py, PyBytes>);

#[pyclass(module = "sprawl._native")]
pub struct Link {
    pub inner: link::Link,
}

fn sprawl_error(class: &str, detail: String) -> PyErr {
    Python::attach(|py| match py.import("sprawl.errors").and_then(|it| it.call_method1(class, (detail,))) {
        Ok(error) => PyErr::from_value(error),
        Err(error) => error,
    })
}

pub fn too_large(error: BodyTooLarge) -> PyErr {
    sprawl_error("TooLarge", error.to_string())
}

fn channel_of(number: u8) -> PyResult<Channel> {
    Channel::new(number).ok_or_else(|| PyValueError::new_err(format!("there is no channel {number}")))
}

/// Returns the bytes of a writable buffer. No Python code may access them until the slice is dropped.
#[allow(unsafe_code)]
fn writable_bytes(buffer: &mut PyBuffer<u8>) -> PyResult<&mut [u8]> {
    if buffer.readonly() || !buffer.is_c_contiguous() {
        return Err(PyBufferError::new_err("buffer must be writable and contiguous"));
    }
    if buffer.len_bytes() == 0 {
        return Ok(&mut []);
    }
    // SAFETY: the export keeps `len_bytes` contiguous, writable bytes at `buf_ptr` while `buffer`
    // lives. The receive buffer belongs to one connection, whose thread is inside this call.
    Ok(unsafe { std::slice::from_raw_parts_mut(buffer.buf_ptr().cast::<u8>(), buffer.len_bytes()) })
}

#[pymethods]
impl Link {
    #[new]
    #[pyo3(signature = (encryption_key, decryption_key, channel_max = u8::MAX, key_records_max = LINK_KEY_RECORDS_MAX))]
    fn new(
        encryption_key: [u8; KEY_LEN],
        decryption_key: [u8; KEY_LEN],
        channel_max: u8,
        key_records_max: u64,
    ) -> PyResult<Self> {
        if key_records_max == 0 {
            return Err(PyValueError::new_err("key_records_max must be positive"));
        }
        Ok(Self { inner: link::Link::new(encryption_key, decryption_key, channel_max, key_records_max) })
    }

    #[getter]
    fn unsent_bytes(&self) -> usize {
        self.inner.unsent_bytes()
    }

    fn credit(&self, channel: u8) -> PyResult<i64> {
        Ok(self.inner.credit(channel_of(channel)?))
    }

    fn send(&mut self, channel: u8, body: PyBackedBytes) -> PyResult<bool> {
        self.inner.send(channel_of(channel)?, Body::from_owner(body)).map_err(too_large)
    }

    fn request(&mut self, channel: u8, body: PyBackedBytes) -> PyResult<u64> {
        let id = self.inner.request(channel_of(channel)?, Body::from_owner(body)).map_err(too_large)?;
        Ok(id.unwrap_or(0))
    }

    #[pyo3(signature = (request_id, body, *, is_error = false))]
    fn respond(&mut self, request_id: u64, body: PyBackedBytes, is_error: bool) -> PyResult<()> {
        let was_pending =
            self.inner.respond(request_id, Body::from_owner(body), is_error).map_err(too_large)?;
        was_pending.then_some(()).ok_or_else(|| PyKeyError::new_err(request_id))
    }

    #[pyo3(signature = (buffer, start, end, dispatcher = None, peer = 0, now_ns = 0))]
    fn receive<'py>(
        &mut self,
        buffer: &Bound<'py, PyAny>,
        start: usize,
        end: usize,
        dispatcher: Option<&Bound<'py, Dispatcher>>,
        peer: u16,
        now_ns: i64,
    ) -> PyResult<(usize, u8, Vec<PyFrame<'py>>)> {
        let py = buffer.py();
        let mut buffer = PyBuffer::get(buffer)?;
        let input = writable_bytes(&mut buffer)?.get_mut(start..end);
        let input = input.ok_or_else(|| PyValueError::new_err("the range is outside the buffer"))?;
        let mut dispatcher = dispatcher.map(Bound::try_borrow_mut).transpose()?;
        let (mut frames, mut flags, mut may_dispatch) = (Vec::new(), 0, true);
        let consumed = self.inner.receive(input, |Frame { kind, channel, id, body }| {
            if let (Channel::REPLICATION | Channel::ACKS, Some(dispatcher)) = (channel, &mut dispatcher) {
                // A message must not overtake an earlier one that is returned to Python.
                may_dispatch &= kind == Kind::Message && log::Dispatcher::is_steady_state(body);
                if may_dispatch {
                    flags |= if channel == Channel::REPLICATION { DISPATCHED | APPENDED } else { DISPATCHED };
                    return dispatcher.dispatch(peer, body, now_ns).map_err(|it| ProtocolError(it.detail));
                }
            }
            frames.push((kind as u8, channel.number(), id, PyBytes::new(py, body)));
            Ok(())
        });
        let has_events = flags != 0 && dispatcher.is_some_and(|dispatcher| dispatcher.has_events());
        let consumed = consumed.map_err(|ProtocolError(detail)| sprawl_error("LinkBroken", detail))?;
        flags |= if has_events { HAS_EVENTS } else { 0 };
        flags |= if self.inner.take_credited() { CREDITED } else { 0 };
        flags |= if self.inner.unsent_bytes() > 0 { HAS_UNSENT } else { 0 };
        Ok((consumed, flags, frames))
    }

    fn take<'py>(&mut self, py: Python<'py>, bulk_bytes: usize) -> PyResult<Bound<'py, PyBytes>> {
        PyBytes::new_with(py, self.inner.encrypted_len(bulk_bytes), |out| {
            self.inner.encrypt(out);
            Ok(())
        })
    }

    fn ping(&mut self) {
        self.inner.ping();
    }

    fn take_activity(&mut self) -> u8 {
        self.inner.take_activity()
    }
}
