"""Find the mirror topics that are not being copied, for ``sprawlctl doctor``."""

from typing import Final

from msgspec import Struct

from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.responses import fetch_pages, read
from sprawl.client import Client

_ADVICE_BY_STATE: Final = {
    "failed": ("cannot be copied", "Run sprawlctl mirror status to list the errors."),
    "stopped": ("has no running copier", "Start sprawlctl mirror run, or promote the topic."),
    "disconnected": (
        "has lost contact with its source",
        "Check the source. If it is lost, run sprawlctl mirror promote --force.",
    ),
}


class _Partition(Struct):
    partition: int
    state: str
    error: str | None


class _Mirror(Struct):
    topic: str
    lag: int | None
    partitions: list[_Partition]


class _Page(Struct):
    mirrors: list[_Mirror]


async def fetch_mirror_warnings(client: Client) -> tuple[str, list[tuple[str, str, str]]]:
    """Return a summary, which is empty without mirrors, and each warning's code, detail and action."""
    mirrors: list[_Mirror] = []
    async for page in fetch_pages(client, "/v1/mirrors"):
        mirrors += read(page, _Page).mirrors
    warnings = []
    for state, (symptom, action) in _ADVICE_BY_STATE.items():
        found = [(it.topic, one) for it in mirrors for one in it.partitions if one.state == state]
        if found:
            topic, first = found[0]
            others = f" (and {len(found) - 1:,} more)" if len(found) > 1 else ""
            error = f": {escape_line(first.error)}" if first.error else ""
            detail = f"partition {first.partition} of topic {topic}{others} {symptom}{error}"
            warnings.append((f"mirror_{state}", detail, action))
    lags = [one.lag for one in mirrors if one.lag is not None]
    lag = f"{sum(lags):,}" if len(lags) == len(mirrors) else "unknown"
    return f"lag against the source: {lag}" if mirrors else "", warnings
