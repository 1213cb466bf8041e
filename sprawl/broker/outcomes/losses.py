"""Describe the history records and replies that a node has recently lost, for ``sprawlctl doctor``."""

from typing import Final

from sprawl._native import Engine
from sprawl.system.clock import SECOND_NS

_REPORTED_NS: Final = 3_600 * SECOND_NS


def outcome_problems(engine: Engine, now_ns: int) -> dict[str, str]:
    """Return the details of the problems by code. Each is reported for an hour after its last loss."""
    problems = {}
    count, at_ns = engine.retention.history_evictions()
    if count and now_ns - at_ns < _REPORTED_NS:
        problems["history_evicted"] = (
            f"{count} job history records were evicted before the end of their retention since "
            "the node started, because the histories exceeded their share of the disk"
        )
    records_count, replies_count, at_ns = engine.storage.dropped_outcomes()
    if (records_count or replies_count) and now_ns - at_ns < _REPORTED_NS:
        problems["outcomes_dropped"] = (
            f"{records_count} job history records and {replies_count} replies were dropped since "
            "the node started, because they could not be stored in time"
        )
    return problems
