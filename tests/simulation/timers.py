"""Lower limits, with which background work that takes hours in production meets the workload."""

from typing import Final

from tests.support.nodes.variants.timers import set_constant

# Constants of ``sprawl.limits``.
_LIMITS: Final = {
    "CLOUD_AUDIT_INTERVAL_S": 10,
    "CLOUD_LOCAL_OUTAGE_S": 15,
    # Every day counts as over, so its segments are merged at the next pass.
    "CLOUD_MERGE_DELAY_S": -30 * 86_400,
    "CLOUD_MERGE_INTERVAL_S": 3,
    "CLOUD_RECLAIM_INTERVAL_S": 5,
    "COMPACTION_REPLICA_AGE_S": 0,
    # Raft snapshots then occur in every cluster, and a restart replays few entries.
    "CONTROL_JOURNAL_BYTES_COMPACT": 128 * 1024,
    "COVERED_KEPT_S": 0,
    "JANITOR_INTERVAL_S": 20,
    "JANITOR_LATE_S": 10,
    "JOURNAL_BYTES": 1024 * 1024,
    "LOG_RECLAIM_DELAY_S": 2,
    "REPLICA_STEP_TICKS": 5,
    "SCRUB_START_S": 10,
    "SUMMARY_INTERVAL_S": 10,
}


def shorten_timers() -> None:
    """Call this before the modules that derive values from the limits are imported."""
    for name, value in _LIMITS.items():
        set_constant(f"limits.{name}", value)
