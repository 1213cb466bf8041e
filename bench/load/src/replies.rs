//! Protocol-independent counts of the replies to a publisher.

/// The responses parsed from one read of a publisher's connection.
#[derive(Default)]
pub struct Replies {
    /// Whether the handshake completed.
    pub is_ready: bool,
    pub acks: u64,
    pub errors: u64,
    /// Errors with status 429 or 503, which guarantee that nothing was stored.
    pub rejected: u64,
    pub first_error: Option<String>,
    /// NATS pings that need a pong.
    pub pings: u32,
}

impl Replies {
    pub fn fail(&mut self, reason: impl FnOnce() -> String) {
        self.errors += 1;
        self.first_error.get_or_insert_with(reason);
    }
}
