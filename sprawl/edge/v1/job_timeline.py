"""Describe the entries of a job's step log."""

from typing import Final

from sprawl._hot.step_requests import describe_entry
from sprawl.broker.operations.requests.steps import ReadSteps, Timeline
from sprawl.broker.services import BrokerServices
from sprawl.edge.request.formats import rfc3339
from sprawl.edge.schemas.job_status import JobStatus
from sprawl.edge.schemas.steps import TimelinePage

_MS_NS: Final = 1_000_000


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
