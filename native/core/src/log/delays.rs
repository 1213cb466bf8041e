//! Due times of delayed messages, and rejection of those that no subscription could receive on time.

use super::{seconds, Log, NewRecord};
use crate::batch;
use crate::delay::{self, is_delay_header, AT_PREFIX};
use crate::limits::DELAY_S_MAX;
use crate::problem::{Code, Problem};

impl Log {
    /// Like [`delay::due_ns`], but later by as much as node time has run ahead of the wall clock.
    ///
    /// The result changes with [`Log::clock_lead_ns`], so it must not order a persisted schedule.
    pub fn due_ns<'a>(
        &self,
        mut headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        append_ns: i64,
    ) -> Option<i64> {
        let (_, value) = headers.find(|(name, value)| is_delay_header(name, value))?;
        self.parse_due(value, append_ns).filter(|due_ns| *due_ns > append_ns)
    }

    fn parse_due(&self, value: &[u8], append_ns: i64) -> Option<i64> {
        let due_ns = delay::parse(value, append_ns)?;
        let mut lead_ns = self.clock_lead_ns;
        if lead_ns != 0 && !value.starts_with(AT_PREFIX.as_bytes()) {
            // Only a jump after the publish shortens a relative delay. Jumps are recorded as downtime.
            lead_ns = lead_ns.min(self.downtime.kept_until(append_ns, due_ns) - due_ns);
        }
        Some(due_ns.saturating_add(lead_ns))
    }

    /// Validates the delay of a record, if it has one.
    ///
    /// # Errors
    /// `code` if the delay is malformed or outlasts the message. `not_available` while a member of
    /// the cluster does not support it.
    #[inline(always)]
    pub(crate) fn check_delay(
        &self,
        topic: u32,
        record: &NewRecord<'_>,
        code: Code,
        now_ns: i64,
    ) -> Result<(), Problem> {
        if record.headers.is_empty() {
            return Ok(());
        }
        self.check_delay_headers(topic, record.headers.iter().copied(), record.ttl_s, code, now_ns)
    }

    /// Like [`Log::check_delay`], for every record of a verified batch.
    pub(super) fn check_batch_delays(&self, topic: u32, bytes: &[u8], now_ns: i64) -> Result<(), Problem> {
        for (index, record) in batch::records(bytes, &mut Vec::new())?.enumerate() {
            let record = record?;
            self.check_delay_headers(topic, record.headers, record.ttl_s, Code::InvalidBatch, now_ns)
                .map_err(|problem| {
                    Problem::new(problem.code, format!("record {index}: {}", problem.detail))
                })?;
        }
        Ok(())
    }

    #[inline(never)]
    fn check_delay_headers<'a>(
        &self,
        topic: u32,
        headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        ttl_s: Option<u32>,
        code: Code,
        now_ns: i64,
    ) -> Result<(), Problem> {
        let mut delays = headers.filter(|(name, value)| is_delay_header(name, value));
        let Some((_, value)) = delays.next() else { return Ok(()) };
        if delays.next().is_some() {
            return Err(Problem::new(code, "a message can have one delay or one delivery time, not several"));
        }
        let due_ns = self.parse_due(value, now_ns).ok_or_else(|| Problem::new(code, malformed(value)))?;
        let delay_ns = due_ns.saturating_sub(now_ns);
        // Older nodes reject the header even if its time has passed.
        if self.has_members_without_delays {
            let detail = "delayed delivery is not available until every node of the cluster is upgraded";
            return Err(Problem::new(Code::NotAvailable, detail));
        }
        let reject = |why: String| {
            let delay_s = delay_ns.unsigned_abs().div_ceil(1_000_000_000);
            Err(Problem::new(code, format!("the delay of {delay_s} s {why}")))
        };
        if delay_ns > seconds(DELAY_S_MAX) {
            return reject(format!("exceeds delay_s_max {DELAY_S_MAX}"));
        }
        let config = self.topics().get(topic).config();
        let ttl = match ttl_s {
            Some(own_s @ 1..) => ("message's TTL", u64::from(own_s)),
            _ => ("topic's TTL", config.ttl_s),
        };
        for (limit, limit_s) in [ttl, ("topic's retention age", config.retention_age_s)] {
            if limit_s > 0 && delay_ns >= seconds(limit_s) {
                return reject(format!(
                    "must be shorter than the {limit} of {limit_s} s, or the message is removed before it is due"
                ));
            }
        }
        self.require_queue_format();
        Ok(())
    }
}

fn malformed(value: &[u8]) -> String {
    let (prefix, text) = delay::split(value).unwrap_or_default();
    let excerpt: String = String::from_utf8_lossy(text).chars().take(80).collect();
    if prefix == AT_PREFIX {
        format!("Sprawl-At is {excerpt:?}, expected an RFC 3339 time such as 2030-01-31T09:00:00Z")
    } else {
        format!("Sprawl-Delay is {excerpt:?}, expected seconds or a duration, such as 90, 1.5 or 15m")
    }
}
