"""Every maximum of the node, with its unit and the reason for it.

In: nothing. Out: integer constants whose names end in their unit. Invariant: the names in
``SHARED`` hold the same numbers as ``native/core/src/limits.rs`` (a test parses that file). Every
queue, cache, batch and retry is built from a name of this page; what happens at the bound stands
beside it.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

# --- Shared with the compiled code. ---

# Bytes of one message's payload; more is 413 `too_large`.
PAYLOAD_BYTES_MAX: Final = 10 * MIB
# Bytes of one batch as a client sends it; one HTTP body may hold several.
BATCH_BYTES_MAX: Final = 16 * MIB
# Bytes of one request body: a full batch, or a full payload as base64 inside JSON with room to
# spare.
BODY_BYTES_MAX: Final = 16 * MIB
# Records of one batch, messages of one JSON batch.
BATCH_RECORDS_MAX: Final = 10_000
# Bytes that a compressed batch may inflate to.
INFLATED_BYTES_MAX: Final = 64 * MIB
# Inflated bytes per compressed byte.
INFLATED_RATIO_MAX: Final = 100
# Bytes to which all compressed batches of one body may inflate: nobody else is served meanwhile.
BODY_INFLATED_BYTES_MAX: Final = 128 * MIB
# Lines of one body that came whole: each is answered with up to 250 bytes.
LINES_COUNT_MAX: Final = 100_000
# Bytes of a request head (request line and headers); more is 431 `head_too_large`.
HEAD_BYTES_MAX: Final = 32 * KIB
# Bytes of a request line.
REQUEST_LINE_BYTES_MAX: Final = 8 * KIB
# Header fields of a request.
HEADERS_COUNT_MAX: Final = 100
# Bytes of a topic name.
TOPIC_BYTES_MAX: Final = 249
# Bytes of a record key.
KEY_BYTES_MAX: Final = 4 * KIB
# Headers of one record that a client sets.
RECORD_HEADERS_COUNT_MAX: Final = 64
# Bytes of the names and values of one record's headers together.
RECORD_HEADERS_BYTES_MAX: Final = 16 * KIB
# Bytes of an idempotency key, or of an id that the client gives.
IDEMPOTENCY_KEY_BYTES_MAX: Final = 255
# Bytes of a content type.
CONTENT_TYPE_BYTES_MAX: Final = 255
# Partitions of one topic.
PARTITIONS_MAX: Final = 1_024
# The largest offset: what fits a signed number of 64 bits, as batches have it.
OFFSET_MAX: Final = (1 << 63) - 1
# Partitions that one read, and so one cursor, covers; more is 400 `too_many_partitions`.
READ_PARTITIONS_MAX: Final = 2_048
# Topics that one read of a pattern covers; more is 400 `too_many_partitions`.
READ_TOPICS_MAX: Final = 256
# Nesting of a JSON document.
JSON_DEPTH_MAX: Final = 64
# Slots of the cluster: the unit of placement.
SLOTS_COUNT: Final = 4096
# Longest time to live or retention age in seconds (100 years): nanosecond sums stay inside 64 bits.
TTL_S_MAX: Final = 100 * 366 * 86_400
# Records that a subscription has open in one partition, but for those that wait for their key: its
# progress names each of them and fits one record.
SUBSCRIPTION_IN_FLIGHT_MAX: Final = 2_000
# Records of a partition that a subscription remembers while they wait for an earlier one of their key. Of a
# key that has an eighth of them only the first are; without one, others behind them wait, too.
SUBSCRIPTION_HELD_MAX: Final = 65_536
# Partitions with new records that are kept in a row for subscriptions; one that is further behind
# looks at all its partitions.
SHOWN_PARTITIONS_MAX: Final = 65_536
# Partitions that one pull of a subscription looks at; then others have their turn.
PULL_PARTITIONS_MAX: Final = 4_096
# Replicas of one slot: the factor is 3, the rest is room for a change of the set.
REPLICAS_COUNT_MAX: Final = 7
# Members of a cluster; an index of one fits 16 bits with room for "none".
MEMBERS_COUNT_MAX: Final = 1_024
# Seconds by which the time of two nodes may differ before both say so.
CLOCK_DIFFERENCE_S_MAX: Final = 5.0
# Bytes of a node id as given; the slot table has one byte for its length.
NODE_ID_BYTES_MAX: Final = 128
# Tokens of a topic name or pattern: what fits `TOPIC_BYTES_MAX` when each is one byte.
TOPIC_TOKENS_MAX: Final = 125
# Routes that the cache of a node is made for; above it routes used least of late are looked up
# anew.
ROUTES_COUNT_MAX: Final = 10_000
# Messages and bytes of one plain answer to a read; a single larger message is still given alone.
FETCH_MESSAGES_MAX: Final = 10_000
FETCH_BYTES_MAX: Final = 16 * MIB
# Bytes of batches that one pull looks at beyond what it gives; what is behind waits for the next
# turn of the loop.
READ_LOOK_BYTES_MAX: Final = 256 * KIB
# Gaps that one plain answer to a read tells; what is behind them waits for the next read.
READ_GAPS_MAX: Final = 32
# Seconds for which a plain read that does not wait looks for its first match; then it answers with
# an empty page and a cursor that has moved.
READ_LOOK_S_MAX: Final = 1
# Seconds that a read may wait for its first message.
FETCH_WAIT_S_MAX: Final = 300
# Bytes of a request body that is not a publish (topics, subscriptions, administration).
COLD_BODY_BYTES_MAX: Final = 1 * MIB
# Bytes of incomplete requests that the node holds for all connections; what comes above it is 429.
BUFFERED_BYTES_MAX: Final = 64 * MIB
# Bytes of requests that other nodes have not answered, of all connections; above it further ones with a body are 429.
FORWARDED_BYTES_MAX: Final = 128 * MIB
# Bytes of answers of all connections that wait for the disk; above it publishes are 429, and a
# connection that has such answers is asked for no more requests until they have left.
HELD_ANSWERS_BYTES_MAX: Final = 64 * MIB
# Client addresses whose rate of publishes is remembered. At the bound those go that have not used
# theirs up, and when these are too few, all: each may then publish for another second's worth.
RATED_ADDRESSES_MAX: Final = 65_536
# Bytes not taken yet of the answers of all connections that are above `WRITE_BUFFER_BYTES_MAX`; at
# the bound a plain read is 503 `busy`.
UNSENT_BYTES_MAX: Final = 64 * MIB
# Unsent bytes of one connection at which its requests are no longer read or answered and its
# streams get nothing more.
WRITE_BUFFER_BYTES_MAX: Final = 256 * KIB
# Bytes of one value on disk: the payload of 16 pages of 4 KiB.
DISK_VALUE_BYTES_MAX: Final = 65_520
# Log bytes of one record of the journal; a larger commit goes into LMDB at once, so that its bytes
# are written once.
JOURNAL_RECORD_BYTES_MAX: Final = 64 * KIB
# Bytes of log that one window covers: its entries hold positions in 32 bits with room to spare.
WINDOW_BYTES_MAX: Final = 1 * GIB
# Bytes of the state of one topic as `$sys.topics` holds it: it fits into one value of a snapshot.
TOPIC_STATE_BYTES_MAX: Final = 60 * KIB
# Lifetimes that a topic gave to messages it still keeps: its state has 16 bytes for each. One more
# change of its `ttl_s` is refused.
TOPIC_LIFETIMES_MAX: Final = 1024
# Bytes of keys, values and texts after which a row group of a segment ends: what a cold read
# fetches at least.
SEGMENT_GROUP_BYTES: Final = 4 * MIB
# Rows of a row group of a segment.
SEGMENT_GROUP_ROWS_MAX: Final = 65_536
# Bytes written after which a segment ends; its last row group may reach above it.
SEGMENT_BYTES_MAX: Final = 64 * MIB
# Partitions of one segment: its manifest, about 4 MiB then, fits one record.
SEGMENT_PARTITIONS_MAX: Final = 65_536
# Segments of one window; a window that needs more cannot be moved.
SEGMENT_PARTS_MAX: Final = 9_999
# Spans of node time without a running node that are kept apart; above it neighbours become one, and
# what was there before them is kept longer.
LAPSES_COUNT_MAX: Final = 64

# How often a request is forwarded: to who knows the topic, to who leads the partition, and once more
# when a table was old.
FORWARD_HOPS_MAX: Final = 3
# Nanoseconds for which requests wait when the slot that they are about has lost its leader.
LEADER_WAIT_NS: Final = 1_000_000_000
# The same at most for reads that may wait for messages, and for streams: a machine that falls silent
# is missed after seconds.
LEADER_PAUSE_NS: Final = 30_000_000_000
# Seconds for which a request waits for an offset that another node may have given a moment ago.
LEADER_WORD_S: Final = 1
# Seconds for which a verdict or a seek waits for the leader of a partition, and between two tries.
PART_WAIT_S: Final = 3
PART_AGAIN_S: Final = 0.05
# Seconds in which that leader answers what has to be committed, and what has not; of these it waits so long for its disk.
PART_TIMEOUT_S: Final = 20.0
PART_TAKE_TIMEOUT_S: Final = 3.0
PART_READ_S: Final = 0.25
# Seconds after which it is asked again at the latest while it has something in flight, and while it has dead letters to store.
PART_LOOK_S: Final = 2.0
PART_DEAD_S: Final = 0.25
# Partitions that one question to it moves, and bytes of messages in one answer; more take several.
PART_POSITIONS_MAX: Final = 8_192
PART_ANSWER_BYTES_MAX: Final = 8 * MIB
# Seconds after which the next leader of a subscription takes a topic for gone that this reads and that nobody told it of.
EARLY_KEPT_S: Final = 60
# Requests of one connection that other nodes have not answered; further ones wait.
FORWARDED_REQUESTS_MAX: Final = 1_024

SHARED: Final = (
    "CLOCK_STEP_S_MAX",
    "FORWARD_HOPS_MAX",
    "LEADER_WAIT_NS",
    "LEADER_PAUSE_NS",
    "FORWARDED_REQUESTS_MAX",
    "SUBSCRIPTION_IN_FLIGHT_MAX",
    "SUBSCRIPTION_HELD_MAX",
    "SHOWN_PARTITIONS_MAX",
    "PULL_PARTITIONS_MAX",
    "PULL_MESSAGES_MAX",
    "PAYLOAD_BYTES_MAX",
    "BATCH_BYTES_MAX",
    "BODY_BYTES_MAX",
    "BATCH_RECORDS_MAX",
    "INFLATED_BYTES_MAX",
    "INFLATED_RATIO_MAX",
    "BODY_INFLATED_BYTES_MAX",
    "LINES_COUNT_MAX",
    "HEAD_BYTES_MAX",
    "REQUEST_LINE_BYTES_MAX",
    "HEADERS_COUNT_MAX",
    "TOPIC_BYTES_MAX",
    "KEY_BYTES_MAX",
    "RECORD_HEADERS_COUNT_MAX",
    "RECORD_HEADERS_BYTES_MAX",
    "IDEMPOTENCY_KEY_BYTES_MAX",
    "CONTENT_TYPE_BYTES_MAX",
    "PARTITIONS_MAX",
    "READ_PARTITIONS_MAX",
    "READ_TOPICS_MAX",
    "JSON_DEPTH_MAX",
    "SLOTS_COUNT",
    "TTL_S_MAX",
    "REPLICAS_COUNT_MAX",
    "MEMBERS_COUNT_MAX",
    "NODE_ID_BYTES_MAX",
    "TOPIC_TOKENS_MAX",
    "ROUTES_COUNT_MAX",
    "FETCH_MESSAGES_MAX",
    "FETCH_BYTES_MAX",
    "READ_LOOK_BYTES_MAX",
    "READ_GAPS_MAX",
    "READ_LOOK_S_MAX",
    "FETCH_WAIT_S_MAX",
    "COLD_BODY_BYTES_MAX",
    "BUFFERED_BYTES_MAX",
    "FORWARDED_BYTES_MAX",
    "HELD_ANSWERS_BYTES_MAX",
    "RATED_ADDRESSES_MAX",
    "UNSENT_BYTES_MAX",
    "WRITE_BUFFER_BYTES_MAX",
    "DISK_VALUE_BYTES_MAX",
    "JOURNAL_RECORD_BYTES_MAX",
    "WINDOW_BYTES_MAX",
    "TOPIC_STATE_BYTES_MAX",
    "TOPIC_LIFETIMES_MAX",
    "SEGMENT_GROUP_BYTES",
    "SEGMENT_GROUP_ROWS_MAX",
    "SEGMENT_BYTES_MAX",
    "SEGMENT_PARTITIONS_MAX",
    "SEGMENT_PARTS_MAX",
    "LAPSES_COUNT_MAX",
)

# --- Connections and requests. ---

# Open client connections of the node; one more is answered 503 `busy` and closed.
CONNECTIONS_MAX: Final = 20_000
# Open client connections of one address, so that one client cannot take them all; one more: 503 and
# closed.
CONNECTIONS_PER_ADDRESS_MAX: Final = 2_000
# Connections above these two bounds that are kept until their request shows whether it is a probe's
# `GET /status`, which is answered; for one more the oldest of the address with most gets its 503.
RESERVE_CONNECTIONS_MAX: Final = 32
# Seconds that such a connection has to ask and to take its answer.
RESERVE_TIMEOUT_S: Final = 2
# Messages a second that one address or topic may be bounded to.
PUBLISH_RATE_MAX: Final = 1_000_000_000
# Open connections of the health port, counted apart: it answers when the node is full, or drains.
HEALTH_CONNECTIONS_MAX: Final = 200
# Connections waiting in the kernel to be accepted (the kernel cuts it to its own bound).
LISTEN_BACKLOG_MAX: Final = 4_096
# Bytes of a connection that the kernel has taken and not sent; above it they stay with the node, where
# they count against `WRITE_BUFFER_BYTES_MAX`.
KERNEL_UNSENT_BYTES_MAX: Final = 128 * KIB
# Unsent bytes at which reading and streaming go on.
WRITE_BUFFER_BYTES_RESUME: Final = 64 * KIB
# Bytes of further requests held while an answer is open; at the bound the socket is not read.
PENDING_INPUT_BYTES_MAX: Final = 64 * KIB
# Bytes a stream takes from the log at once.
STREAM_PULL_BYTES: Final = 64 * KIB
# Seconds that an answer waits for the disk; then 504 `publish_timeout`, outcome unknown, and closed.
PUBLISH_TIMEOUT_S: Final = 15
# Seconds from the first byte of a request head to its last; then 408 and closed.
HEAD_TIMEOUT_S: Final = 10
# Seconds a client has to take the last answers of a connection that closes; then they are dropped.
CLOSE_TIMEOUT_S: Final = 10
# Seconds within which a body must grow by `BODY_PROGRESS_BYTES_MIN`, or end; then 408 and closed.
BODY_IDLE_TIMEOUT_S: Final = 15
# Bytes of a body that give it more time: one byte now and then does not hold a connection.
BODY_PROGRESS_BYTES_MIN: Final = 4 * KIB
# Seconds within which a client must take `WRITE_PROGRESS_BYTES_MIN` of an answer that waits for it,
# or its rest; then it is dropped. Streams are not: they only get nothing more.
WRITE_STALL_TIMEOUT_S: Final = 10
# Bytes of an answer that give its client more time.
WRITE_PROGRESS_BYTES_MIN: Final = 64 * KIB
# Seconds a read may ask to wait for its first message.
READ_WAIT_S_MAX: Final = FETCH_WAIT_S_MAX
# Seconds that a stream may be silent before a heartbeat is written.
HEARTBEAT_S: Final = 15
# Messages that one read may ask for.
READ_LIMIT_MAX: Final = FETCH_MESSAGES_MAX
# Bytes of messages in one answer; a single larger message is still delivered alone.
READ_BYTES_MAX: Final = FETCH_BYTES_MAX

# --- Topics, subscriptions, duplicates. ---

# Topics of the node, deleted ones within their grace time included; creating one more is 429.
TOPICS_MAX: Final = 4_000_000
# Topics in one page of a list that does not ask for more.
TOPICS_PAGE_DEFAULT: Final = 1_000
# Topics in one page of `/v1/topics`.
TOPICS_PAGE_MAX: Final = 1_000
# Topics in one answer of the original's `/topics`; above it pages.
TOPICS_ORIGINAL_PAGE_MAX: Final = 10_000
# Topic names listed inside `/metrics`, `/store` and `/dht`; the count beside the list is the true
# one.
TOPIC_NAMES_LISTED_MAX: Final = 1_000
# Idempotency keys remembered, whole node; at the bound a new one is 429.
DEDUP_KEYS_MAX: Final = 1_000_000
# Seconds for which a topic may have idempotency keys remembered.
DEDUP_WINDOW_S_MAX: Final = 86_400
# Seconds that a consumer waits for messages that lie on disk, whatever it asked for.
DISK_READ_S_MAX: Final = 30
# Seconds for which a subscription keeps what was read from disk while nobody asks it for more.
PAGE_KEPT_S: Final = 5
# Messages of one pull, ack ids of one verdict.
PULL_MESSAGES_MAX: Final = 10_000
# Seconds of a lease, of a step of the retry schedule and of the delay of a nack.
LEASE_S_MAX: Final = 12 * 3_600
# Seconds for which a key signs ack ids; it is known for as long again, which no lease outlasts that is not extended.
ACK_KEY_TERM_S: Final = 30 * 86_400
# Dead letters of one subscription that are stored one after another before others have their turn.
DEAD_LETTERS_AT_ONCE: Final = 100
# Characters of the reason for which a consumer gives a message up.
REASON_LENGTH_MAX: Final = 1_024
# Commands of one WebSocket of a subscription that are done in one turn, and synced together; the rest follows.
COMMANDS_AT_ONCE_MAX: Final = 100
# Bytes of these above which no further one joins them: each may name many messages.
COMMANDS_AT_ONCE_BYTES_MAX: Final = 16 * KIB
# Steps of a retry schedule.
RETRY_STEPS_MAX: Final = 32
# Attempts after which a message is a dead letter; its count has 16 bits.
ATTEMPTS_MAX: Final = 10_000
# Consumer groups of the node; one more is 429.
GROUPS_MAX: Final = 100_000
# Offsets that all groups committed; one more is 429.
GROUP_OFFSETS_MAX: Final = 1_000_000
# Members of one group.
GROUP_MEMBERS_MAX: Final = 1_000
# Characters of the name of a group.
GROUP_NAME_LENGTH_MAX: Final = 249
# Bytes of a request that makes a group, which its record in the log holds.
GROUP_METADATA_BYTES_MAX: Final = 16 * KIB
# Paths of cold requests of which it is remembered who answers them.
KNOWN_PATHS_MAX: Final = 4_096
# Bodies of pulls of one subscription of which it is remembered what they ask for, and their bytes.
KNOWN_PULLS_MAX: Final = 16
KNOWN_PULL_BYTES_MAX: Final = 256
# Subscriptions of the node; one more is 429.
SUBSCRIPTIONS_MAX: Final = 100_000
# Subscriptions with an idle expiry that are looked at in one second.
IDLE_LOOKS_MAX: Final = 1_000
# Characters of `from` of a subscription: enough for any cursor that fits a request head.
SUBSCRIPTION_FROM_LENGTH_MAX: Final = 32 * KIB
# Subscriptions in one page of a list.
SUBSCRIPTIONS_PAGE_MAX: Final = 1_000
# Partitions of a subscription of which one turn of the loop says how it stands.
STANDINGS_AT_ONCE: Final = 1_000
# Partitions that are shown of one subscription.
STANDINGS_LISTED_MAX: Final = 1_000
# Topics that one subscription or group names.
SUBSCRIPTION_TOPICS_MAX: Final = 1_000
# Seconds before a subscription loses messages in which it is warned of that, and how far ahead a loss is foreseen.
LOSS_WARNING_S: Final = 1_800
LOSS_FORESEEN_S: Final = 7 * 86_400
# Seconds that a message waits before its subscription lags; below that it is merely busy.
LOSS_LAG_S: Final = 5
# Seconds for which it is remembered what bounds a topic that some subscription lags on.
LOSS_CONFIG_S: Final = 60
# Partitions that a look at lagging subscriptions passes over in one second, and how many of these the closer look at one costs.
LOSS_LOOKS_MAX: Final = 1_024
LOSS_LOOK_COST: Final = 32
# Subscriptions that metrics name because they lose messages soon; those that lose them first.
LOSS_SHOWN_MAX: Final = 100

# --- Push. ---

# Subscriptions that are pushed; one more is 429.
PUSH_SUBSCRIPTIONS_MAX: Final = 1_000
# Messages of one subscription that are on their way to its endpoint at once, each on its connection.
PUSH_LANES_MAX: Final = 16
# Such connections of all subscriptions together, beside the one that each may always have.
PUSH_SPARE_LANES_MAX: Final = 1_000
# Seconds that an endpoint may have to answer; a subscription that is changed waits for so long.
PUSH_ANSWER_S_MAX: Final = 300
# Seconds to look a host up, and to be connected.
PUSH_CONNECT_TIMEOUT_S: Final = 10.0
# Seconds after which a connection is not used again: its host may have other addresses by then.
PUSH_CONNECTION_S: Final = 60.0
# Seconds without a message after which a connection is closed.
PUSH_IDLE_S: Final = 15.0
# Seconds that a message is the endpoint's beyond the time that its answer may take.
PUSH_LEASE_GRACE_S: Final = 15.0
# Bytes of an answer that are read; the rest goes with its connection.
PUSH_ANSWER_BYTES_MAX: Final = 64 * KIB
# Failures in a row after which an endpoint is left alone, and seconds for which: doubled from the
# first to the second.
PUSH_FAILURES_MAX: Final = 5
PUSH_PAUSE_S_MIN: Final = 1.0
PUSH_PAUSE_S_MAX: Final = 60.0
# Seconds that `Retry-After` of an endpoint may ask for; more counts as so many.
PUSH_RETRY_AFTER_S_MAX: Final = 3_600.0
# Characters of the URL of an endpoint, of the name of its secret, of one header; and how many headers.
PUSH_URL_LENGTH_MAX: Final = 2_048
PUSH_SECRET_REF_LENGTH_MAX: Final = 128
PUSH_HEADER_LENGTH_MAX: Final = 1_024
PUSH_HEADERS_MAX: Final = 16

# --- Memory tier. ---

# Bytes of the memory tier: below 16 MiB one full batch would not fit beside a chunk in flight.
MEMORY_BYTES_MIN: Final = 16 * MIB
MEMORY_BYTES_DEFAULT: Final = 100 * MIB
MEMORY_BYTES_MAX: Final = 1024 * GIB
# Bytes of one chunk of the ring; an oversized batch gets its own.
CHUNK_BYTES: Final = 1 * MIB

# --- Disk tier. ---

# Address space reserved for the log; the file takes only what it holds. Twice the disk bound when
# that is more.
LOG_MAP_BYTES_MIN: Final = 64 * GIB
# Log bytes of one commit; what is above waits for the next one.
COMMIT_BYTES_MAX: Final = 4 * MIB
# Bytes of the journal: what a crash leaves for the next start to take up, and what the log is
# written in when commits are small.
JOURNAL_BYTES: Final = 4 * MIB
# Log bytes read in one transaction, so that it ends within a second on any disk worth the name.
LOG_READ_BYTES_MAX: Final = 64 * MIB
# Log bytes handed over at once while the log is read from end to end.
LOG_STRETCH_BYTES: Final = 4 * MIB
# Entries handed over at once while the index is read.
INDEX_STRETCH_COUNT: Final = 256
# Values deleted in one transaction, so that commits are not kept waiting.
LOG_DELETES_MAX: Final = 256
# Work for the committer beside the commits; one more is refused.
LOG_JOBS_MAX: Final = 256
# Read transactions open at once.
LOG_READERS_MAX: Final = 126
# Seconds between two attempts to write to a full disk, and between two searches for readers that
# were killed.
DISK_FULL_RETRY_S: Final = 1.0
READER_CHECK_INTERVAL_S: Final = 60.0
# Seconds that a read waits while the log is opened again.
LOG_REOPEN_TIMEOUT_S: Final = 5.0

# --- Cloud tier. ---

# Bytes of one object; it is put with one request, so that a kill leaves no parts behind.
OBJECT_BYTES_MAX: Final = 512 * MIB
# Bytes of an object's key (the bound of S3 itself).
OBJECT_KEY_BYTES_MAX: Final = 1_024
# Objects in one page of a list (the bound of S3 itself).
OBJECTS_PAGE_MAX: Final = 1_000
# Bytes of an answer that is not an object: lists and error documents; more is no sound answer.
STORE_ANSWER_BYTES_MAX: Final = 16 * MIB
# Bytes sent or taken between two looks at the deadline and the bandwidth.
STORE_PIECE_BYTES: Final = 64 * KIB
# Connections to the object store; a call above waits for one until its deadline.
STORE_CONNECTIONS_MAX: Final = 8
# Seconds without a byte from the object store after which one attempt is given up.
STORE_IDLE_TIMEOUT_S: Final = 10.0
# Seconds between two attempts of one call: doubled from the first to the second, with jitter.
STORE_RETRY_S_MIN: Final = 0.05
STORE_RETRY_S_MAX: Final = 2.0
# Seconds that a call of a command may take which reads a bucket with no node, and the bytes of an
# object that it holds at once.
BUCKET_CALL_TIMEOUT_S: Final = 60.0
BUCKET_PIECE_BYTES: Final = 8 * MIB
# Bytes of a manifest that such a command reads; one of SEGMENT_PARTITIONS_MAX partitions has 5 MiB, and
# one of millions of small records that are over in turns some bytes for each.
MANIFEST_BYTES_MAX: Final = 64 * MIB
# Faults of a bucket that a JSON answer lists; all of them are on stderr.
FAULTS_SHOWN_MAX: Final = 1_000
# Rows that a query over a bucket hands on at once.
QUERY_ROWS_COUNT: Final = 1_000
# How far above the last covered sequence a slot goes on after a restore: what was not uploaded had
# sequences, too, and no later build may have the name of an earlier one.
LOST_SEQUENCES: Final = 1 << 24

# --- Worker process. ---

# Threads of the worker process, and how many of them background work may hold: the rest is kept for
# cold reads.
WORKER_THREADS_COUNT: Final = 6
WORKER_BACKGROUND_MAX: Final = 4
# Requests given to the worker and not answered; one more is 503 `busy`.
WORKER_REQUESTS_MAX: Final = 256
# Bytes of the bodies of those requests together; more is 503 `busy`.
WORKER_REQUEST_BYTES_MAX: Final = 256 * MIB
# Bytes of one frame's head, and of its body.
WORKER_HEAD_BYTES_MAX: Final = 1 * MIB
WORKER_BODY_BYTES_MAX: Final = OBJECT_BYTES_MAX
# Bytes written to the worker at once.
WORKER_PIECE_BYTES: Final = 256 * KIB
# Seconds in which the worker has started, however busy the machine is; a start of the node waits for it.
WORKER_START_TIMEOUT_S: Final = 15.0
# Seconds between the end of the worker and its next start: doubled from the first to the second,
# and the first again once it has lived as long as the third.
WORKER_RESTART_S_MIN: Final = 0.1
WORKER_RESTART_S_MAX: Final = 10.0
WORKER_SOUND_S: Final = 60.0
# Seconds after its deadline at which a request without an answer ends the worker: it hangs.
WORKER_STUCK_S: Final = 10.0
# Seconds that the worker has to end by itself; then it is killed.
WORKER_STOP_S: Final = 5.0
# Added to the niceness of the worker: the node comes first.
WORKER_NICENESS: Final = 5
# Seconds without an answer after which one that gets spare time alone gets more.
WORKER_PATIENCE_S: Final = 5.0
# Seconds after which it gets spare time alone again.
WORKER_HURRY_S: Final = 3_600.0

# --- The load predictor. ---

# Samples kept at each resolution: an hour of seconds, 22 days of minutes (of a load that repeats itself
# by the week three weeks say which is the usual one), 90 days of quarters of an hour.
PREDICTOR_SECONDS_COUNT: Final = 3_600
PREDICTOR_MINUTES_COUNT: Final = 31_680
PREDICTOR_QUARTERS_COUNT: Final = 8_640
# Seconds between two writes of them: what a crash leaves out is a gap.
PREDICTOR_KEEP_S: Final = 300
# Steps of one minute that a forecast has.
PREDICTOR_STEPS_COUNT: Final = 60
# Points without which nothing is forecast, and those of minutes from which on seconds are left alone.
PREDICTOR_POINTS_MIN: Final = 3
PREDICTOR_MINUTES_MIN: Final = 12
# Bytes of one model file; more is refused before it is read.
PREDICTOR_MODEL_BYTES_MAX: Final = 4 * MIB
# Seconds that training may take, and a forecast, in which the worker process may have to start.
PREDICTOR_TRAIN_TIMEOUT_S: Final = 60.0
PREDICTOR_FORECAST_TIMEOUT_S: Final = 30.0
# Training rests so many times as long as it works, after some milliseconds each time: publishes go on.
PREDICTOR_REST_SHARE: Final = 20
# Anomalies that are remembered; the oldest goes first.
PREDICTOR_ANOMALIES_MAX: Final = 100
# Topics whose rates are watched, the busiest ones; each takes up to 50 KB in a day.
PREDICTOR_TOPICS_MAX: Final = 50
# Batches that are looked at once a second to find them; of more the first stand for all.
PREDICTOR_LOOKS_MAX: Final = 10_000
# Seconds after which a model is trained anew, with what came since.
PREDICTOR_RETRAIN_S: Final = 900
# Slots that are forecast, the busiest ones, and minutes of them that are remembered: 184 KB.
PREDICTOR_SLOTS_MAX: Final = 64
PREDICTOR_SLOT_MINUTES_COUNT: Final = 720
# Messages a second that a slot has had at least in one of these minutes.
PREDICTOR_SLOT_WORK_MIN: Final = 1_000
# Minutes ahead that count: what balancing needs to be done in time.
PREDICTOR_SLOT_STEPS_COUNT: Final = 2

# --- The node's own life. ---

# Seconds a stopping node waits for what is in flight.
DRAIN_TIMEOUT_S_DEFAULT: Final = 10
DRAIN_TIMEOUT_S_MAX: Final = 3_600
# Seconds to ask another process on this host who it is, when it holds a port that this node wants.
PORT_OWNER_TIMEOUT_S: Final = 2.0
# Bytes of its answer that are read.
PORT_OWNER_BYTES_MAX: Final = 64 * KIB
# Bytes of a settings file and of node.json; more is refused before it is parsed.
SETTINGS_FILE_BYTES_MAX: Final = 1 * MIB
NODE_FILE_BYTES_MAX: Final = 64 * KIB
# Bytes of one setting's value.
SETTING_BYTES_MAX: Final = 16 * KIB
# Seconds between two samples of the machine's load.
SAMPLE_INTERVAL_S: Final = 1.0
# Bytes that wait for clients or the disk, from which on a load leaves so much free memory behind that it is worth giving back.
HEAP_LOAD_BYTES: Final = 8 * MIB
# Looks, one a second, without such a load after which that is done: it may have paused.
HEAP_CALM_COUNT: Final = 3

# --- Node time. ---

# Seconds by which the wall clock may differ from node time, and the time of two nodes; a larger step is reported, not
# followed, and a larger difference of two nodes is a lapse.
CLOCK_STEP_S_MAX: Final = 300
# Seconds that a node may have been down; a wall clock that says more at a start is not believed.
DOWNTIME_S_MAX: Final = 366 * 86_400
# Seconds for which a wall clock that was wrong must be right before it counts as right again.
CLOCK_TRUST_S: Final = 5
# Seconds between two notes of node time in an idle log: a crash makes removal later by as much.
TIME_NOTE_S: Final = 600

# --- Logs. ---

# Characters of one value in a log line, and of the whole line; the rest is cut and the cut is
# shown.
LOG_VALUE_CHARS_MAX: Final = 256
LOG_LINE_CHARS_MAX: Final = 4_096
# Lines of one event a second; what is above is counted and told with its next line.
LOG_LINES_PER_EVENT_S_MAX: Final = 20
# Events whose rate is held apart; above it the rest share one budget.
LOG_EVENTS_MAX: Final = 1_024

# Bytes of one window of the log; a quarter of the memory tier when that is less.
WINDOW_BYTES: Final = 64 * MIB
# Bytes and batches that one read takes from disk; a larger batch comes alone.
DISK_PAGE_BYTES: Final = MIB
DISK_PAGE_BATCHES_MAX: Final = 4_096
# Threads that read from disk and build index blocks.
DISK_READERS_COUNT: Final = 2
# Windows that one look for an idempotency key opens: each costs about one value of the index, and
# readers of the disk come in between.
KEY_WINDOWS_COUNT: Final = 256
# Index values put in one transaction when a window goes whose publishes are still known: 4 MiB.
KNOWN_VALUES_PUT_MAX: Final = 64
# Part of the disk tier's bound that may tell where messages in the cloud are by their publishers' ids; above it
# the oldest are found by our ids alone.
SENT_SHARE: Final = 10
# States put in one transaction when a window goes, and low offsets taken at once.
STATES_PUT_MAX: Final = 4_096
LOWS_TAKEN_MAX: Final = 4_096
# Partitions a second whose retention is looked up; ranges of one in the cloud that one look finds, and
# batches and records of one on disk: these are weighed on the loop.
RETIRE_PARTITIONS_MAX: Final = 256
RETIRE_RANGES_MAX: Final = 1_024
RETIRE_BATCHES_MAX: Final = 1_024
RETIRE_RECORDS_MAX: Final = 4_096
# Batches a second that are read to learn whether their lifetime is over, before a window goes.
CLEAN_LOOKS_MAX: Final = 2_048
# A window is cleaned when what is needed of it is at most one part in so many of what it holds, and so
# many bytes go; a run of batches that stay costs about so many bytes beside its own.
CLEANED_SHARE: Final = 4
CLEANED_BYTES_MIN: Final = 4 * KIB
CLEANED_RUN_BYTES: Final = 256
# Partitions a second whose oldest message is looked up on disk, and in the cloud, where an earlier one
# went; batches of one that a look weighs on the loop.
OLDEST_ON_DISK_MAX: Final = 64
OLDEST_IN_CLOUD_MAX: Final = 8
OLDEST_BATCHES_MAX: Final = 64
# Seconds without such looks at a cloud tier that could not be read.
OLDEST_PAUSE_S: Final = 10
# Pieces of the log after which the next transaction of a cleaning begins where it can.
CLEANED_PIECES_COUNT: Final = 64
# Index values a second that are looked at to find such windows.
CLEAN_VALUES_MAX: Final = 64
# Used share of the disk tier's bound: a warning; all windows are looked at for what cleaning gives;
# publishes are 507; those of topics that let their oldest go are 503 until these are dropped.
DISK_WARN_PERCENT: Final = 80
DISK_CLEAN_PERCENT: Final = 90
DISK_REFUSE_PERCENT: Final = 95
DISK_DROP_PERCENT: Final = 97
# Share of that bound that is kept free at most for what a forecast says.
DISK_AHEAD_PERCENT: Final = 50
# Used share of the map at which it is doubled, where no bound is set.
MAP_GROW_PERCENT: Final = 80
# Bytes a second that are verified in the background, and seconds between two rounds.
SCRUB_BYTES_PER_S: Final = 8 * MIB
SCRUB_PAUSE_S: Final = 3_600.0
# Seconds after the start at which the first round begins.
SCRUB_START_S: Final = 60.0
# Seconds that a read waits for a damaged index to be built again.
MEND_TIMEOUT_S: Final = 20.0
# Damaged ranges that are listed; all are counted.
DAMAGED_LISTED_MAX: Final = 100
# Damaged ranges that are remembered, so that each counts once.
DAMAGED_KNOWN_MAX: Final = 65_536
# Seconds that a request waits for a compaction.
COMPACT_WAIT_S: Final = 30.0

# --- The cloud tier. ---

# Seconds between two tries of a step that failed; doubled each time.
CLOUD_RETRY_S_MIN: Final = 1
CLOUD_RETRY_S_MAX: Final = 60
# Seconds for which a move may wait for a slot or a home that changes before the tier is degraded, and between two tries.
CLOUD_PASSING_S: Final = 10
CLOUD_PASSING_AGAIN_S: Final = 0.2
# Windows of which a node tells the leaders of their slots at once that they are to move.
CLOUD_HURRIED_WINDOWS_MAX: Final = 8
# Seconds between two windows that a replica seals, while its disk needs room, to learn what others have moved.
CLOUD_LEARN_S: Final = 5
# Seconds for which others must have used the bucket and a node not, before it gives them its slots; and between two questions.
CLOUD_ALONE_S: Final = 60
CLOUD_ALONE_ASK_S: Final = 5
# Times in a row that an object may read back different before the step counts as failed.
CLOUD_DIFFERS_MAX: Final = 3
# Seconds between two looks at what no manifest names, and the age at which it is removed.
JANITOR_INTERVAL_S: Final = 3_600
JANITOR_OBJECT_AGE_S: Final = 86_400
# Seconds after a node began to lead in which the one before may still have put an object.
JANITOR_LATE_S: Final = 300
# Seconds for which a replica keeps what the cloud has for others that may lack it.
COVERED_KEPT_S: Final = 600
# Seconds between two looks at uploads in parts, and the age at which one that has not ended is aborted: both together are less than an hour.
UPLOADS_INTERVAL_S: Final = 900
UPLOAD_AGE_S: Final = 1_800
# Bytes of one record of `$sys.manifest`, and of such records appended before the disk has them.
MANIFEST_PIECE_BYTES: Final = 24 * KIB
MANIFEST_BATCH_BYTES: Final = 512 * KIB
# Bytes of manifests that are kept in memory for look-ups.
CATALOGUE_BYTES: Final = 16 * MIB
# Bytes of row groups and footers that are kept of what cold reads fetched.
COLD_CACHE_BYTES: Final = 32 * MIB
# Segments that one page of a read goes through.
COLD_SEGMENTS_MAX: Final = 64
# Bytes that one request of a cold read asks for (one row group at least), and requests at once.
COLD_FETCH_BYTES: Final = 8 * MIB
COLD_FETCHES_MAX: Final = 4
# Seconds that a cold read waits for the object store.
COLD_TIMEOUT_S: Final = 10.0
# Bytes a second that uploads take at most, unless it is set.
CLOUD_UPLOAD_BYTES_PER_S: Final = 256 * MIB
# Seconds that a start gives the object store to take a connection: one that is away must not keep
# `/health` from answering within a second. One that took it has longer to refuse the start before anything is touched.
CLOUD_REACH_TIMEOUT_S: Final = 0.6
CLOUD_LOOK_TIMEOUT_S: Final = 2.0
# Seconds for the first contact at a start, for building a window's segments, for one object; to the
# last come those that its bytes take at the rate that a line has at least.
CLOUD_OPEN_TIMEOUT_S: Final = 5.0
CLOUD_BUILD_TIMEOUT_S: Final = 120.0
CLOUD_OBJECT_TIMEOUT_S: Final = 10.0
CLOUD_OBJECT_BYTES_PER_S: Final = 256 * KIB
# Seconds in which another node appends what was moved of slots that it leads, or reads what is damaged here.
CLOUD_ASK_TIMEOUT_S: Final = 30.0

# --- Links between nodes. ---

# Bytes of a host name or address that a node gives as its own.
HOST_BYTES_MAX: Final = 253
# Bytes below which a start warns that a cluster's secret may be guessed.
CLUSTER_SECRET_BYTES_MIN: Final = 16
# Bytes of one message of a handshake, without its head: all that a stranger can make a node hold.
LINK_GREETING_BYTES_MAX: Final = 1_024
# Connections that have not proved who they are; one more ends the oldest.
LINK_STRANGERS_MAX: Final = 256
# Seconds that a handshake may take, and the connection before it.
LINK_HANDSHAKE_S: Final = 5.0
# Bytes of what one sealed record holds, and so of one frame; larger bodies go in parts.
LINK_RECORD_BYTES_MAX: Final = MIB
# Bytes of one part: what is urgent goes out between two of them.
LINK_PART_BYTES: Final = 64 * KIB
# Bytes of one body, in all its parts: a full request of a client with room for what goes with it.
LINK_BODY_BYTES_MAX: Final = 24 * MIB
# Records that one key seals: with records of 1 MiB a key sees 1 TiB, far below what AES-GCM bears.
LINK_KEY_RECORDS_MAX: Final = 1_048_576
# Bytes on their way to a peer or not yet dealt with there, for each channel; a larger body goes
# alone. At the bound `send` is False.
LINK_CREDIT_BYTES: Final = 4 * MIB
# The same for replication and for forwarded requests.
LINK_BULK_CREDIT_BYTES: Final = 16 * MIB
# Requests of one peer that are open at once; one more is refused at the sender as `busy`.
LINK_REQUESTS_MAX: Final = 4_096
# Unsent bytes of a link at which only urgent frames are still handed to the socket.
LINK_WRITE_BYTES_MAX: Final = 128 * KIB
# Unsent bytes of a link, all in all, at which the peer counts as stalled and the link is closed.
LINK_UNSENT_BYTES_MAX: Final = 96 * MIB
# Seconds between two looks at a link; each asks for a sign of life.
LINK_LOOK_S: Final = 0.4
# Looks in a row without a byte after which the peer counts as dead. Looks, not seconds: a node that
# was itself stopped does not blame the others.
LINK_SILENT_LOOKS_MAX: Final = 7
# The same while there is reason to think that the peer is gone.
LINK_DOUBTED_LOOKS_MAX: Final = 2
# Looks in a row that may ask in vain before the peer counts as one that does not hear this node, whatever it sends:
# 1.6 s after a cut at most, and a node without a majority has to refuse after 2 s.
LINK_UNANSWERED_LOOKS_MAX: Final = 3
# Seconds between two tries to connect; doubled each time.
LINK_RETRY_S_MIN: Final = 0.05
LINK_RETRY_S_MAX: Final = 2.0
# The longest pause after a link that was there, so that a process that ended is known to have.
LINK_LOST_RETRY_S_MAX: Final = 0.4
# Seconds between two log lines of the same refusal and host, and how many of them are told apart.
LINK_TOLD_S: Final = 60
LINK_TOLD_MAX: Final = 256

# --- Slots that several nodes hold. ---

# Replicas of each slot, in a cluster that has so many nodes with a disk.
REPLICAS_WANTED_COUNT: Final = 3
# Weight of each member on the ring: all count as ordinary machines.
RING_WEIGHT: Final = 128
# Nodes that have all slots: the replicas of each are some of them. Each costs a leader one more copy of all that it takes.
HOLDERS_COUNT_MAX: Final = 16
# Bytes of one message with envelopes, and how many of them a peer gets in one turn of the loop.
REPLICA_RUNS_BYTES: Final = 256 * KIB
REPLICA_RUNS_COUNT: Final = 4
# Envelopes that a node may lack when it becomes a replica: until it has them it holds up answers.
REPLICA_BEHIND_MAX: Final = 1_000
# Seconds between two looks at what is to be said again, or changed.
REPLICA_TICK_S: Final = 0.1

# --- Balancing. ---

# Bytes that are as much to do as one more message. Work is counted in messages a second.
BALANCE_MESSAGE_BYTES: Final = KIB
# What a leader has to do at least before others get some of it, a fifth of what one processor can.
BALANCE_WORK_MIN: Final = 20_000
# How much more than the mean a node may have to do before something is moved, and where that ends.
BALANCE_EXCESS_BEGIN: Final = 0.15
BALANCE_EXCESS_END: Final = 0.05
# Percent of a processor from which on its node takes nothing from one that has more of it left.
BALANCE_CPU_PERCENT_MAX: Final = 80
# Seconds between two looks at what each node has to do.
BALANCE_LOOK_S: Final = 5.0
# Seconds that a node has to have too much to do before the first step, and between two steps.
BALANCE_LASTS_S: Final = 20.0
BALANCE_STEP_S: Final = 10.0
# Seconds for which a slot stays where balancing has moved it.
BALANCE_REST_S: Final = 120.0
# Seconds for which steps follow the first one, or one that somebody asked for, however little there is to do: little work is never even.
BALANCE_ASKED_S: Final = 300.0
# Slots that one step moves; each takes no publishes for a moment.
BALANCE_SLOTS_MAX: Final = 256
# Busiest slots of which a node tells the others: with those that are forecast they fill one report.
LOAD_SLOTS_MAX: Final = 256
# Looks after which a follower says where its slots end, as long as it gets nothing of them: soon after
# a change, which the leader may learn later, then once a second.
REPLICA_ASK_SOON_TICKS: Final = 3
REPLICA_ASK_TICKS: Final = 10
# Looks without a link after which a node that shall hold slots, and does not yet, is given up.
REPLICA_AWAY_TICKS: Final = 300
# The same after which one that holds them is no replica any more, where others can take its place: a
# minute, so that who starts again is not replaced.
REPLICA_GONE_TICKS: Final = 600
# Looks without a link to a node that lives after which a node says so, and one that reaches all leads the agreement: longer than a new
# connection takes.
REPLICA_APART_TICKS: Final = 5
# The same after which others do the work of that node.
REPLICA_LOST_TICKS: Final = 15
# Seconds for which a disk syncs nothing of what waits for it before other nodes lead what this one leads: publishing is to resume within five.
DISK_STUCK_S: Final = 2.5
# Looks for which two holders have no link to one another before one node leads all: longer than it takes to know that one is gone.
REPLICA_TORN_TICKS: Final = 50
# Looks for which a slot without a leader waits for replicas that do not answer, where most of the others may have lost what they had
# in memory: those may still have it.
REPLICA_DOUBT_TICKS: Final = 50
# Looks after which a node keeps slots that it was to give to a replica that does not get all of them.
REPLICA_GIVE_TICKS: Final = 5
# Looks in which a node that is to count for slots has to get all of them; as long it waits for a leader of each slot before it counts anywhere.
REPLICA_COME_TICKS: Final = 50
# Looks for which all slots stay with the home after it was last asked for that.
REPLICA_JOINT_TICKS: Final = 300
# Slots of which one step changes the replicas, while each has enough of them: what is published to them takes a moment longer.
REPLICA_STEP_SLOTS: Final = 1_024
# Looks from any change of the slot table to the next of these steps, and half of those between two: each has all nodes work through that
# table, and is to be seen by less than one publish in a hundred.
REPLICA_STEP_TICKS: Final = 50
# The longest pause before a node that did not get all of some slots is to count for them again: an hour.
REPLICA_REST_TICKS_MAX: Final = 36_000
# Envelopes of which one read from disk for another node finds the places at once.
REPLICA_PLACES_MAX: Final = 1_024
# Bytes of one answer with a part of the log as it lies on disk; one transaction at who copies it.
COPY_PAGE_BYTES: Final = 2 * MIB
# Seconds after a question of who copies it in which nothing of a log is dropped or cleaned.
COPY_HOLD_S: Final = 60
# The same behind the last one: who copied it starts again, and asks for what came since.
COPY_REST_S: Final = 10
# Seconds after which a replica that met damage in its log tries again to get a sound one.
COPY_MEND_S: Final = 3_600
# Seconds in which a home answers such a question: it may have to wait for its disk, and for other replicas.
COPY_ANSWER_S: Final = 30.0
# Positions of a window that one transaction sheds or refills, but for its last envelope.
SHED_STEP_BYTES: Final = 2 * MIB
# Seconds between two looks for windows to shed or refill, and after which one is tried again that could not be.
SHED_LOOK_S: Final = 1.0
SHED_AGAIN_S: Final = 5
# Batches that one question asks another node for, and their bytes: those of such a step, or of a page. More are refused.
BORROW_BATCHES_MAX: Final = 65_536
BORROW_BYTES_MAX: Final = 20 * MIB
# Seconds in which it answers, else the next one is asked; and after which all are asked again, for a follower or about one that is behind.
BORROW_TIMEOUT_S: Final = 5.0
BORROW_AGAIN_S: Final = 1.0

# --- Requests that another node answers. ---

# Bytes of one connection that may be on their way to another node and not taken there, each way;
# behind them its client is not read, or its log.
FORWARD_WINDOW_BYTES: Final = 256 * KIB
# Bytes of one frame of forwarded requests or answers; a turn of the loop with more makes several.
FORWARD_FRAME_BYTES: Final = 512 * KIB
# Requests that leave before their turn of the loop has ended, so that their leader works meanwhile.
FORWARD_FRAME_RECORDS: Final = 32
# Seconds that the answer to a forwarded publish may take beyond PUBLISH_TIMEOUT_S, at which its
# leader gives up by itself.
FORWARD_SLACK_S: Final = 2
# Seconds that requests wait for a link that is down; then they are 503 `no_leader`.
FORWARD_LINK_WAIT_S: Final = 1.0

# --- Gossip. ---

# Bytes of one datagram: it fits the least usual path (1,500) with room for tunnels, so that none is cut.
GOSSIP_DATAGRAM_BYTES_MAX: Final = 1_400
# Bytes of a member's metadata: one record fits beside any message.
GOSSIP_META_BYTES_MAX: Final = 512
# Bytes of a report: one fits in a datagram, whoever made it and whoever passes it on.
GOSSIP_REPORT_BYTES_MAX: Final = 1_000
# Seconds for which a report holds: until the next but one is due, so that one may be lost.
GOSSIP_REPORT_S: Final = 12.0
# Datagrams of one sender by which one may be late; older ones count as replays.
GOSSIP_REPLAY_WINDOW: Final = 1_024
# Incarnations: the highest, and by how much one may be above the known one (136 years with one a second).
GOSSIP_INCARNATION_MAX: Final = 1 << 62
GOSSIP_INCARNATION_JUMP_MAX: Final = 1 << 32
# Members named as those that suspect another.
GOSSIP_ACCUSERS_MAX: Final = 3
# By how much a node that is slow itself stretches its probes.
GOSSIP_STRETCH_MAX: Final = 5
# Members that probe a suspect out of turn once they hear of it, in the mean.
GOSSIP_CONFIRMERS_COUNT: Final = 8
# Seeds of a node; more are refused.
GOSSIP_SEEDS_MAX: Final = 64
# Probes for others and whole states under way; one more is not begun, and its asker asks somebody else.
GOSSIP_RELAYS_MAX: Final = 256
GOSSIP_PULLS_MAX: Final = 128
# Addresses about which log lines are held apart; above it the rest share one budget.
GOSSIP_COMPLAINTS_MAX: Final = 256
# Datagrams read from one socket before others have their turn.
GOSSIP_READS_MAX: Final = 64
# Refusals sent a second; each is shorter than what it refuses.
GOSSIP_REFUSALS_PER_S_MAX: Final = 20

# --- What all nodes of a cluster agree on. ---

# Members that vote: each commit waits for a majority of them. Others follow.
CONTROL_VOTERS_MAX: Final = 5
# Bytes of one frame between nodes.
CONTROL_FRAME_BYTES_MAX: Final = 1 * MIB
# Bytes of one command; all slots with three replicas each take a third of it.
CONTROL_COMMAND_BYTES_MAX: Final = 256 * KIB
# Bytes of commands after which a frame takes one more and ends: above the longest command, and so far
# below the frame that it holds the smallest ones, too, which take twice their bytes.
CONTROL_BATCH_BYTES_MAX: Final = 288 * KIB
# Bytes of a snapshot that one frame holds.
CONTROL_PIECE_BYTES: Final = 256 * KIB
# Bytes of a whole snapshot: 1,024 members and 4,096 slots take a quarter of it.
CONTROL_SNAPSHOT_BYTES_MAX: Final = 4 * MIB
# Bytes of the journal at which a snapshot is made early.
CONTROL_JOURNAL_BYTES_COMPACT: Final = 8 * MIB
# Bytes of the journal above which commands wait until a snapshot has made it shorter.
CONTROL_JOURNAL_BYTES_MAX: Final = 64 * MIB
# Commands whose outcome is remembered, so that one that is sent again is not done again.
CONTROL_OUTCOMES_MAX: Final = 4_096
# Commands of one node that wait for their outcome; one more is 503 `busy`.
CONTROL_PROPOSALS_MAX: Final = 1_024
# Frames that wait for the thread; one more is dropped, as a network may.
CONTROL_INBOX_MAX: Final = 4_096
# Seconds between two looks of the thread when nothing arrives.
CONTROL_TICK_S: Final = 0.02
# Seconds that a command may take unless its caller says otherwise: an election and a commit.
CONTROL_TIMEOUT_S: Final = 5.0
# Keys of ack ids that still verify.
SIGNING_KEYS_MAX: Final = 4
