//! Drives the publish throttle, and queues the appends of HTTP transactions in it.
use super::LogThrottle;
use pyo3::prelude::*;
use sprawl_core::edge::throttle::{Publisher, Ticket};

/// The fields of [`Ticket`] in order.
type PyTicket = (u64, i64);

#[pymethods]
impl LogThrottle {
    fn grant(&self, size: u64, bytes_per_s: u64) -> bool {
        self.lock().edge.throttle.grant(size, bytes_per_s)
    }

    fn take_admitted_bytes(&self) -> u64 {
        self.lock().edge.throttle.take_admitted_bytes()
    }

    fn queue_transaction(
        &self,
        ticket: Option<PyTicket>,
        size: usize,
        now_ns: i64,
    ) -> (Option<PyTicket>, i64) {
        let ticket = ticket.map(|(position, deadline_ns)| Ticket { position, deadline_ns });
        let mut publisher = Publisher { ticket, resumed_ns: None };
        let delay_ns = self.lock().edge.throttle.delay_ns(&mut publisher, size, now_ns);
        (publisher.ticket.map(|ticket| (ticket.position, ticket.deadline_ns)), delay_ns)
    }
}
