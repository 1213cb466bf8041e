"""Fetch and print the warnings about subscriptions, groups and topics for ``sprawlctl doctor``."""

import time
from collections import Counter
from typing import Final
from urllib.parse import urlencode

from msgspec import Struct

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.responses import read
from sprawl.client import Client

PATH_BY_KIND: Final = {
    "subscription": "/v1/diagnoses",
    "group": "/v1/group-diagnoses",
    "topic": "/v1/topic-diagnoses",
}
_FETCH_S_MAX: Final = 20
_PRINTED_PER_CODE_MAX: Final = 10


class _Warning(Struct):
    code: str
    detail: str
    action: str
    subscription: str = ""
    group: str = ""
    topic: str = ""

    @property
    def name(self) -> str:
        return self.subscription or self.group or self.topic


class _Page(Struct):
    diagnoses: list[_Warning]
    next_page_token: str | None
    complete: bool = True


class ConsumerWarnings(Struct):
    """The warnings about one kind of object. ``omission`` says which were not checked, if any."""

    kind: str
    warnings: list[_Warning] = []
    omission: str = ""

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
                self.kind: one.name,
            }
            for one in self.warnings
        ]

    def print(self) -> None:
        """Print the first warnings of each kind, and the number of the others."""
        counts = Counter[str]()
        for one in self.warnings:
            counts[one.code] += 1
            if counts[one.code] <= _PRINTED_PER_CODE_MAX:
                heading = f"WARNING {one.code} in {self.kind} {one.name}: {one.detail}"
                out.line(f"\n{escape_line(heading)}\n  {escape_line(one.action)}")
        for code, count in counts.items():
            if (rest := count - _PRINTED_PER_CODE_MAX) > 0:
                out.line(f"\nWARNING {code} in {rest:,} more; -o ndjson lists all {self.kind}s")


async def fetch_warnings(client: Client, kind: str) -> ConsumerWarnings:
    """Read the pages of warnings for a limited time."""
    found, deadline_s = ConsumerWarnings(kind), time.monotonic() + _FETCH_S_MAX
    query = ""
    while True:
        page = read(await client.get(f"{PATH_BY_KIND[kind]}{query}"), _Page)
        found.warnings += page.diagnoses
        if not page.complete:
            found.omission = f"a node did not report its {kind}s"
        if page.next_page_token is None:
            return found
        if time.monotonic() >= deadline_s:
            found.omission = f"timed out before all {kind}s were checked"
            return found
        query = f"?{urlencode({'page_token': page.next_page_token})}"
