"""The timers and limits that tests change, in named profiles."""

import sys
from dataclasses import replace
from importlib import import_module
from itertools import cycle
from typing import Final

from sprawl.system.clock import SECOND_NS

_FAST_TRASH: Final = {
    "cloud.cleanup.reclaimer._SCAN_PAUSE_FACTOR": 0,
    "cloud.commit.grace_periods.ABORTED_GRACE_S": 0,
    "limits.COMPACTION_INTERVAL_S": 3_600,
    "limits.COVERED_KEPT_S": 0,
    "limits.JANITOR_INTERVAL_S": 2,
    "limits.JANITOR_LATE_S": 2,
}
# Constants by their path below ``sprawl``.
PROFILES: Final = {
    # Reassigns an offline node's replicas after two seconds instead of five minutes.
    "fast-reassign": {"limits.REPLICA_REPLACE_TICKS": 20, "limits.REPLICA_STEP_TICKS": 1},
    # Runs the janitor every second, even after a leader change, without a grace period.
    "fast-janitor": {
        "cloud.plan.planner.JANITOR_INTERVAL_S": 1,
        "cloud.plan.planner.JANITOR_LATE_S": 1,
        "cloud.commit.grace_periods.RELEASED_GRACE_S": 0,
    },
    # Empties the bucket's trash at once, and rewrites segments on request, or else every second.
    "fast-trash": {**_FAST_TRASH, "limits.CLOUD_RECLAIM_INTERVAL_S": 3_600},
    "fast-reclaim": {**_FAST_TRASH, "limits.CLOUD_RECLAIM_INTERVAL_S": 1},
    # Steps down seconds after losing the bucket instead of a minute.
    "fast-step-down": {
        "cloud.connection.outage.CLOUD_OUTAGE_POLL_S": 1,
        "cloud.connection.outage.CLOUD_LOCAL_OUTAGE_S": 1,
    },
    # Summarizes every two windows at once.
    "small-summaries": {"limits.SUMMARY_WINDOWS_COUNT": 2, "limits.SUMMARY_INTERVAL_S": 0.2},
    # Scrubs at startup instead of after a minute.
    "scrub-at-start": {"log.recovery.scrub.SCRUB_START_S": 0},
    # Reports persistent object store faults quickly. The worker timeout tolerates CPU starvation.
    "short-cloud-timeouts": {
        "limits.COLD_TIMEOUT_S": 3,
        "limits.CLOUD_ACCESS_CHECK_TIMEOUT_S": 0.3,
        "cloud.upload.builder.CLOUD_OBJECT_TIMEOUT_S": 3,
        "cloud.connection.session.CLOUD_OPEN_TIMEOUT_S": 1,
        "cloud.plan.planner.CLOUD_RETRY_S_MAX": 1,
        "cloud.plan.planner.JANITOR_INTERVAL_S": 1,
        "worker.host.WORKER_STUCK_S": 60,
    },
    # Waits long enough for an object store error to fail startup, even on a busy machine.
    "blocking-cloud-check": {
        "limits.CLOUD_REACH_TIMEOUT_S": 60,
        "limits.CLOUD_ACCESS_CHECK_TIMEOUT_S": 60,
        "limits.CLOUD_OPEN_TIMEOUT_S": 60,
    },
    # Starts serving before the object store responds, and waits an hour for it.
    "long-cloud-timeouts": {
        "limits.COLD_TIMEOUT_S": 3_600,
        "limits.CLOUD_ACCESS_CHECK_TIMEOUT_S": 0.3,
        "cloud.connection.session.CLOUD_OPEN_TIMEOUT_S": 3_600,
    },
    # Reports each progress page for the bucket in a response of its own.
    "small-reports": {
        "cloud.commit.remainders._CHUNK_BYTES": 1,
        "cloud.commit.slot_scans._PROGRESS_PAGES_BYTES_MAX": 1,
    },
    # Packs every redrive ledger, and splits its checkpoints.
    "small-checkpoints": {
        "broker.dead_letters.redrive_runner._UNPACKED_RANGES_MAX": 0,
        "broker.dead_letters.redrive_store._PART_BYTES_MAX": 100,
    },
    # Has tables that a few requests fill.
    "small-tables": {
        "limits.SUBSCRIPTIONS_MAX": 20,
        "limits.SCHEDULES_MAX": 20,
        "limits.SCHEDULES_PER_CREDENTIAL_MAX": 10,
    },
    # Remembers 100 keys of HTTP transactions per credential.
    "few-transaction-keys": {
        "limits.HTTP_TRANSACTION_KEYS_MAX": 100,
    },
    # Remembers about 12,000 idempotency keys with a disk limit of 64 MiB.
    "few-keys": {"limits.DEDUP_DISK_PERCENT": 1},
    # An HTTP transaction waits for an earlier open one for longer than any test.
    "patient-transactions": {"limits.HTTP_TRANSACTION_READABLE_WAIT_S": 600},
    # Reads one page per request when it searches the bucket for an idempotency key.
    "short-key-scan": {"limits.KEY_SCAN_S_MAX": 0},
    # Warns about a stuck subscription after two seconds, and lists the warnings in short pages.
    "fast-diagnosis": {"limits.DIAGNOSIS_STALL_S": 2, "limits.DIAGNOSIS_PAGE_S": 0},
    # Warns about missing peers after one second instead of thirty.
    "lonely": {"cluster.membership.joining.discovery._NO_PEERS_WARNING_S": 1},
}
_STALL_S: Final = 10


def apply_profile(name: str) -> None:
    """Set the timers of one profile in this process."""
    for path, value in PROFILES[name].items():
        set_constant(path, value)


def tolerate_stalls() -> None:
    """Lengthen failure detection, so that a busy machine causes no election."""
    from sprawl.cluster.control.engine import Timing
    from sprawl.cluster.gossip import driver

    raft = Timing(election_min_s=_STALL_S, election_max_s=2 * _STALL_S, fallback_s=_STALL_S)
    set_constant("cluster.control.consensus.Timing", lambda: raft)
    stall_ns = _STALL_S * SECOND_NS
    for name in ("LAN", "LOCAL"):
        gossip = replace(
            getattr(driver, name), suspicion_min_ns=stall_ns, suspicion_max_ns=2 * stall_ns
        )
        set_constant(f"cluster.gossip.driver.{name}", gossip)
    _reduce_link_heartbeats()
    set_constant("limits.DISK_STUCK_S", _STALL_S)


def _reduce_link_heartbeats() -> None:
    """Skip most heartbeats. A longer interval would also delay the load reports."""
    from sprawl.cluster.links.links import Links
    from sprawl.limits import LINK_HEARTBEAT_S, LINK_UNACKED_HEARTBEATS_MAX

    send = Links.heartbeat
    turns = cycle(range(round(_STALL_S / LINK_UNACKED_HEARTBEATS_MAX / LINK_HEARTBEAT_S)))

    def heartbeat(self: Links, *, is_late: bool = False) -> None:
        if next(turns) == 0:
            send(self, is_late=is_late)

    Links.heartbeat = heartbeat  # type: ignore[method-assign]


def set_constant(path: str, value: object) -> None:
    """Replace an existing constant. A limit is also replaced wherever it was already imported."""
    module_name, _, name = path.rpartition(".")
    owner = import_module(f"sprawl.{module_name}")
    original = getattr(owner, name)
    setattr(owner, name, value)
    if module_name == "limits":
        for imported_name, module in list(sys.modules.items()):
            if imported_name.startswith("sprawl.") and vars(module).get(name) is original:
                setattr(module, name, value)
