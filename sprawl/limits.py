"""Fixed limits and timeouts of a node. Each name includes its unit.

A limit that Rust reads is declared and described in ``native/formats/src/limits.rs`` instead.
``scripts/reference.py`` selects the limits that are published, with their comments, in the manual.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

# --- Generated from native/formats/src/limits.rs by `make docs`. Do not edit. ---

PAYLOAD_BYTES_MAX: Final = 10_485_760
BATCH_BYTES_MAX: Final = 16_777_216
BODY_BYTES_MAX: Final = 16_777_216
BATCH_RECORDS_MAX: Final = 10_000
BATCH_ITEMS_MAX: Final = 2_097_152
IMPORT_RECORDS_MAX: Final = 100_000
IMPORT_OFFSETS_MAX: Final = 70_368_744_177_664
INFLATED_BYTES_MAX: Final = 67_108_864
INFLATED_RATIO_MAX: Final = 100
BODY_INFLATED_BYTES_MAX: Final = 134_217_728
INFLATED_ITEM_BYTES_MIN: Final = 32
LINES_COUNT_MAX: Final = 100_000
HEAD_BYTES_MAX: Final = 32_768
REQUEST_LINE_BYTES_MAX: Final = 30_720
HEADERS_COUNT_MAX: Final = 100
TOPIC_BYTES_MAX: Final = 249
KEY_BYTES_MAX: Final = 4_096
RECORD_HEADERS_COUNT_MAX: Final = 64
RECORD_HEADERS_BYTES_MAX: Final = 16_384
RECORD_HEADERS_SHOWN_MAX: Final = 10_000
IDEMPOTENCY_KEY_BYTES_MAX: Final = 255
CONTENT_TYPE_BYTES_MAX: Final = 255
PARTITIONS_MAX: Final = 1_024
READ_PARTITIONS_MAX: Final = 2_048
READ_TOPICS_MAX: Final = 256
JSON_DEPTH_MAX: Final = 64
SLOTS_COUNT: Final = 4_096
TTL_S_MAX: Final = 3_162_240_000
DELAY_S_MAX: Final = 31_622_400
CLOCK_STEP_S_MAX: Final = 300
REPLICAS_COUNT_MAX: Final = 7
REPLICA_MESSAGE_BYTES: Final = 262_144
REPLICA_MESSAGES_COUNT: Final = 4
LINK_RECORD_BYTES_MAX: Final = 1_048_576
LINK_PART_BYTES: Final = 65_536
LINK_BODY_BYTES_MAX: Final = 25_165_824
LINK_KEY_RECORDS_MAX: Final = 1_048_576
LINK_CREDIT_BYTES: Final = 4_194_304
LINK_BULK_CREDIT_BYTES: Final = 16_777_216
LINK_REQUESTS_MAX: Final = 4_096
MEMBERS_COUNT_MAX: Final = 1_024
NODE_ID_BYTES_MAX: Final = 128
TOPIC_TOKENS_MAX: Final = 125
ROUTES_COUNT_MAX: Final = 10_000
FETCH_MESSAGES_MAX: Final = 10_000
FETCH_BYTES_MAX: Final = 16_777_216
READ_SCAN_BYTES_MAX: Final = 262_144
READ_GAPS_MAX: Final = 32
READ_SCAN_S_MAX: Final = 1
FETCH_WAIT_S_MAX: Final = 300
COLD_BODY_BYTES_MAX: Final = 1_048_576
BUFFERED_BYTES_MAX: Final = 67_108_864
PREALLOCATED_BYTES_MAX: Final = 33_554_432
ACTIVE_REQUEST_BYTES_MAX: Final = 33_554_432
RATED_ADDRESSES_MAX: Final = 65_536
HELD_RESPONSES_BYTES_MAX: Final = 67_108_864
UNSENT_BYTES_MAX: Final = 67_108_864
WRITE_BUFFER_BYTES_MAX: Final = 262_144
DISK_VALUE_BYTES_MAX: Final = 65_520
JOURNAL_RECORD_BYTES_MAX: Final = 65_536
WINDOW_BYTES_MAX: Final = 1_073_741_824
TOPIC_STATE_BYTES_MAX: Final = 61_440
TTL_HISTORY_MAX: Final = 1_024
SEGMENT_GROUP_BYTES: Final = 4_194_304
SEGMENT_SHARED_GROUP_BYTES: Final = 32_768
SEGMENT_GROUP_ROWS_MAX: Final = 65_536
SEGMENT_BYTES_MAX: Final = 67_108_864
SEGMENT_PARTITIONS_MAX: Final = 65_536
SEGMENT_PARTS_MAX: Final = 9_999
DOWNTIME_INTERVALS_MAX: Final = 64
SUBSCRIPTION_IN_FLIGHT_MAX: Final = 2_000
SUBSCRIPTION_OPEN_MAX: Final = 64_000
SUBSCRIPTION_PARKED_DEAD_MAX: Final = 1_000
SUBSCRIPTION_RETRIES_MAX: Final = 16_000_000
SUBSCRIPTION_FAIR_KEYS_MAX: Final = 65_536
SUBSCRIPTION_RATE_KEYS_MAX: Final = 500_000
PROGRESS_BYTES_MAX: Final = 1_024_000
SUBSCRIPTION_DELAYED_MAX: Final = 16_000_000
SUBSCRIPTION_CANCELLED_MAX: Final = 16_000_000
SUBSCRIPTION_HELD_MAX: Final = 2_097_152
SUBSCRIPTION_CACHE_BYTES_MAX: Final = 16_777_216
SUBSCRIPTION_INDEX_BYTES_MAX: Final = 67_108_864
VISIBLE_PARTITIONS_MAX: Final = 65_536
PULL_PARTITIONS_MAX: Final = 4_096
PULL_MESSAGES_MAX: Final = 10_000
PULL_MESSAGES_DEFAULT: Final = 100
PULL_BYTES_DEFAULT: Final = 1_048_576
LEASE_S_MAX: Final = 43_200
REASON_LENGTH_MAX: Final = 1_024
TASK_NAME_BYTES_MAX: Final = 255
FAILURE_GROUPS_MAX: Final = 100_000
JOB_PROGRESS_BYTES_MAX: Final = 1_024
JOB_PROGRESS_PARTITION_BYTES_MAX: Final = 4_194_304
JOB_PROGRESS_NODE_BYTES_MAX: Final = 67_108_864
RESULT_BYTES_MAX: Final = 1_048_576
ACK_BODY_BYTES_MAX: Final = 2_097_152
HISTORY_PENDING_BYTES_MAX: Final = 67_108_864
JOB_HISTORY_SHOWN_MAX: Final = 100
DISK_READ_S_MAX: Final = 30
WORKERS_MAX: Final = 50_000
SUBSCRIPTION_WORKERS_MAX: Final = 1_024
WORKER_NAME_LENGTH_MAX: Final = 128
FORWARD_HOPS_MAX: Final = 3
LEADER_WAIT_NS: Final = 1_000_000_000
LEADER_PAUSE_NS: Final = 30_000_000_000
FORWARDED_BYTES_MAX: Final = 134_217_728
FORWARDED_REQUESTS_MAX: Final = 1_024
JOB_BATCH_MEMBERS_MAX: Final = 10_000
JOB_BATCH_DEPTH_MAX: Final = 32
JOB_BATCH_FINAL_BYTES_MAX: Final = 1_048_576
JOB_BATCH_TOPICS_MAX: Final = 100
JOB_BATCH_ID_BYTES_MAX: Final = 128
JOB_BATCH_LISTED_MAX: Final = 100
JOB_BATCH_KEPT_S: Final = 86_400
JOB_BATCHES_ENDED_BYTES_MAX: Final = 67_108_864
KAFKA_REQUEST_BYTES_MAX: Final = 104_857_600
KAFKA_REQUEST_ITEMS_MAX: Final = 131_072
KAFKA_FETCH_STATE_BYTES_MAX: Final = 33_554_432
KAFKA_TURN_BYTES_MAX: Final = 4_194_304
SQS_MESSAGE_BYTES_MAX: Final = 1_048_576
SQS_BODY_BYTES_MAX: Final = 7_340_032

# --- Requests and storage formats. ---

# Seconds without a report, or without contact with the source, after which a mirror is stalled.
MIRROR_REPORT_TIMEOUT_S: Final = 60
# Characters that are kept of the error in a copier's report.
MIRROR_ERROR_LENGTH_MAX: Final = 1_000
# Deleted promoted topics and copied ACLs that the cluster remembers; more is 429.
MIRROR_RECORDS_MAX: Final = 200_000
# Largest offset. Batches store offsets as signed 64-bit integers.
OFFSET_MAX: Final = (1 << 63) - 1
# Leased messages per subscription and partition: the highest `max_in_flight`.
SUBSCRIPTION_LEASES_MAX: Final = 50_000
SUBSCRIPTION_LEASES_DEFAULT: Final = 20_000
# Keys of a subscription that are paused or have their own limits.
KEY_OVERRIDES_MAX: Final = 10_000
# Bytes of such a key.
OVERRIDDEN_KEY_BYTES_MAX: Final = 512
# Longest time that delivery with a limit of leases per key waits for a partition leader to report its leases.
KEY_LEASES_WAIT_S: Final = 30
# Difference between two nodes' clocks, or node time and the wall clock, above which it is reported.
CLOCK_DIFFERENCE_S_MAX: Final = 5.0

# Time that a request waits for an offset assigned by another leader to be replicated here.
OFFSET_WAIT_S: Final = 1
# Time that an ack, nack or seek waits for a partition leader, and the retry interval.
SHARD_LEADER_WAIT_S: Final = 3
SHARD_RETRY_S: Final = 0.05
# Subscription shard RPC timeouts: with a commit, without one, and the part spent waiting for disk
# reads.
SHARD_COMMIT_TIMEOUT_S: Final = 20.0
SHARD_RPC_TIMEOUT_S: Final = 3.0
SHARD_READ_WAIT_S: Final = 0.25
# Time that a webhook's pull waits for other partition leaders before another pull starts.
SHARD_SLOW_PULL_S: Final = 0.1
# Polling intervals for a remote shard with messages in flight, and with pending dead letters.
SHARD_POLL_S: Final = 2.0
SHARD_DEAD_LETTER_POLL_S: Final = 0.25
# Partitions in one shard seek request, and message bytes in one shard response.
SHARD_POSITIONS_MAX: Final = 8_192
SHARD_RESPONSE_BYTES_MAX: Final = 8 * MIB
# Time after which a new subscription owner treats a topic it has not heard of as deleted.
UNKNOWN_TOPIC_GRACE_S: Final = 60
# Topics of one CreateTopics request; with more, each gets `POLICY_VIOLATION`.
KAFKA_CREATE_TOPICS_MAX: Final = 10_000
# Tags of an SQS queue.
SQS_TAGS_MAX: Final = 50


# --- Connections and requests. ---

# Open client connections; one more gets 503 `busy` and is closed.
CONNECTIONS_MAX: Final = 20_000
# Open client connections of one address, so that one client cannot take them all; one more: 503 and
# closed.
CONNECTIONS_PER_ADDRESS_MAX: Final = 2_000
# Extra connections accepted in case they are `GET /status` probes. At the limit, the oldest one of
# the busiest address gets 503.
RESERVE_CONNECTIONS_MAX: Final = 32
# Time that such an extra connection has to complete its request.
RESERVE_TIMEOUT_S: Final = 2
# Seconds from accepting a connection to the end of its TLS handshake; then closed.
TLS_HANDSHAKE_TIMEOUT_S: Final = 10
# TLS handshakes in progress. At the limit, the oldest one of the busiest address is closed.
TLS_HANDSHAKES_MAX: Final = 1_024
# Share of the event loop's time for TLS handshakes; further handshakes wait.
TLS_HANDSHAKE_CPU_PERCENT_MAX: Final = 50
# CPU time that TLS handshakes may use before other work runs.
TLS_HANDSHAKE_BURST_MS: Final = 5
# Bytes buffered for a connection that waits to start its TLS handshake; more: closed.
TLS_HELLO_BYTES_MAX: Final = 16_384
# Highest configurable publish rate, in messages per second.
PUBLISH_RATE_MAX: Final = 1_000_000_000
# Connections to the health port, counted separately so that it responds under overload. One more
# closes an idle one.
HEALTH_CONNECTIONS_MAX: Final = 200
# Connections waiting in the kernel to be accepted (the kernel cuts it to its own bound).
LISTEN_BACKLOG_MAX: Final = 4_096
# Unsent bytes per connection in the kernel. The rest counts against `WRITE_BUFFER_BYTES_MAX`.
KERNEL_UNSENT_BYTES_MAX: Final = 128 * KIB
# The largest response that may wait for the end of the tick, to be written together with others.
DEFERRED_RESPONSE_BYTES_MAX: Final = 4 * KIB
# Unsent bytes at which a paused connection resumes.
WRITE_BUFFER_BYTES_RESUME: Final = 64 * KIB
# Pipelined request bytes buffered while a response is pending; then the socket is not read.
PENDING_INPUT_BYTES_MAX: Final = 64 * KIB
# The buffer that the connections of a port share for socket reads.
SOCKET_READ_BYTES: Final = 256 * KIB
# The same for Kafka, whose producers pipeline five requests. One that is split between reads is copied.
KAFKA_SOCKET_READ_BYTES: Final = 512 * KIB
# Bytes a stream takes from the log at once.
STREAM_PULL_BYTES: Final = 64 * KIB
# Time that a response waits for fsync; then 504 `publish_timeout` with an unknown outcome.
PUBLISH_TIMEOUT_S: Final = 15
# Time that a new connection has to start its first request; then closed.
FIRST_REQUEST_TIMEOUT_S: Final = 30
# Time without a request after which a connection may be closed to admit a new one at a limit.
CONNECTION_EVICTABLE_S: Final = 10
# TCP keepalive: idle time before the first probe, the interval, and the unanswered probes after
# which a connection is closed.
TCP_KEEPALIVE_IDLE_S: Final = 60
TCP_KEEPALIVE_INTERVAL_S: Final = 10
TCP_KEEPALIVE_PROBES_MAX: Final = 6
# Longest time that the rest of a rejected request is read and discarded, so that the client gets
# the response instead of a reset.
LINGER_S_MAX: Final = 30
# Seconds from the first byte of a request head to its last; then 408 and closed.
HEAD_TIMEOUT_S: Final = 10
# Time that a client has to read the last responses of a closing connection.
CLOSE_TIMEOUT_S: Final = 10
# Seconds within which a body must grow by `BODY_PROGRESS_BYTES_MIN`, or end; then 408 and closed.
BODY_IDLE_TIMEOUT_S: Final = 15
# Body bytes that reset the idle timeout, so that a trickle cannot hold a connection.
BODY_PROGRESS_BYTES_MIN: Final = 4 * KIB
# Time in which a client must read `WRITE_PROGRESS_BYTES_MIN` of a response or be disconnected.
# Streams are only paused.
WRITE_STALL_TIMEOUT_S: Final = 10
# Time without a request after which a Kafka connection is closed.
KAFKA_IDLE_TIMEOUT_S: Final = 600
# Idle time after which a producer is disconnected if it has announced offsets but not sent them.
KAFKA_STALLED_PRODUCER_TIMEOUT_S: Final = 5
# Time without progress after which a Kafka connection with unread responses is closed.
KAFKA_WRITE_STALL_TIMEOUT_S: Final = 60
# Bytes of disk pages that a node prefetches for Kafka consumers, and how long it keeps an unused page.
KAFKA_READ_AHEAD_BYTES_MAX: Final = 30 * MIB
KAFKA_READ_AHEAD_S: Final = 1.0
# Time for which a connection reads single pages after a read of many partitions has failed.
KAFKA_READ_PLAN_BACKOFF_S: Final = 1.0
# Age up to which a page is reused. Pages are unfiltered, so keep it below ABORTED_RANGES_TRIM_S.
KAFKA_READ_AHEAD_AGE_S_MAX: Final = 30
# Time for which one confirmation of leadership covers Kafka heartbeats.
KAFKA_HEARTBEAT_LEASE_S: Final = 1.0
# Response bytes that reset the stall timeout.
WRITE_PROGRESS_BYTES_MIN: Final = 64 * KIB
# Seconds a read may ask to wait for its first message.
READ_WAIT_S_MAX: Final = FETCH_WAIT_S_MAX
# Seconds that a stream may be silent before a heartbeat is written.
HEARTBEAT_S: Final = 15
# Seconds after which a WebSocket with `cursors=true` repeats its cursor.
CURSOR_HEARTBEAT_S: Final = 12
# Messages that one read may ask for.
READ_LIMIT_MAX: Final = FETCH_MESSAGES_MAX
# Message bytes in one response; a single larger message is returned alone.
READ_BYTES_MAX: Final = FETCH_BYTES_MAX

# --- Authentication. ---

# Distinct invalid credentials that one address may send at once; more is 429.
FAILED_LOGINS_BURST: Final = 50
# Failed logins per second that an address regains.
FAILED_LOGINS_PER_S: Final = 5
# New credentials verified per second for an address that has used up its failed logins.
THROTTLED_LOGINS_PER_S: Final = 100
# Bindings that one CreateAcls or DeleteAcls request changes, as in Kafka.
ACL_CHANGES_MAX: Final = 10_000
# The resource names in one user's ACLs. They are sent with each forwarded connection.
ACL_NAME_BYTES_PER_USER_MAX: Final = 256 * KIB
# Kafka ACL bindings of one user, or of User:*.
ACLS_PER_USER_MAX: Final = 4_000
# Entries in each cache of credentials, and addresses whose failed logins are counted.
LOGIN_CACHE_MAX: Final = 4_096
# The stored size of one user, with its rights and ACL bindings.
USER_BYTES_MAX: Final = 1000 * KIB
# The stored size of the users that one request changes.
USER_CHANGE_BYTES_MAX: Final = 16 * MIB
# The stored size of all users. A token takes about 250 bytes, and a password 600.
USERS_BYTES_MAX: Final = 32 * MIB
# Time before a credential's expiry from which the cluster's health warns about it.
CREDENTIAL_EXPIRY_WARN_S: Final = 7 * 86_400
# Interval between checks for connections whose credential has expired or changed.
SESSION_CHECK_S: Final = 0.5
# Time for a request to complete after that check, before its connection is closed.
REVOCATION_GRACE_S: Final = 0.5
# Time for which the quota usage of a credential without connections is kept.
QUOTA_IDLE_S: Final = 600
# Users whose quotas are exported as metrics. Beyond this, those closest to a limit are.
QUOTA_SERIES_MAX: Final = 500
# Interval between scans of all connections for the credentials that expire soon.
SESSION_SCAN_S: Final = 30

# --- Background tasks. ---

# Longest pause before a failed task is retried.
TASK_BACKOFF_S_MAX: Final = 60
# Time for which a task may fail with retryable errors before `sprawlctl doctor` reports it.
TASK_FAILURE_GRACE_S: Final = 30
# Time without work after which a node is idle, and the interval of its routine tasks from then on.
IDLE_AFTER_S: Final = 5
IDLE_TASK_INTERVAL_S: Final = 10

# --- Topics, subscriptions, duplicates. ---

# Usage of a limit at which `sprawlctl doctor` reports it.
LIMIT_WARN_PERCENT: Final = 80
# A shared table has a reserve of 1/N of its limit, for the credentials or topics that use little.
TABLE_RESERVE_DIVISOR: Final = 10
# Topics of the node, deleted ones within their grace time included; creating one more is 429.
# They may have twice as many partitions in all, or 65,536 if that is more.
TOPICS_MAX: Final = 4_000_000
# Default page size of a topic list.
TOPICS_PAGE_DEFAULT: Final = 1_000
# Topics in one page of `/v1/topics`.
TOPICS_PAGE_MAX: Final = 1_000
# Topics in one page of the legacy `/topics`.
TOPICS_LEGACY_PAGE_MAX: Final = 10_000
# Topic names listed inside `/metrics`, `/store` and `/dht`; the count beside the list is the true
# one.
TOPIC_NAMES_LISTED_MAX: Final = 1_000
# Subscriptions with a metric label of their own on one node, and the backlog age at which another
# subscription takes over a label.
SUBSCRIPTION_SERIES_MAX: Final = 500
SUBSCRIPTION_SERIES_AGE_S: Final = 60
# Tasks with their own metric series on a node, and in one subscription. The rest count as `(other)`.
TASK_SERIES_MAX: Final = 500
SUBSCRIPTION_TASK_SERIES_MAX: Final = 100
# At those limits, the time without an outcome after which a task loses its series.
TASK_SERIES_IDLE_S: Final = 3_600
# Tasks in a report of failures.
FAILURE_TASKS_MAX: Final = 100
# Errors of each task in that report, and in a report about one task.
FAILURE_ERRORS_MAX: Final = 5
FAILURE_TASK_ERRORS_MAX: Final = 50
# Time that a node may spend counting failures for a report, and separately reading their errors.
FAILURE_SEARCH_S_MAX: Final = 10
# Interval between the samples of `/v1/activity`.
ACTIVITY_STEP_S: Final = 5
# Samples that a node keeps of each series of `/v1/activity`.
ACTIVITY_SAMPLES_MAX: Final = 180
# Samples per series in a response of `/v1/activity` that lists all topics or subscriptions.
ACTIVITY_LIST_SAMPLES_MAX: Final = 30
# Topics, and subscriptions, whose recent activity one node keeps.
ACTIVITY_SERIES_MAX: Final = 1_000
# How long `/v1/activity` waits for another node.
ACTIVITY_WAIT_S: Final = 2
# Percentage of the machine's or container's memory that idempotency keys may use.
DEDUP_MEMORY_PERCENT: Final = 25
# Percentage of the log's size limit that unexpired idempotency keys may use, at 56 bytes each.
DEDUP_DISK_PERCENT: Final = 62
# Bytes of memory budgeted for a key that is not indexed on disk. An indexed one takes a twentieth.
DEDUP_KEY_BYTES: Final = 128
# Seconds for which a topic may have idempotency keys remembered.
DEDUP_WINDOW_S_MAX: Final = 86_400
# Time that an idle subscription caches a page read from disk.
PAGE_KEPT_S: Final = 5
# Rotation period of the ack id signing key. A key still verifies for one more period.
ACK_KEY_TERM_S: Final = 30 * 86_400
# Dead messages that a subscription lists at a time. It lists more as soon as these are stored.
DEAD_LETTERS_AT_ONCE: Final = 16_384
# Message ids in the filter of one redrive or dead-letter purge.
REDRIVE_IDS_MAX: Final = 10_000
# Separate offset ranges of redriven or purged dead letters that late acks may leave in a subscription.
REDRIVE_RANGES_MAX: Final = 100_000
# Earlier dead-letter topics that a subscription still lists and redrives from.
FORMER_DEAD_LETTER_TOPICS_MAX: Final = 32
# Highest `max_rate` of a subscription, in messages per second.
SUBSCRIPTION_RATE_MAX: Final = 1_000_000
# Seconds of `max_rate` that a subscription may deliver at once; at least one message.
RATE_BURST_S: Final = 0.1
# Time that a request for a subscription waits for the count of its dead letters.
DEAD_LETTER_DEPTH_WAIT_S: Final = 1
# Schedules that one node runs; the credential or topic that reached the limit then gets 429.
SCHEDULES_MAX: Final = 10_000
# Schedules of one credential, other than an admin, on one node.
SCHEDULES_PER_CREDENTIAL_MAX: Final = 1_000
# Bytes of a schedule's payload.
SCHEDULE_PAYLOAD_BYTES_MAX: Final = 32 * KIB
# Seconds after which an unpublished occurrence of a schedule counts as missed.
SCHEDULE_LATE_S_MAX: Final = 60
# Shortest `dedup_window_s` of a schedule's topic.
SCHEDULE_DEDUP_WINDOW_S_MIN: Final = 60
# `JOB_BATCHES_ENDED_BYTES_MAX` as a percentage of the node's disk limit. The lower one applies.
JOB_BATCHES_ENDED_DISK_PERCENT: Final = 5
# Memory of a node's open job batches, at about 1.4 KiB for a small one; more is 429.
JOB_BATCHES_BYTES_MAX: Final = 256 * MIB
# Interval at which a node looks for members that were removed or skipped without an outcome.
JOB_BATCH_CHECK_INTERVAL_S: Final = 5
# Time for which one request waits for a job batch to end.
JOB_BATCH_WAIT_S_MAX: Final = 60
# Subscriptions listed in one explanation of a message.
EXPLAIN_SUBSCRIPTIONS_MAX: Final = 100
# Time that an explanation may spend searching a dead-letter topic.
EXPLAIN_SEARCH_S: Final = 5
# Time for which one status request can wait for the end of its job.
JOB_WAIT_S_MAX: Final = 60
# Jobs that one request can wait for.
JOB_WAIT_JOBS_MAX: Final = 2_000
# Jobs that the requests of one node can wait for. One client can use half of them.
JOB_WAITS_MAX: Final = 50_000
# Messages in one page of a subscription's listing, and the time that a leader searches for them.
MESSAGE_LIST_PAGE_MAX: Final = 1_000
MESSAGE_LIST_SCAN_S: Final = 0.5
# Consumers in a subscription's statistics, and the leases that are described for each.
STATS_CONSUMERS_MAX: Final = 1_024
STATS_LEASES_MAX: Final = 100
# Time that a search for an idempotency key may spend reading the cloud tier.
KEY_SCAN_S_MAX: Final = 10
# Scanned ranges that a node keeps, one per key and partition, so that a repeated request continues.
KEY_SCAN_RANGES_MAX: Final = 50_000
# Time that deleting a subscription, or removing a topic from it, waits for its outcomes to be stored.
OUTCOME_FLUSH_S: Final = 5
# WebSocket commands processed and fsynced as one group.
COMMANDS_AT_ONCE_MAX: Final = 100
# Size at which a group of WebSocket commands is closed.
COMMANDS_AT_ONCE_BYTES_MAX: Final = 16 * KIB
# Steps of a retry schedule.
RETRY_STEPS_MAX: Final = 32
# Highest `max_attempts` of a subscription.
ATTEMPTS_MAX: Final = 10_000
# Consumer groups of the node; new groups of the topic that reached the limit then get 429.
GROUPS_MAX: Final = 100_000
# Offsets that a node's groups committed; new ones in the topic that reached the limit then get 429.
GROUP_OFFSETS_MAX: Final = 1_000_000
# Bytes of the metadata of those offsets.
GROUP_COMMIT_METADATA_BYTES_MAX: Final = 128 * MIB
# Usage of `GROUPS_MAX` or `GROUP_OFFSETS_MAX` at which abandoned groups expire, and at which that
# stops.
GROUP_EXPIRY_PERCENT: Final = 95
GROUP_EXPIRY_TARGET_PERCENT: Final = 90
# Part of either limit that a topic must use before its groups can expire.
GROUP_EXPIRY_TOPIC_PERCENT: Final = 1
# Time without commits or members after which a group is abandoned: Kafka's default retention.
GROUP_ABANDONED_S: Final = 7 * 86_400
# Time after a start or failover in which the loaded groups do not expire, so that members can rejoin.
GROUP_EXPIRY_GRACE_S: Final = 3_600
# Members of one group.
GROUP_MEMBERS_MAX: Final = 1_000
# Bytes of the name of a group.
GROUP_NAME_LENGTH_MAX: Final = KIB
# Bytes of a request that creates a consumer group.
GROUP_METADATA_BYTES_MAX: Final = 16 * KIB
# Session timeouts that a Kafka consumer may request.
GROUP_SESSION_S_MIN: Final = 1
GROUP_SESSION_S_MAX: Final = 1_800
# Default session timeout of a member with `group.protocol=consumer`.
GROUP_CONSUMER_SESSION_S: Final = 45
# Its default heartbeat interval, and the interval while it waits for or revokes partitions.
GROUP_HEARTBEAT_S: Final = 3
GROUP_RECONCILING_HEARTBEAT_S: Final = 0.5
# Shortest heartbeat interval that a group's config can set.
GROUP_HEARTBEAT_MS_MIN: Final = 100
# Partitions that a group with `group.protocol=consumer` can subscribe to.
GROUP_PARTITIONS_MAX: Final = 10_000
# Characters of a Kafka consumer's regular expression, and states of the compiled expression.
GROUP_REGEX_LENGTH_MAX: Final = 4_096
GROUP_REGEX_STATES_MAX: Final = 8_192
# States that one match of such an expression against all topic names may visit.
GROUP_REGEX_WORK_MAX: Final = 5_000_000
# Regular expressions that a node matches against its topics at the same time.
GROUP_REGEX_SCANS_MAX: Final = 4
# Time that an empty Kafka group waits for further members before its first rebalance.
GROUP_INITIAL_DELAY_S: Final = 0.5
# Members from which a Kafka group stores and assigns changes in batches, and a batch's longest delay.
GROUP_BATCHING_MEMBERS_MIN: Final = 32
GROUP_BATCHING_DELAY_S_MAX: Final = 0.25
# Time after which a Kafka group with neither members nor offsets is deleted.
GROUP_IDLE_S: Final = 600
# Bytes of a Kafka consumer's subscription, and of its assignment.
GROUP_MEMBER_BYTES_MAX: Final = MIB
# Assignors, or other protocols, that a Kafka consumer offers.
GROUP_PROTOCOLS_MAX: Final = 16
# Memory for the members of one Kafka group.
GROUP_STATE_BYTES_MAX: Final = 16 * MIB
# Memory for the members of a node's Kafka groups.
GROUPS_STATE_BYTES_MAX: Final = 128 * MIB
# The last part of that memory for members, of which the groups of one credential get only a share.
GROUPS_RESERVE_BYTES: Final = 32 * MIB
GROUPS_RESERVE_SHARE_BYTES: Final = 2 * MIB
# Bytes of the metadata that a Kafka consumer commits with one offset.
OFFSET_METADATA_BYTES_MAX: Final = 4 * KIB
# Bytes of a transactional id.
TRANSACTIONAL_ID_LENGTH_MAX: Final = KIB
# Transactional ids that a node coordinates, and separately its recent HTTP transactions.
TRANSACTIONAL_IDS_MAX: Final = 250_000
# The last of those, which only credentials with less than a share of ids can use.
TRANSACTIONAL_IDS_RESERVE: Final = 25_000
TRANSACTIONAL_IDS_RESERVE_SHARE: Final = 1_000
# Time after which an unused transactional id expires, and that time near the limit on ids.
TRANSACTIONAL_ID_IDLE_S: Final = 7 * 86_400
TRANSACTIONAL_ID_IDLE_S_MIN: Final = 3_600
# Stored bytes of a node's transactional ids, of its HTTP transactions, and of pending commit metadata.
TRANSACTIONS_STATE_BYTES_MAX: Final = 64 * MIB
# The part of those that is reserved for existing ids, and for credentials with less than a share.
TRANSACTIONS_STATE_RESERVE_BYTES: Final = 8 * MIB
TRANSACTIONS_STATE_RESERVE_SHARE_BYTES: Final = 256 * KIB
# Partitions and consumer groups in one transaction.
TRANSACTION_PARTITIONS_MAX: Final = 10_000
TRANSACTION_GROUPS_MAX: Final = 100
# Offsets that open transactions have committed for the consumer groups of a node.
TRANSACTION_PENDING_OFFSETS_MAX: Final = 200_000
# Bytes of the response that is stored with an HTTP transaction.
TRANSACTION_RECEIPT_BYTES_MAX: Final = 256 * KIB
# Partitions that one HTTP transaction writes to.
HTTP_TRANSACTION_PARTITIONS_MAX: Final = 1_024
# Time after which an HTTP transaction is aborted, for example because its node has failed.
HTTP_TRANSACTION_TIMEOUT_S: Final = PUBLISH_TIMEOUT_S
# Time after which the record of an HTTP transaction expires, unless it holds the receipts.
HTTP_TRANSACTION_ABORTED_RETENTION_S: Final = 30
# Time for which a committed HTTP transaction waits for earlier ones that hide it from readers.
HTTP_TRANSACTION_READABLE_WAIT_S: Final = 2
# Bytes of the HTTP transactions that a node has in progress, plus 512 per message; more is 429.
HTTP_TRANSACTION_BYTES_IN_FLIGHT_MAX: Final = 64 * MIB
# Idempotency keys of HTTP transactions that a node remembers for one credential; more is 429.
HTTP_TRANSACTION_KEYS_MAX: Final = 16_000_000
# Bytes of the receipts of HTTP transactions that a node stores for one credential; more is 429.
HTTP_TRANSACTION_RECEIPTS_BYTES_MAX: Final = 2 * GIB
# The same limit on a node without a disk tier, which keeps them in memory.
HTTP_TRANSACTION_RECEIPTS_MEMORY_BYTES_MAX: Final = 256 * MIB
# Offsets that transactions commit on a node, after which their messages are uploaded early.
OFFSET_HISTORY_UPLOAD_RECORDS: Final = 250_000
# Age at which an open transaction is reported as a problem of the cluster.
TRANSACTION_AGE_WARN_S: Final = 120
# Open transactions that each node contributes to a list.
TRANSACTIONS_LISTED_MAX: Final = 1_000
# Age from which an open transaction is left out of uploads, and aborted if it fills the log.
TRANSACTION_BLOCKING_S_MAX: Final = 5
# Time for which a backup may delay a transaction's commit; after that, the backup starts over.
BACKUP_COMMIT_DELAY_S_MAX: Final = 5
# Leased messages that are listed per worker.
WORKER_MESSAGES_LISTED_MAX: Final = 20
# How long a worker without a connection or a lease stays listed.
WORKER_LISTED_S: Final = 300
# How long a subscription may make no progress before its diagnosis becomes a warning.
DIAGNOSIS_STALL_S: Final = 60
# How long lost messages and failed deliveries stay in a diagnosis.
DIAGNOSIS_RECENT_S: Final = 900
# How long a task stays in a diagnosis after a worker has last returned it as unknown.
UNKNOWN_TASK_S: Final = 60
# Time after which a node ends its part of a page of `/v1/diagnoses`.
DIAGNOSIS_PAGE_S: Final = 1
# Percentage of a node's disk limit for the records of all histories; the oldest are then evicted.
HISTORY_DISK_PERCENT: Final = 10
# The percentage to which that share shrinks on a nearly full disk.
HISTORY_DISK_PERCENT_MIN: Final = 1
# Initial `retention.age_s` of a history topic.
HISTORY_RETENTION_S: Final = 7 * 86_400
# Steps, waits and cursors of one job.
JOB_STEPS_MAX: Final = 20_000
# Signals of one job. Each child job sends its result as one.
JOB_SIGNALS_MAX: Final = 50_000
# Pieces of output of one job.
JOB_OUTPUTS_MAX: Final = 200_000
# Bytes of one job's steps. Its signals, and its output, may each have as many.
JOB_STEPS_BYTES_MAX: Final = 32 * MIB
# Characters in the name of a step or a signal.
STEP_NAME_LENGTH_MAX: Final = 256
# Jobs in one `:steps` request.
STEP_REQUESTS_MAX: Final = 1_000
# Time after their last change for which the steps of a finished job are kept.
STEPS_RETENTION_S: Final = HISTORY_RETENTION_S
# Percentage of a node's disk limit above which the steps of finished jobs are removed earlier.
STEPS_DISK_PERCENT: Final = 5
# Bytes of steps that a node keeps in memory.
STEPS_CACHE_BYTES: Final = 32 * MIB
# Bytes of one reply to a request.
REPLY_BYTES_MAX: Final = COLD_BODY_BYTES_MAX
# Bytes of the replies that a node holds while no requester waits for them.
REPLY_STORE_BYTES_MAX: Final = 64 * MIB
# Percentage of a node's disk limit for such replies; further ones are held only in memory.
REPLY_DISK_PERCENT: Final = 5
# Age from which a full store evicts such a reply for a newer one of the same credential or topic.
REPLY_ABANDONED_S: Final = 5
# Time for which a node holds a reply.
REPLY_TTL_S: Final = 30
# Longest wait of one request for a reply.
REPLY_WAIT_S_MAX: Final = 10
# Subscriptions of the cluster; the credential or topic that reached the limit then gets 429.
SUBSCRIPTIONS_MAX: Final = 100_000
# Subscriptions checked for idle expiry per second.
IDLE_CHECKS_MAX: Final = 1_000
# Characters of `from` of a subscription: enough for any cursor that fits a request head.
SUBSCRIPTION_FROM_LENGTH_MAX: Final = 32 * KIB
# Subscriptions in one page of a list.
SUBSCRIPTIONS_PAGE_MAX: Final = 1_000
# Subscriptions in one page of a list with `stats`.
SUBSCRIPTION_STATS_PAGE_MAX: Final = 100
# How long such a list waits for the owners of its subscriptions.
SUBSCRIPTION_STATS_WAIT_S: Final = 10
# Partitions whose subscription stats are computed in one event loop iteration.
PARTITION_STATS_AT_ONCE: Final = 1_000
# Partitions listed in a subscription's description.
PARTITION_STATS_LISTED_MAX: Final = 1_000
# Topics that one subscription or group names.
SUBSCRIPTION_TOPICS_MAX: Final = 1_000
# Lead time of a retention loss warning, and the horizon of the loss forecast.
LOSS_WARNING_S: Final = 1_800
LOSS_HORIZON_S: Final = 7 * 86_400
# Age of its oldest unsettled message at which a subscription counts as lagging.
LOSS_LAG_S: Final = 5
# Time for which the loss forecast caches a topic's retention settings.
LOSS_CONFIG_S: Final = 60
# Partitions that the loss forecast scans per second at the start of a pass, and the weight of a
# lagging one.
LOSS_CHECKS_MAX: Final = 1_024
LOSS_CHECK_COST: Final = 32
# Subscriptions named in the time-to-loss metric, most urgent first.
LOSS_LISTED_MAX: Final = 100

# --- Push. ---

# Subscriptions that are pushed; one more is 429.
PUSH_SUBSCRIPTIONS_MAX: Final = 1_000
# Concurrent webhook requests of a subscription that does not set `push.concurrency`.
PUSH_CONCURRENCY_DEFAULT: Final = 16
# Highest `push.concurrency`. Each concurrent request has its own connection.
PUSH_CONCURRENCY_MAX: Final = 512
# Webhook connections of the node, beyond the first of each subscription.
PUSH_SHARED_CONNECTIONS_MAX: Final = 1_000
# Bytes of JSON-encoded messages in flight at which a subscription starts no more webhook requests.
PUSH_IN_FLIGHT_BYTES_MAX: Final = 256 * MIB
# Longest webhook response timeout. Changing a subscription can wait this long.
PUSH_RESPONSE_S_MAX: Final = 300
# Timeout of DNS resolution and of connecting.
PUSH_CONNECT_TIMEOUT_S: Final = 10.0
# Seconds after which a connection is not used again: its host may have other addresses by then.
PUSH_CONNECTION_S: Final = 60.0
# Seconds without a message after which a connection is closed.
PUSH_IDLE_S: Final = 15.0
# Time by which a pushed message's lease exceeds the response timeout.
PUSH_LEASE_GRACE_S: Final = 15.0
# Webhook response bytes read before the connection is closed.
PUSH_RESPONSE_BYTES_MAX: Final = 64 * KIB
# Consecutive failures that open the circuit breaker, and the range of its exponential backoff.
PUSH_FAILURES_MAX: Final = 5
PUSH_PAUSE_S_MIN: Final = 1.0
PUSH_PAUSE_S_MAX: Final = 60.0
# Cap on a webhook's `Retry-After`. It covers daily quotas, and ends a wait that is set by mistake.
PUSH_RETRY_AFTER_S_MAX: Final = 86_400.0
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
# Interval between commits that nothing waits for, such as a single node's at level `memory`.
MEMORY_COMMIT_INTERVAL_S: Final = 0.02
# Concurrent HTTP publishers from which a commit may be delayed, so that more of them share it.
COMMIT_DELAY_PUBLISHERS_MIN: Final = 8
# The longest such delay.
COMMIT_DELAY_S_MAX: Final = 0.002
# Size of the write-ahead journal, which takes small commits and is replayed after a crash.
JOURNAL_BYTES: Final = 4 * MIB
# Log bytes in the journal at which they move to a log file. Publishes wait for that write.
JOURNAL_PENDING_BYTES_MAX: Final = 256 * KIB
# Log bytes read in one transaction, so that it ends within about a second.
LOG_READ_BYTES_MAX: Final = 64 * MIB
# Size of a log file: a share of the disk limit, between a minimum and a maximum.
LOG_FILE_BYTES_MIN: Final = 1 * MIB
LOG_FILE_BYTES_MAX: Final = 64 * MIB
LOG_FILE_SHARE: Final = 32
# Mean size of the recent commits from which a new log file may be written with direct I/O.
LOG_DIRECT_EXTENT_BYTES_MIN: Final = 2 * MIB
# Released log files that are kept for reuse, and the time after which released space is returned to
# the file system.
LOG_SPARE_FILES_MAX: Final = 16
LOG_RECLAIM_DELAY_S: Final = 10
# Log files that stay open for reading.
LOG_OPEN_FILES_MAX: Final = 64
# Disk space that is set aside for deleting data on a full disk.
LOG_RESERVE_BYTES: Final = 4 * MIB
# Log positions that are reclaimed or refilled by one rewrite, rounded up to a whole entry.
LOG_REWRITE_STEP_BYTES: Final = 16 * MIB
# Chunk size of a sequential log scan.
LOG_SCAN_BYTES: Final = 4 * MIB
# Entries per chunk of an index scan.
INDEX_SCAN_COUNT: Final = 256
# Values deleted in one transaction, so that commits are not kept waiting.
LOG_DELETES_MAX: Final = 256
# Queued maintenance tasks of the committer; one more is rejected.
LOG_TASKS_MAX: Final = 256
# Read transactions open at once.
LOG_READERS_MAX: Final = 126
# Retry interval on a full disk, and interval between checks for stale LMDB readers.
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
# Bytes of a listing or error response from the object store.
STORE_RESPONSE_BYTES_MAX: Final = 16 * MIB
# Bytes transferred between checks of the deadline and the bandwidth limit.
STORE_CHUNK_BYTES: Final = 256 * KIB
# Connections to the object store; a call above waits for one until its deadline.
STORE_CONNECTIONS_MAX: Final = 64
# Seconds without a byte from the object store after which one attempt is given up.
STORE_IDLE_TIMEOUT_S: Final = 10.0
# Range of the exponential backoff, with jitter, between attempts.
STORE_RETRY_S_MIN: Final = 0.05
STORE_RETRY_S_MAX: Final = 2.0
# Request timeout and read size of the offline `sprawlctl tier` commands.
BUCKET_CALL_TIMEOUT_S: Final = 60.0
BUCKET_CHUNK_BYTES: Final = 8 * MIB
# Largest manifest that those commands read. A full partition list takes 5 MiB, and interleaved TTLs
# add a few bytes per record.
MANIFEST_BYTES_MAX: Final = 64 * MIB
# Faults listed in the JSON output of `tier verify`; stderr has all of them.
FAULTS_LISTED_MAX: Final = 1_000
# Rows that `tier query` fetches at a time.
QUERY_ROWS_COUNT: Final = 1_000
# Sequences that a slot skips after a bucket restore, so that new objects never reuse the names of
# lost uploads.
LOST_SEQUENCES: Final = 1 << 24

# --- Worker process. ---

# Threads of the worker process, and how many of them background work may hold: the rest is kept for
# cloud reads.
WORKER_THREADS_COUNT: Final = 32
WORKER_BACKGROUND_MAX: Final = 24
# Outstanding worker requests; one more is 503 `busy`.
WORKER_REQUESTS_MAX: Final = 256
# Bytes of the bodies of those requests together; more is 503 `busy`.
WORKER_REQUEST_BYTES_MAX: Final = 256 * MIB
# Bytes of one frame's head, and of its body.
WORKER_HEAD_BYTES_MAX: Final = 1 * MIB
WORKER_BODY_BYTES_MAX: Final = OBJECT_BYTES_MAX
# Bytes written to the worker at once.
WORKER_CHUNK_BYTES: Final = 256 * KIB
# Timeout of the worker's startup, for which the node's startup waits.
WORKER_START_TIMEOUT_S: Final = 15.0
# Range of the restart backoff, and the uptime that resets it.
WORKER_RESTART_S_MIN: Final = 0.1
WORKER_RESTART_S_MAX: Final = 10.0
WORKER_STABLE_S: Final = 60.0
# Time past a request's deadline at which the worker is killed as hung.
WORKER_STUCK_S: Final = 10.0
# Seconds that the worker has to end by itself; then it is killed.
WORKER_STOP_S: Final = 5.0
# Added to the niceness of the worker: the node comes first.
WORKER_NICENESS: Final = 5
# Response delay after which an idle-priority worker gets a higher priority.
WORKER_STARVED_S: Final = 5.0
# Time after which that worker returns to idle priority.
WORKER_BOOST_S: Final = 3_600.0
# How long paced work runs between sleeps.
WORKER_PACED_BURST_NS: Final = 150_000
# The time slice of bulk work. It exceeds the kernel's default, so other threads can preempt it.
WORKER_BULK_SLICE_NS: Final = 10_000_000
# Free memory that the cloud worker keeps for reuse, and the idle time after which it releases it.
WORKER_HEAP_RETAINED_BYTES: Final = 256 * MIB
WORKER_HEAP_IDLE_S: Final = 5.0
# The interval at which a busy worker releases it too.
WORKER_HEAP_TRIM_S: Final = 30.0

# --- The load predictor. ---

# Samples kept at each resolution: an hour of seconds, 22 days of minutes (three weekly cycles) and
# 90 days of quarter hours.
PREDICTOR_SECONDS_COUNT: Final = 3_600
PREDICTOR_MINUTES_COUNT: Final = 31_680
PREDICTOR_QUARTERS_COUNT: Final = 8_640
# Interval between saves of the samples. A crash leaves a gap.
PREDICTOR_KEEP_S: Final = 300
# Steps of one minute that a forecast has.
PREDICTOR_STEPS_COUNT: Final = 60
# Samples needed for any forecast, and minute samples after which second samples are not used.
PREDICTOR_POINTS_MIN: Final = 3
PREDICTOR_MINUTES_MIN: Final = 12
# Bytes of one model file; more is rejected before it is read.
PREDICTOR_MODEL_BYTES_MAX: Final = 4 * MIB
# Seconds that training may take, and a forecast, in which the worker process may have to start.
PREDICTOR_TRAIN_TIMEOUT_S: Final = 60.0
PREDICTOR_FORECAST_TIMEOUT_S: Final = 30.0
# Ratio of sleep to work during training, which leaves the CPU to publishes.
PREDICTOR_IDLE_FACTOR: Final = 20
# Interval between the samples of topic and disk growth, and the time over which they are averaged.
CAPACITY_STEP_S: Final = 5
CAPACITY_WINDOW_S: Final = 900
# Topics whose growth one node tracks, and the partitions that it samples per second.
CAPACITY_TOPICS_MAX: Final = 50
CAPACITY_PARTITIONS_PER_S: Final = 100
# Time above a threshold that advises scaling up without a forecast.
CAPACITY_SUSTAINED_S: Final = 300
# How far disk usage is projected, and how soon a full disk causes advice, or a health problem.
CAPACITY_HORIZON_S: Final = 365 * 86_400
CAPACITY_DISK_ADVICE_S: Final = 7 * 86_400
DISK_FILLING_WARN_S: Final = 6 * 3_600
# The largest `growth` of `/v1/capacity`, the step of its history, and its wait for another node.
CAPACITY_GROWTH_MAX: Final = 100
CAPACITY_HISTORY_STEP_S: Final = 20
CAPACITY_WAIT_S: Final = 5
# Anomalies that are remembered; the oldest goes first.
PREDICTOR_ANOMALIES_MAX: Final = 100
# Topics whose rates are watched, the busiest ones; each takes up to 50 KB in a day.
PREDICTOR_TOPICS_MAX: Final = 50
# Batches sampled per second to find the busiest topics.
PREDICTOR_SCAN_MAX: Final = 2_500
# Shortest and longest interval between training runs. It grows with the history.
PREDICTOR_RETRAIN_S: Final = 900
PREDICTOR_RETRAIN_S_MAX: Final = 3_600
# Slots that are forecast, the busiest ones, and their history: twelve hours and six days, 332 KB.
PREDICTOR_SLOTS_MAX: Final = 64
PREDICTOR_SLOT_MINUTES_COUNT: Final = 720
PREDICTOR_SLOT_QUARTERS_COUNT: Final = 576
# Messages per second, weighted by size, that a slot must have reached to be forecast.
PREDICTOR_SLOT_WORK_MIN: Final = 100
# Slot models trained per minute at each resolution.
PREDICTOR_SLOT_TRAININGS_MAX: Final = 8
# Minutes of the forecast that the balancer uses. Forecasting and moving can each take a minute.
PREDICTOR_SLOT_STEPS_COUNT: Final = 3

# --- Node lifecycle. ---

# Seconds a stopping node waits for what is in flight.
DRAIN_TIMEOUT_S_DEFAULT: Final = 10
DRAIN_TIMEOUT_S_MAX: Final = 3_600
# Timeout of identifying the local process that holds a required port.
PORT_OWNER_TIMEOUT_S: Final = 2.0
# Bytes read of that process's response.
PORT_OWNER_BYTES_MAX: Final = 64 * KIB
# Bytes of a settings file and of node.json; more is rejected before it is parsed.
SETTINGS_FILE_BYTES_MAX: Final = 1 * MIB
NODE_FILE_BYTES_MAX: Final = 64 * KIB
# Bytes of one setting's value.
SETTING_BYTES_MAX: Final = 16 * KIB
# Seconds between two samples of the machine's load.
SAMPLE_INTERVAL_S: Final = 1.0
# Buffered bytes that count as a load peak, after which free heap is returned to the system.
HEAP_LOAD_BYTES: Final = 8 * MIB
# Consecutive seconds below that level before the heap is trimmed.
HEAP_IDLE_COUNT: Final = 3

# --- Node time. ---

# Longest plausible downtime. A wall clock further ahead at startup is not trusted.
DOWNTIME_S_MAX: Final = 366 * 86_400
# Time for which a suspect wall clock must be correct to be trusted again.
CLOCK_TRUST_S: Final = 5
# Largest forward step of the wall clock that a running node follows without an operator.
CLOCK_FOLLOWED_STEP_S_MAX: Final = 7 * 86_400
# Interval between time records in an idle log. A crash delays retention by up to this long.
TIME_SAVE_INTERVAL_S: Final = 600

# --- Logs. ---

# Characters of one logged value and of a whole line. Truncation is marked.
LOG_VALUE_CHARS_MAX: Final = 256
LOG_LINE_CHARS_MAX: Final = 4_096
# Lines per second per event. The next line reports how many were suppressed.
LOG_LINES_PER_EVENT_S_MAX: Final = 20
# Events with their own rate limit; further ones share one.
LOG_EVENTS_MAX: Final = 1_024

# Bytes of one window of the log; a quarter of the memory tier when that is less.
WINDOW_BYTES: Final = 64 * MIB
# Bytes and batches that one read takes from disk; a larger batch comes alone.
DISK_PAGE_BYTES: Final = MIB
DISK_PAGE_BATCHES_MAX: Final = 4_096
# The buffer of a page also holds the padding of direct reads, or the envelopes of a read plan.
DISK_PAGE_BUFFER_BYTES: Final = DISK_PAGE_BYTES * 5 // 4
# Page buffers that are kept for reuse, and how long they outlast the last disk read.
DISK_PAGE_POOL_BYTES_MAX: Final = 35 * MIB
DISK_PAGE_BUFFERS_IDLE_S: Final = 5.0
# Threads that read from disk and build index blocks.
DISK_READERS_COUNT: Final = 2
# Windows searched per step of an idempotency key lookup; other disk reads run between steps.
KEY_WINDOWS_COUNT: Final = 256
# Deduplication index values carried over per transaction when a window is deleted: 4 MiB.
DEDUP_VALUES_PUT_MAX: Final = 64
# The index of publisher-assigned ids in the cloud tier may use 1/N of the disk limit. Older
# messages are then found only by Sprawl's ids.
PUBLISHER_IDS_SHARE: Final = 10
# Checkpoint entries written per transaction, and log start offsets collected per step.
STATES_PUT_MAX: Final = 4_096
# Interval at which aborted ranges are forgotten once their batches have left the local log. A read
# must not keep an unfiltered page for longer.
ABORTED_RANGES_TRIM_S: Final = 60
START_OFFSETS_TAKEN_MAX: Final = 4_096
# Queued transactions of start offsets for one caller.
START_OFFSET_WRITES_MAX: Final = 32
# Time after which a round of retention leaves the rest to the next round.
RETIRE_ROUND_S_MAX: Final = 0.25
# Seconds that a pass of retention over the partitions on disk and in the cloud should take at most.
RETENTION_LAG_S_MAX: Final = 600
# Retention work: partitions per step, then cloud ranges, disk batches and records per lookup.
RETIRE_PARTITIONS_MAX: Final = 256
RETIRE_RANGES_MAX: Final = 1_024
RETIRE_BATCHES_MAX: Final = 1_024
RETIRE_RECORDS_MAX: Final = 131_072
# Batch bytes that retention locates in one read transaction. It reads only their index entries.
RETIRE_LOOKUP_BYTES: Final = 16 * MIB
# Obsolete windows that are checkpointed and deleted together.
DELETED_WINDOWS_MAX: Final = 16
# Batches read per second to check their TTL before a window is deleted.
CLEAN_CHECKS_MAX: Final = 2_048
# A window is cleaned when at most 1/N of it is live and the minimum is freed. Each run of live
# batches has a fixed overhead.
CLEANED_SHARE: Final = 4
CLEANED_BYTES_MIN: Final = 4 * KIB
CLEANED_RUN_BYTES: Final = 256
# The same share for a window with settled records. Cleaning then writes no more than it frees.
CLEANED_SETTLED_SHARE: Final = 2
# The newest windows, which are checked whenever settled ranges change.
CLEAN_RECENT_WINDOWS: Final = 8
# Near the disk limit, a window is cleaned when at most this percentage of it is live.
CLEANED_URGENT_PERCENT: Final = 85
# At the disk limit, so is one that frees 1/N of the limit. Otherwise consumers that publish could fill
# the reserve before a large window qualifies.
CLEANED_FULL_SHARE: Final = 200
# Lookups per second of a partition's oldest message on disk and in the cloud, and batches evaluated
# per lookup.
OLDEST_ON_DISK_MAX: Final = 64
OLDEST_IN_CLOUD_MAX: Final = 8
OLDEST_BATCHES_MAX: Final = 64
# Pause of those lookups after a failed cloud read.
OLDEST_PAUSE_S: Final = 10
# Index values scanned per second for windows to clean.
CLEAN_VALUES_MAX: Final = 64
# A pass that finds nothing to clean pauses the scan by one round per this many index bytes read.
CLEAN_PAUSE_BYTES: Final = 256 * KIB
CLEAN_PAUSE_ROUNDS_MAX: Final = 60
# Usage of the data volume, by any program, at which `doctor` reports a nearly full disk.
VOLUME_WARN_PERCENT: Final = 90
# Disk usage at which the node warns, considers every window for cleaning, delays history records,
# rejects publishes with 507, and rejects `discard=old` publishes with 503 until old data is dropped.
DISK_WARN_PERCENT: Final = 80
DISK_CLEAN_PERCENT: Final = 90
DISK_HISTORY_PERCENT: Final = 93
DISK_REJECT_PERCENT: Final = 95
DISK_DROP_PERCENT: Final = 97
# Disk usage up to which dead letters and publishes with `Prefer: use-reserve` are accepted.
DISK_RESERVE_PERCENT: Final = 99
# Largest part of the disk limit that is freed ahead of forecast load.
DISK_AHEAD_PERCENT: Final = 50
# Used share of the map at which it is doubled, where no bound is set.
MAP_GROW_PERCENT: Final = 80
# Windows that one page of a snapshot or a backup may span.
EXPORT_PAGE_WINDOWS_MAX: Final = 256
# Windows in one index summary (at most 64), and the interval between checks for new ones.
SUMMARY_WINDOWS_COUNT: Final = 64
SUMMARY_INTERVAL_S: Final = 60
# The scrubber's lowest and highest read rate. Between them, a round takes SCRUB_ROUND_S.
SCRUB_BYTES_PER_S: Final = 8 * MIB
SCRUB_BYTES_PER_S_MAX: Final = 64 * MIB
SCRUB_ROUND_S: Final = 12 * 3_600
# Bytes that the scrubber reads before it saves its position.
SCRUB_CHECKPOINT_BYTES: Final = 1 * GIB
# Seconds between two rounds.
SCRUB_PAUSE_S: Final = 3_600.0
# Seconds after the start at which the first round begins.
SCRUB_START_S: Final = 60.0
# Time that a read waits for a corrupt index to be rebuilt.
REPAIR_TIMEOUT_S: Final = 20.0
# Corrupt ranges that are listed; all are counted.
CORRUPT_RANGES_LISTED_MAX: Final = 100
# Corrupt ranges that are remembered, so that each counts once.
CORRUPT_RANGES_KNOWN_MAX: Final = 65_536
# Seconds that a request waits for a compaction.
COMPACT_WAIT_S: Final = 30.0
# Interval between checks for partitions that need key compaction.
COMPACTION_INTERVAL_S: Final = 15
# Interval between passes that remove every obsolete record, however little space that frees.
COMPACTION_FULL_PASS_S: Final = 86_400
# Keys that compaction holds in memory, in 33 MiB. More keys take several scans.
COMPACTION_KEYS_MAX: Final = 900_000
# Age at which a replica compacts a window. A follower that is further behind needs a snapshot.
COMPACTION_REPLICA_AGE_S: Final = 600
# One slot's manifest of a compacted segment, which must fit one log entry.
REVISION_SLOT_BYTES_MAX: Final = 960 * KIB

# --- The cloud tier. ---

# Seconds between two tries of a step that failed; doubled each time.
CLOUD_RETRY_S_MIN: Final = 1
CLOUD_RETRY_S_MAX: Final = 60
# Time that an upload waits for a leader or coordinator change before the tier is degraded, and the
# retry interval.
CLOUD_TRANSIENT_S: Final = 10
CLOUD_TRANSIENT_RETRY_S: Final = 0.2
# Windows that transfer their segments at once, and the size of those segments in the worker for every
# two concurrent builds.
CLOUD_UPLOAD_WINDOWS_MAX: Final = 8
CLOUD_UPLOAD_BUFFER_BYTES: Final = 200 * MIB
# Windows that are built at once while the disk is filling, and the memory that the host or container
# must have for each. A build uses one CPU.
CLOUD_EXPEDITED_BUILDS_MAX: Final = 6
CLOUD_HOST_BYTES_PER_BUILD: Final = 1 * GIB
# Windows whose upload has begun and is not committed yet.
CLOUD_UNCOMMITTED_WINDOWS_MAX: Final = 32
# A segment that uploads within this time allows one more concurrent window, a slower one one less.
CLOUD_FAST_PUT_S: Final = 4
# The share of one CPU for paced uploads. It doubles with each period that a window is overdue.
CLOUD_PACED_CPU_PERCENT_MIN: Final = 25
CLOUD_PACED_DOUBLING_S: Final = 10
# Uploads run at full speed while a window is overdue by this much.
CLOUD_PACED_S_MAX: Final = 30
# A smaller window or object is processed too quickly to need pacing.
CLOUD_PACED_BYTES_MIN: Final = 1 * MIB
# The log's growth over this time is the forecast for which uploads start early.
CLOUD_GROWTH_PERIOD_S: Final = 3.0
# Largest headroom in which publishers are always throttled, and the time in which they may use it
# up at their rate on entering it.
THROTTLE_ZONE_BYTES_MAX: Final = 256 * MIB
THROTTLE_ZONE_S: Final = 0.5
# While publishers are throttled, upload at least this multiple of the throttling zone's size.
THROTTLE_UPLOAD_ZONES: Final = 3
# The lowest throttled rate would use up the whole zone in this time.
THROTTLE_ZONE_S_MAX: Final = 256
# Windows in one request that asks slot leaders to upload early.
CLOUD_EXPEDITED_WINDOWS_MAX: Final = 16
# Interval at which a replica that is short of disk space seals a window to apply other leaders'
# uploads.
CLOUD_MANIFEST_APPLY_S: Final = 5
# Time for which only its peers must have reached the bucket before a node transfers its slots, and
# the polling interval.
CLOUD_LOCAL_OUTAGE_S: Final = 60
CLOUD_OUTAGE_POLL_S: Final = 5
# Interval at which a node checks that it can still reach the bucket.
CLOUD_PROBE_INTERVAL_S: Final = 15
# Interval at which a node checks one day of segments, and the coordinator the bucket's rules.
CLOUD_AUDIT_INTERVAL_S: Final = 60
# Age at which control objects are written again. A lifecycle rule expires nothing within a day.
CLOUD_RENEWAL_AGE_S: Final = 43_200
# Times in a row that an object may read back different before the step counts as failed.
CLOUD_MISMATCHES_MAX: Final = 3
# Interval between scans for orphaned objects, and the grace period before deletion.
JANITOR_INTERVAL_S: Final = 3_600
JANITOR_OBJECT_AGE_S: Final = 86_400
# Segments that are deleted from the bucket at once.
JANITOR_DELETES_MAX: Final = 16
# Time after a leader change in which the previous leader may still complete an upload.
JANITOR_LATE_S: Final = 300
# Interval between the passes that rewrite segments without their removed messages.
CLOUD_RECLAIM_INTERVAL_S: Final = 60
CLOUD_MERGE_INTERVAL_S: Final = 60
# The wait for late uploads before the last merge of a day.
CLOUD_MERGE_DELAY_S: Final = 7_200
# A build with this much data per partition range gains little from a merge.
CLOUD_MERGE_RANGE_BYTES_MAX: Final = 8 * MIB
# Time that a replica keeps uploaded data for lagging peers.
COVERED_KEPT_S: Final = 600
# Interval between scans for unfinished uploads, and the age at which one is aborted. Their sum is
# under an hour.
UPLOADS_INTERVAL_S: Final = 900
UPLOAD_AGE_S: Final = 1_800
# Bytes of one record of `$sys.manifest`, and of such records appended before the disk has them.
MANIFEST_PART_BYTES: Final = 24 * KIB
MANIFEST_BATCH_BYTES: Final = 512 * KIB
# A node warns if the cloud catalogue, which no upload can free, uses more of `-diskMaxSize`.
CATALOGUE_DISK_PERCENT: Final = 25
# Bytes of row groups that are cached for cloud reads, unless the node has little memory.
COLD_CACHE_BYTES: Final = 144 * MIB
# Bytes prefetched for all readers together with that cache (under half of it, or they would be evicted
# before use), the requests at once, and the partitions whose readers are tracked.
COLD_PREFETCH_BYTES: Final = 64 * MIB
COLD_PREFETCHES_MAX: Final = 16
COLD_PARTITIONS_TRACKED_MAX: Final = 4_096
# Bytes of adjacent row groups that share one request.
COLD_JOINED_BYTES_MAX: Final = 4 * MIB
# Time without a cloud read after which the cache is emptied.
COLD_READER_IDLE_S: Final = 30.0
# Segments that one page goes through, and the first page of a reader that names no record count.
COLD_SEGMENTS_MAX: Final = 64
COLD_FIRST_SEGMENTS_MAX: Final = 2
# Pages that are read from the cloud at once, and their requests beyond one each.
COLD_FETCHES_MAX: Final = 8
COLD_DOWNLOADS_MAX: Final = 16
# Seconds that a cloud read waits for the object store.
COLD_TIMEOUT_S: Final = 10.0
# Bytes a second that uploads take at most, unless it is set.
CLOUD_UPLOAD_BYTES_PER_S: Final = 256 * MIB
# Object store timeouts at startup: for connecting, short enough that `/health` responds within a
# second, and for the access check that can fail the start.
CLOUD_REACH_TIMEOUT_S: Final = 0.6
CLOUD_ACCESS_CHECK_TIMEOUT_S: Final = 2.0
# Timeouts of opening the bucket, of building a window's segments and of one object transfer. The
# last is extended by the object's size at the minimum rate.
CLOUD_OPEN_TIMEOUT_S: Final = 5.0
CLOUD_BUILD_TIMEOUT_S: Final = 120.0
CLOUD_OBJECT_TIMEOUT_S: Final = 10.0
CLOUD_OBJECT_BYTES_PER_S: Final = 256 * KIB
# Timeout of a peer request to record an upload or to read data that is corrupt here.
CLOUD_RPC_TIMEOUT_S: Final = 30.0

# --- Links between nodes. ---

# Bytes of a host name or address that a node gives as its own.
HOST_BYTES_MAX: Final = 253
# Bytes below which a start warns that a cluster's secret may be guessed.
CLUSTER_SECRET_BYTES_MIN: Final = 16
# Body bytes of a handshake message, the most that an unauthenticated peer can make a node buffer.
LINK_GREETING_BYTES_MAX: Final = 1_024
# Unauthenticated connections; one more closes the oldest.
LINK_UNAUTHENTICATED_MAX: Final = 256
# Seconds that a handshake may take, and the connection before it.
LINK_HANDSHAKE_S: Final = 5.0
# Unsent bytes of a link at which only urgent frames are still handed to the socket.
LINK_WRITE_BYTES_MAX: Final = 128 * KIB
# Unsent bytes of a link, all in all, at which the peer counts as stalled and the link is closed.
LINK_UNSENT_BYTES_MAX: Final = 96 * MIB
# Heartbeat interval of a peer connection.
LINK_HEARTBEAT_S: Final = 0.4
# Silent heartbeat intervals after which a peer is dead. Counting intervals rather than time keeps a
# paused node from declaring its peers dead.
LINK_SILENT_HEARTBEATS_MAX: Final = 7
# The same limit for a peer that is already suspected.
LINK_SUSPECT_HEARTBEATS_MAX: Final = 2
# Consecutive TCP retransmission timeouts that close a link. They take at least 1.4 s, and the next
# one would come after the link has timed out.
LINK_RETRANSMISSIONS_MAX: Final = 3
# Bytes of the largest MTU probe, which fills a jumbo frame.
LINK_MTU_PROBE_BYTES_MAX: Final = 9 * KIB
# Unanswered heartbeats that indicate a one-way partition. This takes at most 1.6 s, within the 2 s
# in which a node without a quorum must reject publishes.
LINK_UNACKED_HEARTBEATS_MAX: Final = 3
# Delay of a timer that shows that this node was stalled, and may have unread responses.
LINK_STALL_S: Final = 0.2
# Consecutive late heartbeats that count against no peer. An overloaded node still detects failures.
LINK_LATE_HEARTBEATS_MAX: Final = 3
# Heartbeats between two rounds of load gossip. A round adds to the time to detect a hung disk.
LOAD_GOSSIP_HEARTBEATS: Final = 3
# Seconds between two tries to connect; doubled each time.
LINK_RETRY_S_MIN: Final = 0.05
LINK_RETRY_S_MAX: Final = 2.0
# Longest backoff while a peer's port is closed, so that a node that returns without its disk is
# contacted before it serves. Each member of a large cluster waits longer.
LINK_CLOSED_PORT_RETRY_S: Final = 0.1
# Longest backoff after losing an established connection, so that a dead process is detected
# quickly.
LINK_LOST_RETRY_S_MAX: Final = 0.4
# Interval between log lines for one host and rejection reason, and the number of such pairs
# tracked.
LINK_LOG_THROTTLE_S: Final = 60
LINK_LOG_THROTTLE_KEYS_MAX: Final = 256

# --- Replication. ---

# Replicas of each slot, in a cluster that has so many nodes with a disk.
REPLICAS_WANTED_COUNT: Final = 3
# Weight of each member on the ring: all count as ordinary machines.
RING_WEIGHT: Final = 128
# Log entries by which a new replica may lag. It delays acknowledgements until it catches up.
REPLICA_BEHIND_MAX: Final = 1_000
# Interval of the replication tick, the unit of the `_TICKS` limits.
REPLICA_TICK_S: Final = 0.1
# Ticks without traffic or pending work after which only one in REPLICA_IDLE_TICK_INTERVAL runs. It
# exceeds REPLICA_STEP_TICKS, so that a delayed leadership transfer starts before.
REPLICA_IDLE_TICKS: Final = 60
REPLICA_IDLE_TICK_INTERVAL: Final = 10
# The longest that deferred entries and commit positions wait before they are sent.
REPLICA_FLUSH_DELAY_S: Final = 0.01

# --- Balancing. ---

# Bytes that count as one extra message. Load is measured in messages per second.
BALANCE_MESSAGE_BYTES: Final = KIB
# Utilization, measured or forecast, at which a leader starts to transfer slots.
BALANCE_UTILIZATION_PERCENT_MIN: Final = 50
# Load below which a node's utilization is not attributed to the slots that it leads.
BALANCE_WORK_MIN: Final = 1_000
# Load that is assumed to saturate a node whose cost per message cannot be measured.
BALANCE_NOMINAL_WORK: Final = 100_000
# Leader moves that are remembered, and the time after which an unfinished one counts as failed.
BALANCE_HISTORY_MAX: Final = 100
BALANCE_MOVE_TIMEOUT_S: Final = 30.0
# Excess over the mean load at which balancing starts, and at which it stops.
BALANCE_EXCESS_BEGIN: Final = 0.15
BALANCE_EXCESS_END: Final = 0.05
# CPU usage at which a node takes no slots from a less busy one.
BALANCE_CPU_PERCENT_MAX: Final = 80
# Interval between load checks.
BALANCE_CHECK_S: Final = 5.0
# Duration of an imbalance before the first step, and the interval between steps.
BALANCE_SUSTAINED_S: Final = 20.0
BALANCE_STEP_S: Final = 10.0
# Seconds for which a slot stays where balancing has moved it.
BALANCE_COOLDOWN_S: Final = 120.0
# Time for which balancing continues regardless of load once started. A light load never evens out.
BALANCE_FORCED_S: Final = 300.0
# Slots that one step moves; each takes no publishes for a moment.
BALANCE_SLOTS_MAX: Final = 256
# Longest time for which new partitions wait for the leadership transfers that spread them.
LEADER_SPREAD_TIMEOUT_S: Final = 2.0
# A subscription's owner moves to its partitions' leader after two such intervals with this many pulls.
COLOCATION_CHECK_S: Final = 5.0
COLOCATION_PULLS_MIN: Final = 50
# Busiest slots in a load report. With the forecast slots they fill gossip_report_bytes_max.
LOAD_SLOTS_MAX: Final = 256
# Ticks between an idle follower's position reports: soon after a change, which the leader may learn
# of later, then once a second.
REPLICA_REPORT_SOON_TICKS: Final = 3
REPLICA_REPORT_TICKS: Final = 10
# Ticks after which a failed node's replicas move to others: five minutes, to allow for a reboot.
REPLICA_REPLACE_TICKS: Final = 3_000
# Ticks without a connection to a live peer before a partial partition is reported and Raft
# leadership moves to a fully connected node. Longer than a reconnect.
REPLICA_PARTITIONED_TICKS: Final = 5
# Ticks without a connection to a live peer after which other nodes take over its work.
REPLICA_FAILOVER_TICKS: Final = 15
# Ticks after which a storage node that was never seen since startup counts as dead.
REPLICA_ABSENT_TICKS: Final = 100
# Time without fsync progress after which a leader gives up its slots. Publishing must resume within
# 5 s.
DISK_STUCK_S: Final = 2.5
# Ticks for which two storage nodes are disconnected before they give up their slots. Longer than
# failure detection.
REPLICA_DISCONNECTED_TICKS: Final = 50
# Ticks that an election waits for silent replicas when most others may have lost unsynced data.
REPLICA_ELECTION_WAIT_TICKS: Final = 50
# Ticks after a change of the slot table during which open elections are retried on every tick.
REPLICA_ELECTION_EAGER_TICKS: Final = 20
# Interval at which a leader checks for slots that commit nothing, and isolates them.
REPLICA_STALLED_TICKS: Final = 30
# Interval at which a leader probes the followers of a slot that commits nothing.
REPLICA_PROBE_TICKS: Final = 5
# Ticks for which a leader that committed nothing leads no slots; doubled each time, up to an hour.
REPLICA_COMMIT_BACKOFF_TICKS: Final = 600
# Ticks after which a leadership transfer to a lagging replica is cancelled.
REPLICA_TRANSFER_TICKS: Final = 5
# Ticks that a new replica has to catch up.
REPLICA_CATCH_UP_TICKS: Final = 50
# Ticks for which a recovered node must stay healthy before its slots return to it.
REPLICA_STEP_TICKS: Final = 50
# Longest backoff before a replica that failed to catch up is tried again: five minutes.
REPLICA_BACKOFF_TICKS_MAX: Final = 3_000
# Log entries located per disk read for a follower.
REPLICA_READ_ENTRIES_MAX: Final = 1_024
# Bytes of one snapshot page, which the receiver writes in one transaction.
SNAPSHOT_PAGE_BYTES: Final = 2 * MIB
# Log entries, partitions or records examined for one snapshot page.
SNAPSHOT_PAGE_ENTRIES_MAX: Final = 8_192
# Ticks for which a replica collects the slots that need a snapshot before it starts a transfer.
SNAPSHOT_GATHER_TICKS: Final = 2
# Ticks before a failed snapshot request is repeated, and before a corrupt source is asked again.
SNAPSHOT_RETRY_TICKS: Final = 10
SNAPSHOT_CORRUPT_TICKS: Final = 3_000
# Time after a snapshot request in which the log is not deleted or cleaned.
SNAPSHOT_HOLD_S: Final = 60
# The same hold after the last page, while the receiver catches up.
SNAPSHOT_FINAL_HOLD_S: Final = 10
# Interval at which a replica with a corrupt log retries a snapshot transfer.
SNAPSHOT_REPAIR_S: Final = 3_600
# Timeout of a snapshot request, and of sealing the log for a snapshot or a backup.
SNAPSHOT_TIMEOUT_S: Final = 30.0
# Interval between scans for slots to drop and windows to rewrite, and the delay after a failed refill.
SURPLUS_CHECK_S: Final = 1.0
REFILL_RETRY_S: Final = 5
# Batches and bytes in one remote fetch; a larger request is rejected.
REMOTE_FETCH_BATCHES_MAX: Final = 65_536
REMOTE_FETCH_BYTES_MAX: Final = 20 * MIB
# Timeout of a remote fetch before the next peer is tried, and the delay before all are retried.
REMOTE_FETCH_TIMEOUT_S: Final = 5.0
REMOTE_FETCH_RETRY_S: Final = 1.0

# --- Request forwarding. ---

# Flow-control window of a forwarded connection, in each direction.
FORWARD_WINDOW_BYTES: Final = 256 * KIB
# Bytes by which large requests and responses to one peer may together exceed their windows.
FORWARD_OVERDRAFT_BYTES_MAX: Final = 8 * MIB
# Bytes of one frame of forwarded requests or responses.
FORWARD_FRAME_BYTES: Final = 512 * KIB
# Requests after which a frame is sent early, so that the leader can work in parallel.
FORWARD_FRAME_RECORDS: Final = 32
# Extra time beyond the leader's `PUBLISH_TIMEOUT_S` for a forwarded publish.
FORWARD_SLACK_S: Final = 2
# Seconds that requests wait for a link that is down; then they are 503 `no_leader`.
FORWARD_LINK_WAIT_S: Final = 1.0

# --- Gossip. ---

# Bytes of one datagram. It fits an MTU of 1,500 with tunnel headers, without fragmentation.
GOSSIP_DATAGRAM_BYTES_MAX: Final = 1_400
# Bytes of a member's metadata: one record fits beside any message.
GOSSIP_META_BYTES_MAX: Final = 512
# Bytes of the message rates in a load report.
GOSSIP_REPORT_BYTES_MAX: Final = 1_000
# Datagrams of one sender by which one may be late; older ones count as replays.
GOSSIP_REPLAY_WINDOW: Final = 1_024
# Incarnations: the highest, and by how much one may be above the known one (136 years with one a second).
GOSSIP_INCARNATION_MAX: Final = 1 << 62
GOSSIP_INCARNATION_JUMP_MAX: Final = 1 << 32
# Members listed as confirming a suspicion.
GOSSIP_ACCUSERS_MAX: Final = 3
# Largest factor by which a slow node extends its probe timeouts.
GOSSIP_STRETCH_MAX: Final = 5
# Members that probe a suspect out of turn once they hear of it, in the mean.
GOSSIP_CONFIRMERS_COUNT: Final = 8
# Seeds of a node; more are rejected.
GOSSIP_SEEDS_MAX: Final = 64
# Concurrent indirect probes and full state transfers. Further requests are dropped.
GOSSIP_RELAYS_MAX: Final = 256
GOSSIP_PULLS_MAX: Final = 128
# Addresses with their own log rate limit; further ones share one.
GOSSIP_LOGGED_REJECTIONS_MAX: Final = 256
# Datagrams read from one socket per event loop iteration.
GOSSIP_READS_MAX: Final = 64
# Rejections sent per second. Each is shorter than the datagram it rejects.
GOSSIP_REJECTIONS_PER_S_MAX: Final = 20

# --- Metadata Raft group. ---

# Members that vote: each commit waits for a majority of them. Others follow.
CONTROL_VOTERS_MAX: Final = 5
# Bytes of one frame between nodes.
CONTROL_FRAME_BYTES_MAX: Final = 1 * MIB
# Bytes of one command; all slots with three replicas each take a third of it.
CONTROL_COMMAND_BYTES_MAX: Final = 256 * KIB
# Command bytes at which a frame is closed. Above the largest command, and low enough that small
# commands, which double in size when encoded, still fit.
CONTROL_BATCH_BYTES_MAX: Final = 288 * KIB
# Bytes of a Raft snapshot that one frame holds.
CONTROL_CHUNK_BYTES: Final = 256 * KIB
# Bytes of a whole Raft snapshot: 1,024 members and 4,096 slots take a quarter of it.
CONTROL_SNAPSHOT_BYTES_MAX: Final = 4 * MIB
# Bytes of the journal at which a Raft snapshot is made early.
CONTROL_JOURNAL_BYTES_COMPACT: Final = 8 * MIB
# Bytes of the journal above which commands wait until a Raft snapshot has shortened it.
CONTROL_JOURNAL_BYTES_MAX: Final = 64 * MIB
# Command results kept to deduplicate retries.
CONTROL_RESULTS_MAX: Final = 4_096
# Commands of one node that wait for their result; one more is 503 `busy`.
CONTROL_PROPOSALS_MAX: Final = 1_024
# Frames that wait for the thread; one more is dropped, as a network may.
CONTROL_INBOX_MAX: Final = 4_096
# Tick interval of the idle Raft thread.
CONTROL_TICK_S: Final = 0.02
# Seconds that a command may take unless its caller says otherwise: an election and a commit.
CONTROL_TIMEOUT_S: Final = 5.0
# Keys of ack ids that still verify.
SIGNING_KEYS_MAX: Final = 4
