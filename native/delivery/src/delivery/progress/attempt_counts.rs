//! The delivery counts of a record, and what is known about its latest attempts.
//!
//! A prefetched lease that expires before its start is refunded. The next consumer must then confirm its
//! start, so a record that crashes its consumers runs unconfirmed at most once.

use super::Policy;

/// The latest lease was prefetched, and its consumer has not reported that it started the record.
const UNSTARTED: u8 = 1;
/// The consumer of the latest lease must report the start before it runs the record.
const NEEDS_CONFIRMATION: u8 = 2;
/// The latest lease has expired. Without [`TIMED_OUT`], see [`Attempts::await_receive`].
const EXPIRED: u8 = 4;
/// The latest attempt that has ended was ended by a lease timeout.
const TIMED_OUT: u8 = 8;
/// A lease timeout was refunded, although the record may have run.
const REFUNDED: u8 = 16;
/// The job has been suspended at least once. The stored code of a terminated record uses the bit below.
const SUSPENDED: u8 = 64;
const FLAG_BITS: u32 = 5;

/// Delivery counts of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    /// Total deliveries. The latest ack id carries this number, so a refund does not lower it.
    pub delivered: u16,
    /// Deliveries that do not count as attempts, for example because they were deferred.
    pub untried: u16,
    flags: u8,
}

impl Attempts {
    /// The number of bits in the result of [`Attempts::code`], without the flag of a suspended job.
    pub(super) const CODE_BITS: u32 = 32 + FLAG_BITS;

    /// Returns the number of attempts that count towards the limit.
    #[must_use]
    pub fn count(self) -> u16 {
        self.delivered - self.untried
    }

    /// Returns `true` if the record is dead once it has no lease.
    pub(super) fn are_used_up(self, policy: &Policy) -> bool {
        self.are_at_limit(policy) && !self.awaits_receive()
    }

    pub(super) fn are_at_limit(self, policy: &Policy) -> bool {
        policy.attempts_max != 0 && self.count() >= policy.attempts_max
    }

    fn awaits_receive(self) -> bool {
        self.flags & (EXPIRED | TIMED_OUT) == EXPIRED
    }

    /// Keeps a record of an SQS queue ready after its last attempt, so that a late ack can still settle it.
    /// It becomes dead when a pull reaches it.
    ///
    /// No other state has this combination of flags. Version 0.7.0 ignores it, and makes the record dead at once.
    pub(super) fn await_receive(&mut self) {
        self.flags = self.flags & !TIMED_OUT | EXPIRED;
    }

    /// Reverses [`Attempts::await_receive`].
    pub(super) fn use_up(&mut self) {
        self.flags |= TIMED_OUT;
    }

    /// Returns `true` if the consumer of the latest lease may not run the record until it reports the start.
    #[must_use]
    pub fn needs_confirmation(self) -> bool {
        self.has(NEEDS_CONFIRMATION)
    }

    pub(super) fn is_unstarted(self) -> bool {
        self.has(UNSTARTED)
    }

    pub(super) fn has_expired(self) -> bool {
        self.has(EXPIRED)
    }

    pub(super) fn has_timed_out(self) -> bool {
        self.has(TIMED_OUT)
    }

    pub(super) fn was_refunded(self) -> bool {
        self.has(REFUNDED)
    }

    /// Returns `true` if the record's job has waited for a signal or a time.
    pub(crate) fn was_suspended(self) -> bool {
        self.has(SUSPENDED)
    }

    pub(super) fn note_suspension(&mut self) {
        self.flags |= SUSPENDED;
    }

    fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Counts a new lease.
    pub(super) fn lease(&mut self) {
        if self.delivered == u16::MAX {
            // A job that sleeps in a loop needs a number that its last ack ids do not have.
            (self.delivered, self.untried) = (self.count(), 0);
        }
        self.delivered = self.delivered.saturating_add(1);
        self.flags &= TIMED_OUT | REFUNDED | SUSPENDED;
    }

    /// Marks the new lease as prefetched. Only one unconfirmed run is refunded, and never the last attempt.
    pub(super) fn prefetch(&mut self, policy: &Policy) {
        let needs_confirmation = self.was_refunded() || self.are_used_up(policy);
        self.flags |= UNSTARTED | if needs_confirmation { NEEDS_CONFIRMATION } else { 0 };
    }

    /// Makes the lease count as an attempt, even if it expires.
    pub(super) fn start(&mut self) {
        self.flags &= !(UNSTARTED | NEEDS_CONFIRMATION);
    }

    /// Ends the lease at its consumer's request.
    pub(super) fn release(&mut self) {
        self.flags &= REFUNDED | SUSPENDED;
    }

    /// Ends the lease by a timeout, and refunds it if it was not started.
    pub(super) fn expire(&mut self) {
        if !self.awaits_receive() {
            self.flags |= EXPIRED | TIMED_OUT;
        }
        if self.is_unstarted() {
            self.refund_timeout();
        }
    }

    /// Reverses [`Attempts::expire`], because the consumer has responded after all.
    pub(super) fn restore_lease(&mut self) {
        self.untried = self.untried.saturating_sub(self.is_unstarted().into());
        self.flags &= !(EXPIRED | TIMED_OUT);
    }

    /// Stops counting the latest delivery as an attempt.
    pub(super) fn refund(&mut self) {
        self.untried = self.untried.saturating_add(1).min(self.delivered);
    }

    pub(super) fn refund_timeout(&mut self) {
        self.refund();
        self.flags |= REFUNDED;
    }

    pub(super) fn with_refunded(self, was_refunded: bool) -> Self {
        Self { flags: self.flags | if was_refunded { REFUNDED } else { 0 }, ..self }
    }

    /// Returns the integer that stores the counts.
    pub(super) fn code(self) -> u64 {
        u64::from(self.flags) << 32 | u64::from(self.untried) << 16 | u64::from(self.delivered)
    }

    /// Reverses [`Attempts::code`]. Returns `None` if the code is invalid.
    pub(super) fn from_code(code: u64) -> Option<Self> {
        let attempts =
            Self { delivered: code as u16, untried: (code >> 16) as u16, flags: (code >> 32) as u8 };
        let unknown_bits = (code & !(u64::from(SUSPENDED) << 32)) >> Self::CODE_BITS;
        (unknown_bits == 0 && attempts.untried <= attempts.delivered).then_some(attempts)
    }
}

/// A record's deliveries, those that were refunded, and the start of its latest lease or 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LatestAttempt {
    pub delivery: u16,
    pub refunded: u16,
    pub leased_ns: i64,
}

#[cfg(test)]
mod tests {
    use super::Attempts;

    #[test]
    fn refunded_deliveries_never_saturate_the_delivery_number() {
        let mut attempts = Attempts::default();
        attempts.lease();
        for _ in 0..200_000 {
            let previous = attempts.delivered;
            attempts.lease();
            assert_ne!(attempts.delivered, previous);
            assert_eq!(attempts.count(), 2);
            attempts.refund();
        }
    }
}
