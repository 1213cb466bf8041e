//! Conversions between seconds, milliseconds and the nanoseconds in which the log keeps time.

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
