"""Find the schedules that cannot publish, for ``sprawlctl doctor``."""

from typing import Final
from urllib.parse import urlencode

from msgspec import Struct

from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.responses import read
from sprawl.client import Client

_NAMES_MAX: Final = 10


class _Schedule(Struct):
    name: str
    error: str | None


class _Page(Struct):
    schedules: list[_Schedule]
    next_page_token: str | None


async def describe_failing_schedules(client: Client) -> str:
    """Name the schedules with an error and the cause for the first, or return an empty string."""
    failing: list[_Schedule] = []
    query = ""
    while True:
        page = read(await client.get(f"/v1/schedules{query}"), _Page)
        failing += (one for one in page.schedules if one.error)
        if not page.next_page_token:
            break
        query = f"?{urlencode({'page_token': page.next_page_token})}"
    if not failing:
        return ""
    named = ", ".join(one.name for one in failing[1:_NAMES_MAX])
    unnamed = f" and {len(failing) - _NAMES_MAX:,} more" if len(failing) > _NAMES_MAX else ""
    others = f" (also {named}{unnamed})" if named else ""
    return escape_line(f"schedule {failing[0].name}{others} cannot publish: {failing[0].error}")
