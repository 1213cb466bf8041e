//! Appends transactional batches and markers for Python, and holds the response for their commit.

use crate::batch;
use crate::edge::Edge;
use crate::edge::rate_limits::Address;
use crate::log::{BatchReceipt, Level, Marker, Options, VerificationGuard};
use crate::problem::{Code, Problem};

impl Edge {
    /// Appends one batch to its producer's transaction, with the admission checks of a publish.
    ///
    /// # Errors
    /// The batch is rejected and nothing is stored.
    pub fn append_transactional(
        &mut self,
        handle: u32,
        bytes: &[u8],
        guard: Option<VerificationGuard>,
        from: Option<Address>,
        now_ns: i64,
    ) -> Result<BatchReceipt, Problem> {
        let partition = self.log.partition(handle);
        let options = Options { partition: Some(partition.number.into()), ..Options::default() };
        let topic = self.log.topics().get(partition.topic);
        let name = topic.name_str().to_owned();
        if topic.deleted_ns != 0 {
            return Err(Problem::new(Code::TopicNotFound, format!("topic {name} was deleted")));
        }
        self.admit(from, &name, now_ns)?;
        let verified = batch::verify_transactional(bytes, &mut Vec::new())?
            .filter(|verified| verified.length == bytes.len())
            .ok_or_else(|| Problem::new(Code::InvalidBatch, "expected exactly one complete record batch"))?;
        let receipt = self.publish_into(&name, from, now_ns, |edge, topic| {
            edge.log.publish_transactional(topic, bytes, &verified, guard, &options, now_ns)
        })?;
        self.await_durability(receipt.first.topic, Some(Level::Disk));
        Ok(receipt)
    }

    /// Appends a marker and returns its offset. A draining node still accepts markers.
    ///
    /// # Errors
    /// `no_quorum`, or as for [`crate::log::Log::write_marker`].
    pub fn write_marker(&mut self, handle: u32, marker: &Marker, now_ns: i64) -> Result<u64, Problem> {
        self.check_quorum()?;
        let offset = self.log.write_marker(handle, marker, now_ns)?;
        self.await_durability(self.log.partition(handle).topic, Some(Level::Disk));
        Ok(offset)
    }
}
