//! The missing topics whose publishes wait for the coordinator to reserve their partitions.
//!
//! `sprawl/broker/topics/auto_creations.py` takes the requests, stores each result, retries the
//! publishes, and then removes the entry.

use crate::problem::{Code, Problem};
use hashbrown::HashMap;

enum Reservation {
    Pending,
    Granted,
    Rejected(String),
}

/// The reservations by topic name.
#[derive(Default)]
pub struct PendingCreations {
    reservations: HashMap<String, Reservation>,
    requests: Vec<(String, u32)>,
}

impl PendingCreations {
    /// Requests a reservation unless the topic has one. Returns true while its result is unknown.
    pub(crate) fn request(&mut self, topic: &str, partitions: u32) -> bool {
        let reservation = self.reservations.entry(topic.to_owned()).or_insert_with(|| {
            self.requests.push((topic.to_owned(), partitions));
            Reservation::Pending
        });
        matches!(reservation, Reservation::Pending)
    }

    /// Fails if the coordinator has just rejected the topic's partitions.
    pub fn check(&self, topic: &[u8]) -> Result<(), Problem> {
        match self.reservations.get(&*String::from_utf8_lossy(topic)) {
            Some(Reservation::Rejected(detail)) => Err(Problem::new(Code::TooManyRequests, detail.clone())),
            _ => Ok(()),
        }
    }

    /// Returns true if [`PendingCreations::take_requests`] would return a topic.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns the name and partition count of each topic that was requested since the last call.
    pub fn take_requests(&mut self) -> Vec<(String, u32)> {
        std::mem::take(&mut self.requests)
    }

    /// Stores the result of a reservation. `rejection` is the detail of the coordinator's error.
    pub fn resolve(&mut self, topic: String, rejection: Option<String>) {
        self.reservations.insert(topic, rejection.map_or(Reservation::Granted, Reservation::Rejected));
    }

    /// Forgets a reservation, so that the next publish to the missing topic requests another.
    pub fn remove(&mut self, topic: &str) {
        self.reservations.remove(topic);
    }
}
