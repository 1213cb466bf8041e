"""The table of background jobs. Their names are metric labels, so they do not change.

A job retries every error if its next step does not depend on what a failed step left behind.
Otherwise it retries only the errors that its step is written to survive, or none, and the node
recovers from its log after a restart. Jobs that revoke access also stop the node.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from sprawl.errors import SprawlError, Unavailable

RETRY: Final = (Exception,)
RETRY_EXPECTED: Final = (SprawlError,)
RETRY_UNAVAILABLE: Final = (Unavailable,)
FATAL: Final = ()


class Job(NamedTuple):
    """The failure policy of a job.

    Attributes:
        retried: The errors that are retried. Any other error stops the node.
        purpose: What the job does, for the reference and for ``sprawlctl doctor``.
        fallback: What the node does while the job fails, for the log.
        backoff_s_max: The longest backoff after a ``SprawlError``, unless the job's interval is
            longer. It bounds the delay after an outage ends.
        is_routine: Whether the job runs only every ``IDLE_JOB_INTERVAL_S`` on an idle node.
    """

    retried: tuple[type[Exception], ...]
    purpose: str
    fallback: str = ""
    backoff_s_max: float = 4
    is_routine: bool = False


def _reload(subject: str, fallback: str) -> Job:
    """Declare a job that polls a file. It does not back off, so a corrected file applies at once."""
    return Job(RETRY, f"reloads {subject}", fallback, backoff_s_max=0)


JOBS: Final[Mapping[str, Job]] = {
    "auth.jwks": _reload("the JWT keys", "keeping the known keys"),
    "auth.reload": _reload("the access rules", "keeping the previous rules"),
    "auth.users": Job(RETRY_EXPECTED, "copies the users from the coordinator", backoff_s_max=0),
    "broker.abandoned-histories": Job(
        RETRY, "deletes the empty histories of deleted subscriptions", is_routine=True
    ),
    "broker.acknowledged-retention": Job(RETRY, "deletes acknowledged messages", is_routine=True),
    "broker.activity": Job(RETRY, "samples the console's charts"),
    "broker.schedule-owners": Job(RETRY, "finds the schedules whose owner has lost its right"),
    "broker.colocation": Job(
        RETRY, "moves busy subscriptions to the leader of their partitions", is_routine=True
    ),
    "broker.creation-audit": Job(RETRY, "audits the topics that publishes create"),
    "broker.dead-letter-sources": Job(
        RETRY, "protects old and mirrored dead letters and histories"
    ),
    "broker.dead-letter-depth": Job(RETRY, "counts dead letters for metrics"),
    "broker.delay-holds": Job(
        RETRY, "resumes retention behind settled delayed messages", is_routine=True
    ),
    "broker.group-expiry": Job(RETRY, "deletes unused consumer groups and offsets"),
    "broker.group-lag": Job(RETRY, "measures the lag of consumer groups"),
    "broker.hold-backfill": Job(
        RETRY, "keeps limits from removing jobs of earlier releases", is_routine=True
    ),
    "broker.job-batches": Job(RETRY, "finds the lost members of job batches"),
    "broker.job-ids": Job(RETRY, "forgets the ids of settled jobs", is_routine=True),
    "broker.mirrors": Job(RETRY, "samples the state of mirror topics"),
    "broker.partitioner-warnings": Job(
        RETRY, "reports keys that Kafka producers misplace", is_routine=True
    ),
    "broker.record-time-retention": Job(RETRY, "applies age limits by record timestamp"),
    "broker.replies": Job(RETRY, "forwards held replies to new leaders"),
    "broker.revocations": Job(RETRY_EXPECTED, "aborts the transactions of revoked credentials"),
    "broker.time-index": Job(RETRY, "indexes record timestamps", is_routine=True),
    "broker.topic-quotas": Job(RETRY, "measures the usage of storage quotas"),
    "broker.unsettled-offsets": Job(
        RETRY, "finds the waiting jobs in the log, for retention", is_routine=True
    ),
    "broker.transaction-space": Job(
        RETRY, "aborts transactions that keep the log full", is_routine=True
    ),
    "broker.transactions": Job(RETRY, "ends orphaned transactions and deletes expired ids"),
    "cloud.audit": Job(RETRY, "looks for missing and archived segments"),
    "cloud.handover": Job(RETRY, "has the peers upload instead of a log that had corruption"),
    "cloud.inventory": Job(RETRY_EXPECTED, "compares the bucket with the log", backoff_s_max=0),
    "cloud.merge": Job(RETRY, "merges small segments"),
    "cloud.metadata": Job(
        RETRY, "uploads the metadata object", "a restore would miss recent changes"
    ),
    "cloud.outage": Job(RETRY, "finds the peers that can reach the bucket"),
    "cloud.ownership": Job(RETRY_EXPECTED, "checks the bucket's owner", backoff_s_max=0),
    "cloud.pacing": Job(RETRY, "speeds up paced uploads", backoff_s_max=0),
    "cloud.permits": Job(RETRY_EXPECTED, "commits or discards abandoned uploads", backoff_s_max=0),
    "cloud.prepare-compaction": Job(RETRY_EXPECTED, "prepares for `tier compact`", backoff_s_max=0),
    "cloud.probe": Job(RETRY_EXPECTED, "checks the connection to the bucket"),
    "cloud.read-repair": Job(RETRY, "repeats the segment replacements that a slot has missed"),
    "cloud.receipts": Job(RETRY, "uploads the receipts of transactions"),
    "cloud.reclaim": Job(RETRY_EXPECTED, "rewrites segments without removed messages"),
    "cloud.recovery-point": Job(RETRY, "advances the bucket's transaction recovery point"),
    "cloud.renewal": Job(RETRY, "rewrites control objects before a lifecycle rule expires them"),
    "cloud.replacements": Job(RETRY_EXPECTED, "finishes interrupted segment replacements"),
    "cloud.rules": Job(RETRY, "checks the bucket's lifecycle rules and Object Lock"),
    "cloud.trash": Job(RETRY, "empties the bucket's trash"),
    "cloud.upload": Job(FATAL, "uploads and drops windows"),
    "cloud.upload-requests": Job(RETRY, "asks other leaders to upload", backoff_s_max=0),
    "cluster.address": Job(RETRY, "resolves the advertised host name again"),
    "cluster.balance": Job(RETRY, "balances leaders", is_routine=True),
    "cluster.certificates": _reload("the peer certificates", "keeping the previous certificates"),
    "cluster.drop-surplus": Job(
        RETRY_UNAVAILABLE, "drops slots that have moved to other nodes", is_routine=True
    ),
    "cluster.meter": Job(RETRY, "measures the load of slots"),
    "cluster.monitor": Job(FATAL, "exchanges load reports with peers"),
    "cluster.reads": Job(FATAL, "renews the watches of remote partitions"),
    "cluster.register": Job(FATAL, "registers the node and detects its removal"),
    "cluster.replicate": Job(FATAL, "runs the timers of replication"),
    "cluster.resync": Job(FATAL, "rejoins after a start with a stale data directory"),
    "cluster.secrets": _reload("the cluster secrets", "keeping the previous secrets"),
    "cluster.seed-probe": Job(RETRY, "probes the seeds for a second cluster"),
    "delivery.expiries": Job(RETRY, "looks up when backlogs expire", is_routine=True),
    "delivery.ownership": Job(FATAL, "loads the subscriptions of newly led slots"),
    "delivery.redrive": Job(RETRY, "returns dead letters to their subscription"),
    "edge.certificate": _reload("the TLS certificate", "keeping the previous TLS certificate"),
    "edge.cursors": Job(RETRY, "repeats the cursors of WebSocket reads"),
    "edge.keep-alive": Job(RETRY, "sends heartbeats on idle streams"),
    "edge.sessions": Job(FATAL, "closes the sessions of revoked credentials"),
    "edge.tick": Job(FATAL, "runs the timers of connections and subscriptions"),
    "kafka.groups": Job(FATAL, "removes group members with revoked credentials"),
    "kafka.timeouts": Job(RETRY, "closes idle Kafka connections"),
    "links.dial": Job(RETRY, "connects to peers"),
    "links.heartbeat": Job(FATAL, "detects broken peer links"),
    "log.compact-keys": Job(RETRY_EXPECTED, "compacts topics by key"),
    "log.files": Job(FATAL, "detects deleted log files", is_routine=True),
    "log.maintenance": Job(FATAL, "applies retention and the disk size limit", is_routine=True),
    "log.oldest": Job(RETRY, "finds the time of each topic's oldest message", is_routine=True),
    "log.reclaim": Job(RETRY_UNAVAILABLE, "frees the space of dropped slots", is_routine=True),
    "log.relocate": Job(RETRY_EXPECTED, "moves the payloads of an imported log"),
    "log.scrub": Job(RETRY, "verifies the checksums of the log"),
    "log.summarize": Job(RETRY, "summarizes the indexes of the log"),
    "log.tick": Job(FATAL, "seals windows and evicts them from memory", is_routine=True),
    "node.clock": Job(FATAL, "follows the wall clock"),
    "node.heap": Job(RETRY, "returns free memory to the operating system", is_routine=True),
    "node.sample-load": Job(RETRY, "measures CPU, memory and disk use", is_routine=True),
    "predictor.capacity": Job(RETRY, "estimates the remaining capacity"),
    "predictor.forecast": Job(RETRY, "updates the load forecasts"),
    "predictor.slots": Job(RETRY, "forecasts the load of slots"),
    "predictor.thresholds": _reload("the scaling thresholds", "keeping the current thresholds"),
}
