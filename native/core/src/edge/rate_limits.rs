//! Publish rate limits per client address and per topic, in messages per second.
//!
//! Each token bucket holds one second of traffic and is stored as the time at which it is full
//! again (the generic cell rate algorithm, ITU-T I.371). A publish is accepted whole if one token
//! is left and may put the bucket in debt, so a batch larger than the bucket still succeeds. At
//! most [`RATED_ADDRESSES_MAX`] addresses are tracked.

use crate::limits::RATED_ADDRESSES_MAX;
use crate::problem::{Code, Most, Problem, Quota};
use hashbrown::HashMap;
use std::net::IpAddr;

const SECOND_NS: i64 = 1_000_000_000;

/// The rate-limiting key of a client: its IPv4 address or its IPv6 /64 prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Address(u64);

impl Address {
    /// The key for the node's own publishes, which are not limited. No client has this key.
    pub const NODE: Self = Self(u64::MAX);

    /// Parses an address. An empty string is [`Address::NODE`]; all non-IP strings share one key.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        if text.is_empty() {
            return Self::NODE;
        }
        text.parse::<IpAddr>().map_or(Self(0), Self::from)
    }
}

impl From<IpAddr> for Address {
    fn from(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V4(address) => u64::from(address.to_bits()),
            #[allow(clippy::cast_possible_truncation)] // the upper half
            IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
        })
    }
}

/// Messages per second, or 0 for unlimited.
#[derive(Clone, Copy, Debug, Default)]
struct Rate(u64);

impl Rate {
    /// Charges `messages` to a bucket that refills at `full_ns` and returns the new refill time.
    fn spend(self, full_ns: i64, messages: u64, now_ns: i64) -> i64 {
        let cost_ns = messages.saturating_mul(SECOND_NS.unsigned_abs()) / self.0;
        full_ns.max(now_ns).saturating_add(i64::try_from(cost_ns).unwrap_or(i64::MAX))
    }

    /// Fails if the bucket that refills at `full_ns` has no token left.
    fn check(self, policy: &'static str, full_ns: i64, now_ns: i64) -> Result<(), Problem> {
        if self.0 == 0 {
            return Ok(());
        }
        let early_ns = self.spend(full_ns, 1, now_ns).saturating_sub(now_ns).saturating_sub(SECOND_NS);
        if early_ns <= 0 {
            return Ok(());
        }
        let wait_s = early_ns.unsigned_abs().div_ceil(SECOND_NS.unsigned_abs());
        let (rate, quota) = (self.0, Quota { policy, most: Most::MessagesPerS(self.0), wait_s });
        let detail = format!(
            "this {policy} is above publish_rate_per_{policy} {rate} messages/s; try again in {wait_s} s"
        );
        Err(Problem { quota: Some(quota), ..Problem::new(Code::TooManyRequests, detail) })
    }
}

/// A node's publish rate limits and their token buckets.
#[derive(Default)]
pub struct Admission {
    per_address: Rate,
    per_topic: Rate,
    /// When the bucket of an address is full.
    addresses: HashMap<Address, i64>,
    /// When the bucket of a topic is full, by topic index.
    topics: Vec<i64>,
}

impl Admission {
    /// Creates limits in messages per second. 0 means unlimited.
    #[must_use]
    pub fn new(per_address: u64, per_topic: u64) -> Self {
        Self { per_address: Rate(per_address), per_topic: Rate(per_topic), ..Self::default() }
    }

