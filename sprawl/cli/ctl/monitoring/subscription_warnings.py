"""Fetch and print the warnings about subscriptions for ``sprawlctl doctor``."""

import time
from collections import Counter
from typing import Final
from urllib.parse import urlencode

from msgspec import Struct

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.responses import read
from sprawl.client import Client

_FETCH_S_MAX: Final = 20
_PRINTED_PER_CODE_MAX: Final = 10


class _Warning(Struct):
    subscription: str
    code: str
    detail: str
    action: str


class _Page(Struct):
    diagnoses: list[_Warning]
    next_page_token: str | None
    complete: bool


class SubscriptionWarnings(Struct):
    """A cluster's warnings. ``omission`` says which subscriptions were not checked, if any."""

    warnings: list[_Warning] = []
    omission: str = ""
    is_fetched: bool = False

    def summarize(self) -> tuple[str, str]:
        """Return the status and the detail of the check."""
        codes = ", ".join(dict.fromkeys(one.code for one in self.warnings))
        status = "warning" if codes else "unknown" if self.omission else "ok"
        return status, "; ".join(filter(None, (codes, self.omission)))

    def rows(self) -> list[dict[str, object]]:
        """Return a row per warning, for the JSON formats."""
        return [
            {
                "node": None,
                "check": one.code,
                "status": "warning",
                "detail": one.detail,
                "action": one.action,
                "subscription": one.subscription,
            }
            for one in self.warnings
        ]

    def print(self) -> None:
        """Print the first warnings of each kind, and the number of the others."""
        counts = Counter[str]()
        for one in self.warnings:
            counts[one.code] += 1
            if counts[one.code] <= _PRINTED_PER_CODE_MAX:
                heading = f"WARNING {one.code} in subscription {one.subscription}: {one.detail}"
                out.line(f"\n{escape_line(heading)}\n  {escape_line(one.action)}")
        for code, count in counts.items():
            if (rest := count - _PRINTED_PER_CODE_MAX) > 0:
                out.line(f"\nWARNING {code} in {rest:,} more; -o ndjson lists all subscriptions")


async def fetch_warnings(client: Client) -> SubscriptionWarnings:
    """Read the pages of ``/v1/diagnoses`` for a limited time."""
    found, deadline_s = SubscriptionWarnings(is_fetched=True), time.monotonic() + _FETCH_S_MAX
    query = ""
    while True:
        page = read(await client.get(f"/v1/diagnoses{query}"), _Page)
        found.warnings += page.diagnoses
        if not page.complete:
            found.omission = "a node did not report its subscriptions"
        if page.next_page_token is None:
            return found
        if time.monotonic() >= deadline_s:
            found.omission = f"timed out; names after {page.next_page_token} were not checked"
            return found
        query = f"?{urlencode({'page_token': page.next_page_token})}"
