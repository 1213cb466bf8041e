//! Bindings of the replication dispatcher, which connect it to peer links or to Python callbacks.
use crate::errors::to_py;
use crate::link::{Link, too_large};
use crate::slice::View;
use crate::state::EngineState;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::link::Channel;
use sprawl_core::log::{self, PeerCredit, ReplicaStatus};
use sprawl_core::problem::{Code, Problem};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Leaders to fetch from again, whether memory was full, and (peer, slot, reason, has diverged).
type PyEvents = (Vec<u16>, bool, Vec<(u16, u16, String, bool)>);
/// Has more, has deferred commits, has paused, and disk reads as (peer, (slot, first, end)).
type PyFlushed = (bool, bool, bool, Vec<(u16, (u16, u64, u64))>);

struct AttachedLink {
    link: Py<Link>,
    /// Writes the link's queued frames to its socket.
    write: Py<PyAny>,
}

#[pyclass(module = "sprawl._native")]
pub struct Dispatcher {
    engine: Arc<EngineState>,
    inner: log::Dispatcher,
    links: BTreeMap<u16, AttachedLink>,
}

impl Dispatcher {
    pub fn new(engine: Arc<EngineState>) -> Self {
        Self { engine, inner: log::Dispatcher::default(), links: BTreeMap::new() }
    }

    pub fn dispatch(&mut self, peer: u16, message: &[u8], now_ns: i64) -> Result<(), Problem> {
        self.inner.receive(&mut self.engine.lock().edge.log, peer, message, now_ns)
    }

    pub fn has_events(&self) -> bool {
        self.inner.has_events(&mut self.engine.lock().edge.log)
    }

    fn pending_peers(&self) -> Vec<u16> {
        self.inner.pending_peers(&self.engine.lock().edge.log)
    }

    fn build_messages(&mut self, credits: &[(u16, PeerCredit)], send_commits: bool) -> log::Outgoing {
        self.inner.flush(&mut self.engine.lock().edge.log, credits, send_commits)
    }

    fn link_to<'py>(&self, py: Python<'py>, peer: u16) -> Option<Bound<'py, Link>> {
        self.links.get(&peer).map(|attached| attached.link.bind(py).clone())
    }
}

#[pymethods]
impl Dispatcher {
    #[pyo3(signature = (*, is_active, is_participating, is_pair, has_single_leader))]
    #[allow(clippy::fn_params_excessive_bools)] // keyword-only
    fn set_status(
        &mut self,
        is_active: bool,
        is_participating: bool,
        is_pair: bool,
        has_single_leader: bool,
    ) {
        self.inner.status = ReplicaStatus { is_active, is_participating, is_pair, has_single_leader };
    }

    #[getter]
    fn is_accepting(&self) -> bool {
        self.inner.is_accepting()
    }

    fn can_defer_flush(&self) -> bool {
        self.inner.can_defer_flush(&self.engine.lock().edge.log)
    }

    fn needs_full_flush(&self) -> bool {
        self.inner.needs_full_flush(&mut self.engine.lock().edge.log)
    }

    fn connect(&mut self, peer: u16) {
        self.inner.connect(peer);
    }

    fn attach_link(&mut self, peer: u16, link: Py<Link>, write: Py<PyAny>) {
        self.links.insert(peer, AttachedLink { link, write });
    }

    fn disconnect(&mut self, peer: u16) {
        self.inner.disconnect(peer);
        self.links.remove(&peer);
    }

    fn receive(&mut self, peer: u16, message: View, now_ns: i64) -> PyResult<bool> {
        self.dispatch(peer, &message, now_ns).map_err(to_py)?;
        Ok(self.has_events())
    }

    fn take_events(&mut self) -> PyEvents {
        let events = self.inner.take_events();
        let rejected = events.rejected.into_iter().map(|log::RejectedAppend { peer, slot, problem }| {
            (peer, slot, problem.detail, problem.code == Code::CursorDiverged)
        });
        (events.refetch_from.into_iter().collect(), events.is_memory_full, rejected.collect())
    }

    fn take_progress(&mut self) -> Option<Vec<u32>> {
        self.inner.take_progress()
    }

    fn take_acked(&mut self) -> BTreeSet<u16> {
        self.inner.take_acked()
    }

    fn tick(&mut self) {
        self.inner.tick();
    }

    fn set_throttled(&mut self, peers: Vec<u16>) {
        self.inner.set_throttled(&peers);
    }

    fn resume_throttled(&mut self) {
        self.inner.resume_throttled();
    }

    /// Python is called with neither the engine locked nor the dispatcher borrowed.
    fn flush(
        slf: &Bound<'_, Self>,
        send_commits: bool,
        credit: &Bound<'_, PyAny>,
        send: &Bound<'_, PyAny>,
    ) -> PyResult<PyFlushed> {
        let py = slf.py();
        let peers = slf.try_borrow()?.pending_peers();
        let mut credits = Vec::with_capacity(peers.len());
        for peer in peers {
            let link = slf.try_borrow()?.link_to(py, peer);
            let credit_of = |channel: Channel| match &link {
                Some(link) => Ok(link.try_borrow()?.inner.credit(channel)),
                None => credit.call1((peer, channel.number()))?.extract::<i64>(),
            };
            let (acks, entries) = (credit_of(Channel::ACKS)?, credit_of(Channel::REPLICATION)?);
            credits.push((peer, PeerCredit { acks, entries }));
        }
        let outgoing = slf.try_borrow_mut()?.build_messages(&credits, send_commits);
        let mut written = Vec::new();
        for (peer, channel, body) in outgoing.messages {
            let link = slf.try_borrow()?.link_to(py, peer);
            if let Some(link) = link {
                link.try_borrow_mut()?.inner.send(channel, body).map_err(too_large)?;
                written.push(peer);
            } else {
                send.call1((peer, channel.number(), PyBytes::new(py, &body.into_vec())))?;
            }
        }
        written.dedup();
        for peer in written {
            let write = slf.try_borrow()?.links.get(&peer).map(|attached| attached.write.clone_ref(py));
            write.map(|write| write.call0(py)).transpose()?;
        }
        let reads = outgoing.reads.iter().map(|(peer, read)| (*peer, (read.slot, read.from, read.until)));
        Ok((outgoing.has_more, outgoing.has_deferred_commits, outgoing.has_paused, reads.collect()))
    }
}
