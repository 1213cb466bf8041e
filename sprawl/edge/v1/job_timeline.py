"""Describe the entries of a job's step log."""

from typing import Final, cast

import orjson

from sprawl.broker.operations.requests.steps import ReadSteps, Timeline
from sprawl.broker.services import BrokerServices
from sprawl.edge.request.formats import rfc3339
from sprawl.edge.schemas.job_status import JobStatus
from sprawl.edge.schemas.steps import StepEntry, TimelinePage
from sprawl.util.step_log import Entry

_MS_NS: Final = 1_000_000
_REFERENCE_FIELDS: Final = {
    "step": "job_batch",
    "wait": "signal",
    "received": "signal",
    "signal": "id",
}


def describe_entry(entry: Entry) -> StepEntry:
    """Return an entry that is not output."""
    found: dict[str, object] = {
        "sequence": entry.sequence,
        "kind": entry.kind,
        "name": entry.name,
        "at": rfc3339(entry.at_ms * _MS_NS),
    }
    if entry.attempt:
        found["attempt"] = entry.attempt
    if entry.value:
        found["value"] = orjson.Fragment(entry.value)
    if entry.until_ms:
        found["until"] = rfc3339(entry.until_ms * _MS_NS)
    if entry.reference and entry.kind in _REFERENCE_FIELDS:
        found[_REFERENCE_FIELDS[entry.kind]] = entry.reference
    return cast("StepEntry", found)


def describe_page(page: Timeline) -> TimelinePage:
    """Return a page of entries that are not output."""
    next_after = None if page.is_complete else page.sequence
    return {"entries": list(map(describe_entry, page.entries)), "next_after": next_after}


async def add_timeline(broker: BrokerServices, subscription: str, status: JobStatus) -> None:
    """Add a job's timeline to its status, if it has one, and say what a suspended job waits for."""
    if not broker.steps.logs.has_steps(subscription):
        return
    page = await broker.operations.run(ReadSteps(subscription, status["id"]))
    if page.entries:
        status["timeline"] = describe_page(page)
    if (wait := page.pending_wait) is not None and status["state"] == "delayed":
        awaited = f"the signal {wait.reference!r}" if wait.reference else "the end of its sleep"
        status["reason"] = f"it is suspended in {wait.name!r} until {awaited}"
        status["until"] = rfc3339(wait.until_ms * _MS_NS) if wait.until_ms else None
