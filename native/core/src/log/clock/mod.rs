//! The log's clock, which never moves backward, and conversions between time units.

pub(super) mod downtime;

use crate::delay::{self, is_delay_header, AT_PREFIX};
use downtime::Downtime;

pub(super) const SECOND_NS: i64 = 1_000_000_000;

/// Rounds a time in nanoseconds up to a whole second.
pub(crate) fn whole_second(ns: i64) -> i64 {
    ns.saturating_add(SECOND_NS - 1).div_euclid(SECOND_NS).saturating_mul(SECOND_NS)
}

/// Converts nanoseconds to milliseconds, rounding down.
pub(super) fn millis(ns: i64) -> i64 {
    ns.div_euclid(1_000_000)
}

/// Converts seconds to nanoseconds. On overflow, returns a value that can still be added to a time.
pub(crate) fn seconds(count: u64) -> i64 {
    i64::try_from(count.saturating_mul(1_000_000_000)).unwrap_or(i64::MAX / 4)
}

/// Node time as the log has seen it.
#[derive(Default)]
pub struct LogClock {
    now_ns: i64,
    /// How far node time is ahead of the wall clock, or 0. See [`LogClock::due_ns`].
    pub lead_ns: i64,
    /// How far node time is behind a confirmed wall clock, or 0. See [`LogClock::delivery_ns`].
    pub lag_ns: i64,
    /// Downtime intervals, which do not count toward data removal.
    pub downtime: Downtime,
    /// When this node last learned that an operator accepted a loss of messages, or 0.
    pub(crate) loss_ns: i64,
}

impl LogClock {
    /// Returns the latest node time that the log has seen, ns since the Unix epoch.
    #[inline]
    #[must_use]
    pub fn now_ns(&self) -> i64 {
        self.now_ns
    }

    /// Advances the log's clock to `now_ns` and returns it. The clock never moves backward.
    pub fn advance(&mut self, now_ns: i64) -> i64 {
        self.now_ns = self.now_ns.max(now_ns);
        self.now_ns
    }

    /// Returns the start of the part of a clock skew that is not yet recorded as downtime, or
    /// `None` if that part is below `skew_s_min`.
    pub(super) fn unrecorded_skew(&self, start_ns: i64, end_ns: i64, skew_s_min: u64) -> Option<i64> {
        let noted_ns = self.downtime.spans().last().map_or(start_ns, |(_, end_ns)| start_ns.max(*end_ns));
        // Skew often grows with every batch, and recording it visits every idempotency key.
        (end_ns.saturating_sub(noted_ns) >= seconds(skew_s_min)).then_some(noted_ns)
    }

    /// Like [`delay::due_ns`], but later by as much as node time has run ahead of the wall clock.
    ///
    /// The result changes with [`LogClock::lead_ns`], so it must not order a persisted schedule.
    pub fn due_ns<'a>(
        &self,
        mut headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        append_ns: i64,
    ) -> Option<i64> {
        let (_, value) = headers.find(|(name, value)| is_delay_header(name, value))?;
        self.parse_due(value, append_ns).filter(|due_ns| *due_ns > append_ns)
    }

    /// Like [`LogClock::due_ns`], but a delivery time is earlier by as much as node time lags.
    pub fn delivery_ns<'a>(
        &self,
        mut headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        append_ns: i64,
    ) -> Option<i64> {
        let (_, value) = headers.find(|(name, value)| is_delay_header(name, value))?;
        self.parse_delivery(value, append_ns).filter(|due_ns| *due_ns > append_ns)
    }

    /// Returns `true` if node time is ahead of the wall clock or behind it.
    #[inline]
    #[must_use]
    pub fn differs_from_wall_clock(&self) -> bool {
        self.lead_ns != 0 || self.lag_ns != 0
    }

    pub(super) fn parse_delivery(&self, value: &[u8], append_ns: i64) -> Option<i64> {
        let lag_ns = if value.starts_with(AT_PREFIX.as_bytes()) { self.lag_ns } else { 0 };
        Some(self.parse_due(value, append_ns)?.saturating_sub(lag_ns))
    }

    fn parse_due(&self, value: &[u8], append_ns: i64) -> Option<i64> {
        let due_ns = delay::parse(value, append_ns)?;
        let mut lead_ns = self.lead_ns;
        if lead_ns != 0 && !value.starts_with(AT_PREFIX.as_bytes()) {
            // Only a jump after the publish shortens a relative delay. Jumps are recorded as downtime.
            lead_ns = lead_ns.min(self.downtime.kept_until(append_ns, due_ns) - due_ns);
        }
        Some(due_ns.saturating_add(lead_ns))
    }

    /// Returns the latest time at which the log may have lost committed messages, or 0. A restore
    /// looks like any other restart, so every downtime counts.
    #[must_use]
    pub fn offset_reuse_ns(&self) -> i64 {
        self.downtime.spans().last().map_or(0, |(_, end_ns)| *end_ns).max(self.loss_ns)
    }

    /// Adds the source's downtime intervals, so that copied data is retained equally long.
    pub fn install_downtime(&mut self, spans: &[(i64, i64)]) {
        let mut all = [self.downtime.spans(), spans].concat();
        all.sort_unstable();
        self.downtime = Downtime::default();
        for (start_ns, end_ns) in all {
            self.downtime.add(start_ns, end_ns.min(self.now_ns));
        }
    }
}
