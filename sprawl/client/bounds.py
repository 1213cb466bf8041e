"""Every maximum of the client, with its unit and the reason for it.

In: nothing. Out: constants whose names end in their unit. What happens at a bound stands beside it.
The bounds that client and node share are in ``sprawl.limits``.
"""

from typing import Final

# Seconds to open a connection; then the next url is tried.
CONNECT_TIMEOUT_S: Final = 5.0
# Seconds for one answer: longer than a node's own publish timeout, so that its 504 arrives first.
ANSWER_TIMEOUT_S: Final = 20.0
# Seconds for a call with all its retries, when the caller does not say.
CALL_TIMEOUT_S: Final = 30.0
# Tries of one call, the first included, each with all nodes that are not reached or not able; then the last error is raised.
TRIES_MAX: Final = 8
# Milliseconds before the second try, doubled from try to try, and their ceiling.
BACKOFF_MS: Final = 50
BACKOFF_MS_MAX: Final = 5_000
# Connections to one url that publishes share by pipelining.
SHARED_CONNECTIONS_MAX: Final = 4
# Requests without an answer on one shared connection, on average; at the bound callers wait.
PIPELINED_MAX: Final = 64
# Idle connections kept for one url; more are closed after use.
IDLE_CONNECTIONS_MAX: Final = 8
# Seconds an idle connection is trusted: below a node's keep-alive of 75 s.
IDLE_S_MAX: Final = 60.0
# Bytes of an answer that are kept in memory; more is refused.
ANSWER_BYTES_MAX: Final = 128 * 1024 * 1024
# Unanswered batches of one lane: a node remembers at least the last five of a producer.
LANE_BATCHES_MAX: Final = 5
# Bytes of records after which a producer closes a batch.
PRODUCER_BATCH_BYTES: Final = 256 * 1024
# Messages accepted and not answered, when the caller does not say; then ``on_full`` decides.
PRODUCER_IN_FLIGHT_MAX: Final = 100_000
# Milliseconds a batch waits for company.
PRODUCER_LINGER_MS: Final = 5.0
# Seconds a producer tries one batch before its deliveries fail.
PRODUCER_TIMEOUT_S: Final = 120.0
# Seconds the count of a topic's partitions is trusted.
PARTITIONS_AGE_S_MIN: Final = 1.0
PARTITIONS_AGE_S_MAX: Final = 30.0
# Time to flush producers when the client closes, its loop shuts down or the process exits.
SHUTDOWN_FLUSH_S: Final = 10.0
# Interval at which a reader checks whether a deleted topic exists again.
DELETED_POLL_S: Final = 0.5
# Publishes of a client before it asks who leads what; until then any node passes them on.
LEADERS_CALLS_MIN: Final = 16
# Seconds between two looks at who leads what, and after one of them was lost.
LEADERS_AGE_S_MAX: Final = 30.0
LEADERS_LOST_S: Final = 2.0
# Seconds for an answer of a leader that the client found by itself; then a given url is asked again, which knows whether that one lives.
LEADER_TIMEOUT_S: Final = 5.0
# Bytes of one page of a read.
PAGE_BYTES: Final = 1024 * 1024
# Seconds a following read waits at the node for its first message.
FOLLOW_WAIT_S: Final = 15.0
# Bytes that a record costs beside key, value and headers (varints, at most).
RECORD_OVERHEAD_BYTES: Final = 24
# Messages of one page of a read, as a node allows.
PAGE_MESSAGES_MAX: Final = 10_000
# Seconds a following read looks for a node before it gives up.
RECONNECT_S_MAX: Final = 300.0
# Messages that a subscription takes at once, when the caller does not say; as many are held ahead.
PREFETCH: Final = 100
# Ack ids of one request, as a node allows.
ACK_IDS_MAX: Final = 10_000
# Seconds for which the lease of a message is extended; then a handler that hangs loses it.
HOLD_S_MAX: Final = 3_600.0
# Seconds that the end of a subscription waits for answers; then leases run out by themselves.
DRAIN_S_MAX: Final = 5.0
