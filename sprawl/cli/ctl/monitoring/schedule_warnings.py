"""Find the schedules that cannot publish, for ``sprawlctl doctor``."""

from typing import Final

from msgspec import Struct

from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.responses import fetch_pages, read
from sprawl.client import Client

_NAMES_MAX: Final = 10


class _Schedule(Struct):
    name: str
    error: str | None


class _Page(Struct):
    schedules: list[_Schedule]


async def describe_failing_schedules(client: Client) -> str:
    """Name the schedules with an error and the cause for the first, or return an empty string."""
    failing: list[_Schedule] = []
    async for page in fetch_pages(client, "/v1/schedules"):
        failing += (one for one in read(page, _Page).schedules if one.error)
    if not failing:
        return ""
    named = ", ".join(one.name for one in failing[1:_NAMES_MAX])
    unnamed = f" and {len(failing) - _NAMES_MAX:,} more" if len(failing) > _NAMES_MAX else ""
    others = f" (also {named}{unnamed})" if named else ""
    return escape_line(f"schedule {failing[0].name}{others} cannot publish: {failing[0].error}")
