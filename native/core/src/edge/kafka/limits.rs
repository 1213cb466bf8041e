//! Limits of the Kafka listener.

/// Topics plus partitions in one Kafka Produce or Fetch request.
pub const KAFKA_REQUEST_ITEMS_MAX: usize = 16_384;
/// Record bytes, decompressed ones included, that a Kafka connection processes before it yields.
pub const KAFKA_TURN_BYTES_MAX: usize = 4 * 1024 * 1024;
