"""Fetch the counters for ``sprawlctl subscription ls``, which the list endpoint does not have."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from sprawl.cli.ctl.common import output as out
from sprawl.client.retry import Retry
from sprawl.client.subscriptions import SubscriptionDetails, Subscriptions
from sprawl.errors import NotFound, SprawlError

_CONCURRENT_REQUESTS_MAX: Final = 16
# Short, so that one unavailable owner does not hold up the list.
_RETRY: Final = Retry(tries_max=3, timeout_s=5)


async def progress_rows(
    subscriptions: Subscriptions, listed: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Return a table row for each listed subscription. Counters that are unavailable are None."""
    subscriptions = subscriptions.with_retry(_RETRY)
    semaphore = asyncio.Semaphore(_CONCURRENT_REQUESTS_MAX)
    failures: list[str] = []

    async def fetch_row(summary: dict[str, Any]) -> dict[str, Any]:
        try:
            async with semaphore:
                details = await subscriptions.get(summary["name"])
        except NotFound:
            return _row(summary, "deleted", None)
        except SprawlError as error:
            failures.append(f"{summary['name']}: {error.detail}")
            return _row(summary, "unknown", None)
        return _row(summary, _state_of(details), details)

    rows = await asyncio.gather(*map(fetch_row, listed))
    if failures:
        out.print_stderr(f"warning: no counters for {len(failures)} subscription(s); {failures[0]}")
    return rows


def _state_of(details: SubscriptionDetails) -> str:
    if details.diagnosis is not None and details.diagnosis.severity == "warning":
        return details.diagnosis.code
    return "paused" if details.paused else "active"


def _row(
    summary: dict[str, Any], state: str, details: SubscriptionDetails | None
) -> dict[str, Any]:
    return {
        "name": summary["name"],
        "topics": summary["topics"],
        "state": state,
        "backlog": details and details.backlog,
        "leased": details and details.in_flight,
        "dead_letters": details and details.dead_letter_depth,
        "consumers": details and details.consumers,
        "oldest_s": details and round(details.backlog_s),
        "due": details and details.due,
    }