    /// Returns true if any limit is set.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.per_address.0 | self.per_topic.0 != 0
    }

    /// Checks whether a publish is allowed. `topic` is `None` if the topic does not exist yet.
    ///
    /// # Errors
    /// `too_many_requests`, with the exhausted quota.
    pub fn check(&self, address: Address, topic: Option<u32>, now_ns: i64) -> Result<(), Problem> {
        let full_ns = self.addresses.get(&address).copied().unwrap_or(i64::MIN);
        self.per_address.check("address", full_ns, now_ns)?;
        let full_ns = topic.and_then(|topic| self.topics.get(topic as usize)).copied().unwrap_or(i64::MIN);
        self.per_topic.check("topic", full_ns, now_ns)
    }

    /// Charges stored messages to the address and topic buckets.
    pub fn count(&mut self, address: Address, topic: u32, messages: u64, now_ns: i64) {
        if self.per_address.0 > 0 {
            if self.addresses.len() >= RATED_ADDRESSES_MAX && !self.addresses.contains_key(&address) {
                self.forget_addresses(now_ns);
            }
            let full_ns = self.addresses.entry(address).or_insert(i64::MIN);
            *full_ns = self.per_address.spend(*full_ns, messages, now_ns);
        }
        if self.per_topic.0 > 0 {
            let topic = topic as usize;
            if self.topics.len() <= topic {
                self.topics.resize(topic + 1, i64::MIN);
            }
            self.topics[topic] = self.per_topic.spend(self.topics[topic], messages, now_ns);
        }
    }

    /// Evicts addresses. An evicted client gains a full bucket, which is less harmful than
    /// rejecting new clients because one client uses many addresses.
    fn forget_addresses(&mut self, now_ns: i64) {
        self.addresses.retain(|_, full_ns| *full_ns > now_ns);
        if self.addresses.len() > RATED_ADDRESSES_MAX / 2 {
            self.addresses.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_700_000_000 * SECOND_NS;

    fn wait_s(admission: &Admission, address: Address, topic: Option<u32>, now_ns: i64) -> Option<u64> {
        admission.check(address, topic, now_ns).err().map(|problem| problem.quota.expect("a rate").wait_s)
    }

    #[test]
    fn a_bucket_holds_one_second_of_messages() {
        let (mut admission, me) = (Admission::new(3, 0), Address::parse("10.0.0.1"));
        for _ in 0..3 {
            assert_eq!(wait_s(&admission, me, None, NOW), None);
            admission.count(me, 0, 1, NOW);
        }
        assert_eq!(wait_s(&admission, me, None, NOW), Some(1));
        assert_eq!(wait_s(&admission, Address::parse("10.0.0.2"), None, NOW), None, "another address");
        let third = SECOND_NS / 3 + 1;
        assert_eq!(wait_s(&admission, me, None, NOW + third - 3), Some(1));
        assert_eq!(wait_s(&admission, me, None, NOW + third), None);
        admission.count(me, 0, 1, NOW + third);
        assert_eq!(wait_s(&admission, me, None, NOW + third), Some(1));
    }

    #[test]
    fn an_oversized_batch_puts_the_bucket_in_debt() {
        let (mut admission, me) = (Admission::new(0, 10), Address::default());
        admission.count(me, 7, 100, NOW);
        assert_eq!(wait_s(&admission, me, Some(7), NOW), Some(10));
        assert_eq!(wait_s(&admission, me, Some(7), NOW + 9 * SECOND_NS), Some(1));
        assert_eq!(wait_s(&admission, me, Some(7), NOW + 10 * SECOND_NS), None);
        assert_eq!(wait_s(&admission, me, Some(6), NOW), None, "another topic");
        assert_eq!(wait_s(&admission, me, None, NOW), None, "a new topic");
    }

    #[test]
    fn ipv6_addresses_are_grouped_by_prefix() {
        assert_eq!(Address::parse("2001:db8:1:2::1"), Address::parse("2001:db8:1:2:ffff::9"));
        assert_ne!(Address::parse("2001:db8:1:2::1"), Address::parse("2001:db8:1:3::1"));
        assert_eq!(Address::parse("::ffff:10.0.0.1"), Address::parse("10.0.0.1"));
        assert_ne!(Address::parse("10.0.0.1"), Address::parse("10.0.0.2"));
    }

    #[test]
    fn the_address_table_is_bounded_and_admits_new_clients() {
        let mut admission = Admission::new(1, 0);
        for number in 0..RATED_ADDRESSES_MAX as u64 + 2 {
            let address = Address(number);
            assert!(admission.check(address, None, NOW).is_ok());
            admission.count(address, 0, 1, NOW);
            assert!(admission.addresses.len() <= RATED_ADDRESSES_MAX);
            assert_eq!(wait_s(&admission, address, None, NOW), Some(1));
        }
        // Full buckets are evicted first, so an address in debt stays.
        let mut admission = Admission::new(1, 0);
        let debtor = Address(u64::MAX);
        admission.count(debtor, 0, 1_000, NOW);
        for number in 0..i64::try_from(RATED_ADDRESSES_MAX).unwrap() + 2 {
            admission.count(Address(number.unsigned_abs()), 0, 1, NOW + number * SECOND_NS / 10_000);
        }
        assert!(admission.check(debtor, None, NOW + 10 * SECOND_NS).is_err());
    }

    #[test]
    fn extreme_rates_and_counts_do_not_overflow() {
        let (mut admission, me) = (Admission::new(u64::MAX, 1), Address::default());
        assert!(admission.check(me, Some(0), NOW).is_ok());
        admission.count(me, 0, u64::MAX, NOW);
        assert!(admission.check(me, None, NOW + 2 * SECOND_NS).is_ok());
        assert!(admission.check(me, Some(0), NOW + 3_000_000_000 * SECOND_NS).is_err());
    }
}
