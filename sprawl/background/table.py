"""The table of background tasks. Their names are metric labels, so they do not change.

A task retries every error if its next step does not depend on what a failed step left behind.
Otherwise it retries only the errors that its step is written to survive, or none, and the node
recovers from its log after a restart. Tasks that revoke access also stop the node.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from sprawl.errors import SprawlError, Unavailable

RETRY: Final = (Exception,)
RETRY_EXPECTED: Final = (SprawlError,)
RETRY_UNAVAILABLE: Final = (Unavailable,)
FATAL: Final = ()


class Policy(NamedTuple):
    """The failure policy of a task.

    Attributes:
        retried: The errors that are retried. Any other error stops the node.
        purpose: What the task does, for the reference and for ``sprawlctl doctor``.
        fallback: What the node does while the task fails, for the log.
        backoff_s_max: The longest backoff after a ``SprawlError``, unless the task's interval is
            longer. It bounds the delay after an outage ends.
        is_routine: Whether the task runs only every ``IDLE_TASK_INTERVAL_S`` on an idle node.
    """

    retried: tuple[type[Exception], ...]
    purpose: str
    fallback: str = ""
    backoff_s_max: float = 4
    is_routine: bool = False


def _reload(subject: str, fallback: str) -> Policy:
    """Declare a task that polls a file. It does not back off, so a corrected file applies at once."""
    return Policy(RETRY, f"reloads {subject}", fallback, backoff_s_max=0)


TASKS: Final[Mapping[str, Policy]] = {
    "auth.jwks": _reload("the JWT keys", "keeping the known keys"),
    "auth.reload": _reload("the access rules", "keeping the previous rules"),
    "auth.users": Policy(RETRY_EXPECTED, "copies the users from the coordinator", backoff_s_max=0),
    "broker.abandoned-histories": Policy(
        RETRY, "deletes the empty histories of deleted subscriptions", is_routine=True
    ),
    "broker.acknowledged-retention": Policy(
        RETRY, "deletes acknowledged messages", is_routine=True
    ),
    "broker.activity": Policy(RETRY, "samples the console's charts"),
    "broker.schedule-owners": Policy(RETRY, "finds the schedules whose owner has lost its right"),
    "broker.colocation": Policy(
        RETRY, "moves busy subscriptions to the leader of their partitions", is_routine=True
    ),
    "broker.creation-audit": Policy(RETRY, "audits the topics that publishes create"),
    "broker.dead-letter-sources": Policy(
        RETRY, "protects old and mirrored dead letters and histories"
    ),
    "broker.dead-letter-depth": Policy(RETRY, "counts dead letters for metrics"),
    "broker.delay-holds": Policy(
        RETRY, "resumes retention behind settled delayed messages", is_routine=True
    ),
    "broker.group-expiry": Policy(RETRY, "deletes unused consumer groups and offsets"),
    "broker.group-lag": Policy(RETRY, "measures the lag of consumer groups"),
    "broker.hold-backfill": Policy(
        RETRY, "keeps limits from removing jobs of earlier releases", is_routine=True
    ),
    "broker.job-batches": Policy(RETRY, "finds the lost members of job batches"),
    "broker.job-ids": Policy(RETRY, "forgets the ids of settled jobs", is_routine=True),
    "broker.mirrors": Policy(RETRY, "samples the state of mirror topics"),
    "broker.partitioner-warnings": Policy(
        RETRY, "reports keys that Kafka producers misplace", is_routine=True
    ),
    "broker.record-time-retention": Policy(RETRY, "applies age limits by record timestamp"),
    "broker.replies": Policy(RETRY, "forwards held replies to new leaders"),
    "broker.revocations": Policy(RETRY_EXPECTED, "aborts the transactions of revoked credentials"),
    "broker.steps": Policy(RETRY, "removes the steps of finished jobs", is_routine=True),
    "broker.time-index": Policy(RETRY, "indexes record timestamps", is_routine=True),
    "broker.topic-quotas": Policy(RETRY, "measures the usage of storage quotas"),
    "broker.unsettled-offsets": Policy(
        RETRY, "finds the waiting jobs in the log, for retention", is_routine=True
    ),
    "broker.transaction-space": Policy(
        RETRY, "aborts transactions that keep the log full", is_routine=True
    ),
    "broker.transactions": Policy(RETRY, "ends orphaned transactions and deletes expired ids"),
    "cloud.audit": Policy(RETRY, "looks for missing and archived segments"),
    "cloud.handover": Policy(RETRY, "has the peers upload instead of a log that had corruption"),
    "cloud.inventory": Policy(RETRY_EXPECTED, "compares the bucket with the log", backoff_s_max=0),
    "cloud.merge": Policy(RETRY, "merges small segments"),
    "cloud.metadata": Policy(
        RETRY, "uploads the metadata object", "a restore would miss recent changes"
    ),
    "cloud.outage": Policy(RETRY, "finds the peers that can reach the bucket"),
    "cloud.ownership": Policy(RETRY_EXPECTED, "checks the bucket's owner", backoff_s_max=0),
    "cloud.pacing": Policy(RETRY, "speeds up paced uploads", backoff_s_max=0),
    "cloud.permits": Policy(
        RETRY_EXPECTED, "commits or discards abandoned uploads", backoff_s_max=0
    ),
    "cloud.prepare-compaction": Policy(
        RETRY_EXPECTED, "prepares for `tier compact`", backoff_s_max=0
    ),
    "cloud.probe": Policy(RETRY_EXPECTED, "checks the connection to the bucket"),
    "cloud.read-repair": Policy(RETRY, "repeats the segment replacements that a slot has missed"),
    "cloud.receipts": Policy(RETRY, "uploads the receipts of transactions"),
    "cloud.reclaim": Policy(RETRY_EXPECTED, "rewrites segments without removed messages"),
    "cloud.recovery-point": Policy(RETRY, "advances the bucket's transaction recovery point"),
    "cloud.renewal": Policy(RETRY, "rewrites control objects before a lifecycle rule expires them"),
    "cloud.replacements": Policy(RETRY_EXPECTED, "finishes interrupted segment replacements"),
    "cloud.rules": Policy(RETRY, "checks the bucket's lifecycle rules and Object Lock"),
    "cloud.trash": Policy(RETRY, "empties the bucket's trash"),
    "cloud.upload": Policy(FATAL, "uploads and drops windows"),
    "cloud.upload-requests": Policy(RETRY, "asks other leaders to upload", backoff_s_max=0),
    "cluster.address": Policy(RETRY, "resolves the advertised host name again"),
    "cluster.balance": Policy(RETRY, "balances leaders", is_routine=True),
    "cluster.certificates": _reload("the peer certificates", "keeping the previous certificates"),
    "cluster.drop-surplus": Policy(
        RETRY_UNAVAILABLE, "drops slots that have moved to other nodes", is_routine=True
    ),
    "cluster.meter": Policy(RETRY, "measures the load of slots"),
    "cluster.monitor": Policy(FATAL, "exchanges load reports with peers"),
    "cluster.reads": Policy(FATAL, "renews the watches of remote partitions"),
    "cluster.register": Policy(FATAL, "registers the node and detects its removal"),
    "cluster.replicate": Policy(FATAL, "runs the timers of replication"),
    "cluster.resync": Policy(FATAL, "rejoins after a start with a stale data directory"),
    "cluster.secrets": _reload("the cluster secrets", "keeping the previous secrets"),
    "cluster.seed-probe": Policy(RETRY, "probes the seeds for a second cluster"),
    "delivery.expiries": Policy(RETRY, "looks up when backlogs expire", is_routine=True),
    "delivery.ownership": Policy(FATAL, "loads the subscriptions of newly led slots"),
    "delivery.redrive": Policy(RETRY, "returns dead letters to their subscription"),
    "edge.certificate": _reload("the TLS certificate", "keeping the previous TLS certificate"),
    "edge.cursors": Policy(RETRY, "repeats the cursors of WebSocket reads"),
    "edge.keep-alive": Policy(RETRY, "sends heartbeats on idle streams"),
    "edge.sessions": Policy(FATAL, "closes the sessions of revoked credentials"),
    "edge.tick": Policy(FATAL, "runs the timers of connections and subscriptions"),
    "kafka.groups": Policy(FATAL, "removes group members with revoked credentials"),
    "kafka.timeouts": Policy(RETRY, "closes idle Kafka connections"),
    "links.dial": Policy(RETRY, "connects to peers"),
    "links.heartbeat": Policy(FATAL, "detects broken peer links"),
    "log.compact-keys": Policy(RETRY_EXPECTED, "compacts topics by key"),
    "log.files": Policy(FATAL, "detects deleted log files", is_routine=True),
    "log.maintenance": Policy(FATAL, "applies retention and the disk size limit", is_routine=True),
    "log.oldest": Policy(RETRY, "finds the time of each topic's oldest message", is_routine=True),
    "log.reclaim": Policy(RETRY_UNAVAILABLE, "frees the space of dropped slots", is_routine=True),
    "log.relocate": Policy(RETRY_EXPECTED, "moves the payloads of an imported log"),
    "log.scrub": Policy(RETRY, "verifies the checksums of the log"),
    "log.summarize": Policy(RETRY, "summarizes the indexes of the log"),
    "log.tick": Policy(FATAL, "seals windows and evicts them from memory", is_routine=True),
    "node.clock": Policy(FATAL, "follows the wall clock"),
    "node.heap": Policy(RETRY, "returns free memory to the operating system", is_routine=True),
    "node.sample-load": Policy(RETRY, "measures CPU, memory and disk use", is_routine=True),
    "predictor.capacity": Policy(RETRY, "estimates the remaining capacity"),
    "predictor.forecast": Policy(RETRY, "updates the load forecasts"),
    "predictor.slots": Policy(RETRY, "forecasts the load of slots"),
    "predictor.thresholds": _reload("the scaling thresholds", "keeping the current thresholds"),
}
