//! Delays publishes on their leader while the disk fills faster than uploads free it.
//!
//! The publishes of all protocols form one FIFO queue, in which a position is a number of bytes. The
//! driver (`sprawl/cloud/pressure/throttle.py`) grants bytes at the allowed rate.

/// A publish is admitted after this time whatever the rate, so that no request times out.
const WAIT_NS_MAX: i64 = 4_000_000_000;
/// The bounds of the interval at which a publisher polls. The rate can rise at any time.
const POLL_NS_MIN: u64 = 10_000_000;
const POLL_NS_MAX: u64 = 250_000_000;

/// A waiting publish.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// The bytes that were queued before it.
    pub position: u64,
    /// When it is admitted at the latest.
    pub deadline_ns: i64,
}

/// The throttling state of one connection.
#[derive(Debug, Default)]
pub struct Publisher {
    /// The publish that is waiting, if any.
    pub ticket: Option<Ticket>,
    /// When its last wait ended.
    pub resumed_ns: Option<i64>,
}

/// The queue of publishes. It is inactive until the first grant.
#[derive(Debug, Default)]
pub struct Throttle {
    bytes_per_s: u64,
    /// The position of the next publish.
    queued: u64,
    /// Publishes up to this position are admitted.
    granted: u64,
    admitted_bytes: u64,
    /// The position of the last publish that had to wait.
    delayed: u64,
}

impl Throttle {
    /// Returns whether publishes are throttled.
    #[inline]
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.bytes_per_s != 0
    }

    /// Admits `bytes` more, and discards the unused part of earlier grants. A rate of 0 ends the
    /// throttling. Returns whether a publish was waiting.
    pub fn grant(&mut self, bytes: u64, bytes_per_s: u64) -> bool {
        let was_delaying = self.delayed > self.granted;
        self.bytes_per_s = bytes_per_s;
        self.granted = if self.is_active() { self.granted.min(self.queued) + bytes } else { self.queued };
        was_delaying
    }

    /// Returns the size of the publishes that were admitted since the last call.
    pub fn take_admitted_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.admitted_bytes)
    }

    /// Returns 0 to admit a publish, or else the time after which to call this again for it.
    #[inline]
    pub fn delay_ns(&mut self, publisher: &mut Publisher, bytes: usize, now_ns: i64) -> i64 {
        if self.is_active() { self.enqueue(publisher, bytes as u64, now_ns) } else { 0 }
    }

    /// Returns whether a queued publish must continue to wait.
    pub(super) fn is_delaying(&self, publisher: &Publisher, now_ns: i64) -> bool {
        publisher.ticket.is_some_and(|it| it.position > self.granted && now_ns < it.deadline_ns)
    }

    #[cold]
    fn enqueue(&mut self, publisher: &mut Publisher, bytes: u64, now_ns: i64) -> i64 {
        let has_waited = publisher.ticket.is_some();
        let ticket = *publisher
            .ticket
            .get_or_insert(Ticket { position: self.queued, deadline_ns: now_ns + WAIT_NS_MAX });
        if !has_waited {
            self.queued += bytes;
        }
        // Pipelined requests that are already buffered share one wait, or their waits would add up.
        if publisher.resumed_ns != Some(now_ns) && self.is_delaying(publisher, now_ns) {
            self.delayed = self.delayed.max(ticket.position);
            let wait_ns = (ticket.position - self.granted).saturating_mul(1_000_000_000) / self.bytes_per_s;
            return wait_ns.clamp(POLL_NS_MIN, POLL_NS_MAX) as i64;
        }
        if has_waited {
            publisher.resumed_ns = Some(now_ns);
            // After a deadline, later publishes do not also wait for the bytes before this one.
            self.granted = self.granted.max(ticket.position);
        }
        publisher.ticket = None;
        self.admitted_bytes += bytes;
        0
    }
}
