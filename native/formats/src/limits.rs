//! Limits of the native code. Each value is an integer or a product of integers.
//!
//! `make docs` copies the values to `sprawl/limits.py`, and the doc comments of the limits that
//! `scripts/reference.py` selects to the manual.

/// Bytes of one message's payload; more is 413 `too_large`.
pub const PAYLOAD_BYTES_MAX: usize = 10 * 1024 * 1024;
/// Bytes of one batch as a client sends it; one HTTP body may hold several.
pub const BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes of one request body. It fits a full batch, or a full payload as base64 in JSON.
pub const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Records of one batch, messages of one JSON batch.
pub const BATCH_RECORDS_MAX: usize = 10_000;
// Stored batches may have more.
/// Records plus headers of one batch from a Kafka producer, or with `Prefer: extended-records`.
pub const BATCH_ITEMS_MAX: usize = 2 * 1024 * 1024;
/// Records in one import into a mirror topic.
pub const IMPORT_RECORDS_MAX: usize = 100_000;
/// Offsets that one import covers, including gaps.
pub const IMPORT_OFFSETS_MAX: u64 = 64 * 1024 * 1024 * 1024 * 1024;
/// Bytes that a compressed batch may inflate to.
pub const INFLATED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Compression ratio of a large WebSocket frame, and of the batches that clients compress.
pub const INFLATED_RATIO_MAX: usize = 100;
/// Total decompressed bytes of one request body. Decompression blocks the event loop.
pub const BODY_INFLATED_BYTES_MAX: usize = 128 * 1024 * 1024;
/// A compressed batch counts as at least this many decompressed bytes per record and header.
pub const INFLATED_ITEM_BYTES_MIN: usize = 32;
/// Lines of one buffered NDJSON body. Each line's result takes up to 250 bytes.
pub const LINES_COUNT_MAX: usize = 100_000;
/// Bytes of a request head (request line and headers); more is 431 `head_too_large`.
pub const HEAD_BYTES_MAX: usize = 32 * 1024;
/// Bytes of a request line. It holds the cursor of the widest read.
pub const REQUEST_LINE_BYTES_MAX: usize = 30 * 1024;
/// Header fields of a request.
pub const HEADERS_COUNT_MAX: usize = 100;
/// Bytes of a topic name.
pub const TOPIC_BYTES_MAX: usize = 249;
/// Bytes of a record key.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// Headers of one record that a client sets.
pub const RECORD_HEADERS_COUNT_MAX: usize = 64;
/// Bytes of the names and values of one record's headers together.
pub const RECORD_HEADERS_BYTES_MAX: usize = 16 * 1024;
/// Headers of one record that JSON shows. A Kafka record can have more.
pub const RECORD_HEADERS_SHOWN_MAX: usize = 10_000;
/// Bytes of an idempotency key, or of an id that the client gives.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Bytes of a content type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 255;
/// Partitions of one topic.
pub const PARTITIONS_MAX: u32 = 1_024;
/// Partitions that one read, and so one cursor, covers; more is 400 `too_many_partitions`.
pub const READ_PARTITIONS_MAX: usize = 2_048;
/// Topics that one read of a pattern covers; more is 400 `too_many_partitions`.
pub const READ_TOPICS_MAX: usize = 256;
/// Nesting of a JSON document.
pub const JSON_DEPTH_MAX: usize = 64;
/// Slots of the cluster: the unit of placement.
pub const SLOTS_COUNT: usize = 4096;
// Sums of nanoseconds must fit into 64 bits.
/// Longest time to live or retention age in seconds (100 years).
pub const TTL_S_MAX: u64 = 100 * 366 * 86_400;
/// Longest delivery delay in seconds (366 days).
pub const DELAY_S_MAX: u64 = 366 * 86_400;
/// Largest wall clock step that node time follows. A larger difference between nodes counts as
/// downtime.
pub const CLOCK_STEP_S_MAX: u64 = 300;
/// Replicas of one slot (the factor is 3; the rest is room for a change of the set).
pub const REPLICAS_COUNT_MAX: usize = 7;
/// Bytes of one replication message.
pub const REPLICA_MESSAGE_BYTES: usize = 256 * 1024;
/// Replication messages sent to a peer per event loop iteration.
pub const REPLICA_MESSAGES_COUNT: usize = 4;
/// Plaintext bytes of one encrypted record, and so of one frame. Larger bodies are split.
pub const LINK_RECORD_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of one part of a split body. Urgent frames are sent between parts.
pub const LINK_PART_BYTES: usize = 64 * 1024;
/// Bytes of one body, in all its parts: a full request of a client with room for what goes with it.
pub const LINK_BODY_BYTES_MAX: usize = 24 * 1024 * 1024;
/// Records encrypted per key: at most 1 TiB, well within the limit of AES-GCM.
pub const LINK_KEY_RECORDS_MAX: u64 = 1_048_576;
/// Flow-control window per channel; a larger body is sent alone. At the limit `send` returns False.
pub const LINK_CREDIT_BYTES: u64 = 4 * 1024 * 1024;
/// Flow-control window of the channels that carry messages.
pub const LINK_BULK_CREDIT_BYTES: u64 = 16 * 1024 * 1024;
/// Requests of one peer that are open at once; one more is rejected at the sender as `busy`.
pub const LINK_REQUESTS_MAX: usize = 4_096;
/// Members of a cluster (an index of one fits 16 bits with room for "none").
pub const MEMBERS_COUNT_MAX: usize = 1_024;
/// Bytes of a node id (its length is one byte in the slot table).
pub const NODE_ID_BYTES_MAX: usize = 128;
/// Tokens of a topic name or pattern: what fits `TOPIC_BYTES_MAX` when each is one byte.
pub const TOPIC_TOKENS_MAX: usize = 125;
/// Capacity of the route cache. The least recently used routes are evicted.
pub const ROUTES_COUNT_MAX: usize = 10_000;
/// Messages in one non-streaming read response.
pub const FETCH_MESSAGES_MAX: u64 = 10_000;
/// Bytes in one non-streaming read response. A single larger message is returned alone.
pub const FETCH_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes that one pull scans beyond those it returns, so that a selective filter cannot block the
/// event loop.
pub const READ_SCAN_BYTES_MAX: usize = 256 * 1024;
/// Gaps reported in one non-streaming read response. The next read continues after them.
pub const READ_GAPS_MAX: usize = 32;
/// Time that a non-waiting read scans for a match before it returns an empty page with an advanced
/// cursor.
pub const READ_SCAN_S_MAX: u32 = 1;
/// Seconds that a read may wait for its first message.
pub const FETCH_WAIT_S_MAX: u32 = 300;
/// Bytes of a request body that is not a publish (topics, subscriptions, administration).
pub const COLD_BODY_BYTES_MAX: usize = 1024 * 1024;
/// Buffered bytes of incomplete requests on all connections; more is 429, or delays a Kafka
/// request.
pub const BUFFERED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes allocated in advance for incomplete requests; further buffers grow as their bytes arrive.
pub const PREALLOCATED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes of the requests above 64 KiB, other than publishes, that are in progress for one protocol.
/// One client gets at most half; more is 429, or delays a Kafka request.
pub const ACTIVE_REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Client addresses tracked by the rate limiter. At the limit it evicts those under their rate or,
/// if they are too few, all of them.
pub const RATED_ADDRESSES_MAX: usize = 65_536;
/// Bytes of responses that wait for fsync. Above it publishes get 429, and connections with waiting
/// responses are not read.
pub const HELD_RESPONSES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Unsent bytes of all responses larger than `WRITE_BUFFER_BYTES_MAX`. At the limit a read gets 503
/// `busy`.
pub const UNSENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Unsent bytes at which a connection's requests and streams are paused.
pub const WRITE_BUFFER_BYTES_MAX: usize = 256 * 1024;
/// Bytes of one value on disk: the payload of 16 pages of 4 KiB.
pub const DISK_VALUE_BYTES_MAX: usize = 65_520;
/// Log bytes of one record of the journal; a larger commit goes straight to a log file, so that
/// its bytes are written once.
pub const JOURNAL_RECORD_BYTES_MAX: usize = 64 * 1024;
/// Bytes of log that one window covers, so that its entries hold positions in 32 bits with room to
/// spare.
pub const WINDOW_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Bytes of the state of one topic as `$sys.topics` holds it, so that it fits into one value of a
/// snapshot.
pub const TOPIC_STATE_BYTES_MAX: usize = 60 * 1024;
// Each change takes 16 bytes.
/// Changes of `ttl_s` that a topic remembers. A further change is rejected.
pub const TTL_HISTORY_MAX: usize = 1024;
/// Bytes of keys, values and strings per row group, which is the smallest unit that a cloud read
/// fetches.
pub const SEGMENT_GROUP_BYTES: usize = 4 * 1024 * 1024;
/// Bytes from which a row group ends with its partition. A row group adds about 3 KiB to its file.
pub const SEGMENT_SHARED_GROUP_BYTES: usize = 32 * 1024;
/// Rows of a row group of a segment.
pub const SEGMENT_GROUP_ROWS_MAX: usize = 65_536;
/// Bytes written after which a segment ends; the last row group may reach above it.
pub const SEGMENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Partitions of one segment: bounds its manifest to about 4 MiB, which fits one record.
pub const SEGMENT_PARTITIONS_MAX: usize = 65_536;
/// Segments of one window; a window that needs more cannot be moved.
pub const SEGMENT_PARTS_MAX: usize = 9_999;
/// Downtime intervals tracked. Beyond this, adjacent ones merge, which keeps older data for longer.
pub const DOWNTIME_INTERVALS_MAX: usize = 64;
// A new leader accepts this many leases before it has read their records.
/// Highest `max_in_flight_per_key`, and the leases that fit in a short progress record.
pub const SUBSCRIPTION_IN_FLIGHT_MAX: usize = 2_000;
/// Records that one progress record lists.
pub const SUBSCRIPTION_OPEN_MAX: usize = 64_000;
/// Rejected dead letters per subscription and partition that do not count towards `max_in_flight`.
pub const SUBSCRIPTION_PARKED_DEAD_MAX: usize = 1_000;
/// Messages per subscription and partition that wait for a retry. New messages wait at the limit.
pub const SUBSCRIPTION_RETRIES_MAX: usize = 16_000_000;
/// Keys per subscription and partition that take turns in fair delivery. Later keys wait in offset
/// order.
pub const SUBSCRIPTION_FAIR_KEYS_MAX: usize = 65_536;
/// Keys of a subscription that have a delivery within their `max_rate_per_key` interval. Further
/// keys wait.
pub const SUBSCRIPTION_RATE_KEYS_MAX: usize = 500_000;
/// Bytes of one `$sys.subscriptions` value. Only progress exceeds `TOPIC_STATE_BYTES_MAX`.
pub const PROGRESS_BYTES_MAX: usize = 1000 * 1024;
/// Delayed messages that a subscription tracks per partition. Later messages wait at the limit.
pub const SUBSCRIPTION_DELAYED_MAX: u64 = 16_000_000;
/// Cancelled messages after a subscription's oldest unsettled one, per partition.
pub const SUBSCRIPTION_CANCELLED_MAX: usize = 16_000_000;
/// Messages per subscription and partition that wait for their key and are tracked in memory.
/// Beyond that, the longest queues are found in the log again.
pub const SUBSCRIPTION_HELD_MAX: usize = 2_097_152;
/// Bytes of the records that a subscription reads ahead of their delivery.
pub const SUBSCRIPTION_CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes in which a subscription remembers the log positions of the records that its scans have passed.
pub const SUBSCRIPTION_INDEX_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Entries in the visibility feed. A subscription that lags further rescans all its partitions.
pub const VISIBLE_PARTITIONS_MAX: usize = 65_536;
/// Partitions that one subscription pull scans before yielding.
pub const PULL_PARTITIONS_MAX: usize = 4_096;
/// Messages in one pull, and ack ids in one ack or nack.
pub const PULL_MESSAGES_MAX: usize = 10_000;
/// Messages of a pull that does not set `max`.
pub const PULL_MESSAGES_DEFAULT: usize = 100;
/// Bytes of a pull that does not set `max_bytes`.
pub const PULL_BYTES_DEFAULT: usize = 1024 * 1024;
/// Seconds of a lease, and of a step of the retry schedule.
pub const LEASE_S_MAX: u32 = 12 * 3_600;
/// Characters of a nack or term reason; longer ones are truncated.
pub const REASON_LENGTH_MAX: usize = 1_024;
/// Bytes of a task's name. A job with a longer `sprawl-task` header is not shown as a task.
pub const TASK_NAME_BYTES_MAX: usize = 255;
/// Pairs of a task and an error that one node counts for a report of failures.
pub const FAILURE_GROUPS_MAX: usize = 100_000;
/// Bytes of a running job's progress value, as JSON.
pub const JOB_PROGRESS_BYTES_MAX: usize = 1_024;
/// Bytes of progress values that a subscription keeps for one partition; further jobs show none.
pub const JOB_PROGRESS_PARTITION_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of progress values that a node keeps; further jobs show none.
pub const JOB_PROGRESS_NODE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of a handler's result, as JSON text.
pub const RESULT_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of the body of a pull, an ack, a nack or a term, which may carry results.
pub const ACK_BODY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Bytes of the history records that wait on a node, and separately of the replies; further ones
/// are dropped.
pub const HISTORY_PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// History records of one job that a status shows; it omits the earlier ones.
pub const JOB_HISTORY_SHOWN_MAX: usize = 100;
/// Time that a pull waits for a disk read, regardless of its `wait_s`.
pub const DISK_READ_S_MAX: i64 = 30;
/// Workers that a node remembers. Further workers can still consume.
pub const WORKERS_MAX: usize = 50_000;
/// Workers that a node remembers per subscription.
pub const SUBSCRIPTION_WORKERS_MAX: usize = 1_024;
/// Characters of a `Worker-Name` header that are kept.
pub const WORKER_NAME_LENGTH_MAX: usize = 128;
/// Forwarding hops per request: to the topic's metadata leader, to the partition leader, and one
/// for a stale slot table.
pub const FORWARD_HOPS_MAX: u8 = 3;
/// Nanoseconds that a request waits for a leader election.
pub const LEADER_WAIT_NS: i64 = 1_000_000_000;
/// Nanoseconds that long polls and streams wait for a leader. Detecting an unresponsive node takes
/// seconds.
pub const LEADER_PAUSE_NS: i64 = 30_000_000_000;
/// Bytes of forwarded requests that await a response; further requests with a body get 429.
pub const FORWARDED_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Forwarded requests in flight per connection. Further requests wait.
pub const FORWARDED_REQUESTS_MAX: usize = 1_024;
/// Members of a job batch, including those of its nested job batches.
pub const JOB_BATCH_MEMBERS_MAX: usize = 10_000;
/// Levels of nested job batches, including the outermost.
pub const JOB_BATCH_DEPTH_MAX: usize = 32;
/// Bytes of JSON in all final jobs of one submission.
pub const JOB_BATCH_FINAL_BYTES_MAX: usize = 1024 * 1024;
/// Topics of one submission, and separately its subscriptions.
pub const JOB_BATCH_TOPICS_MAX: usize = 100;
/// Bytes of a job batch's id.
pub const JOB_BATCH_ID_BYTES_MAX: usize = 128;
/// Failed members, and separately nested job batches, that a status lists.
pub const JOB_BATCH_LISTED_MAX: usize = 100;
/// Time for which a job batch that has ended keeps its status and its id.
pub const JOB_BATCH_KEPT_S: i64 = 86_400;
/// Memory of a node's ended job batches, above which they are kept for only two minutes.
pub const JOB_BATCHES_ENDED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of one Kafka request; more close the connection. Only Produce can exceed `BODY_BYTES_MAX`.
pub const KAFKA_REQUEST_BYTES_MAX: usize = 100 * 1024 * 1024;
/// Array items, such as topics and partitions, in one Kafka request.
pub const KAFKA_REQUEST_ITEMS_MAX: usize = 131_072;
/// Memory for the Kafka fetch sessions of a node, and separately for its last fetch positions.
pub const KAFKA_FETCH_STATE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Record bytes in a Kafka Fetch response, or appended for one connection before others are served.
pub const KAFKA_TURN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of an SQS message with its attributes, and of all messages of a batch.
pub const SQS_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of the body of an SQS send. JSON can escape each byte of a message as six.
pub const SQS_BODY_BYTES_MAX: usize = 7 * 1024 * 1024;
