"""``sprawlctl tier move``: move all messages to a lower tier, and wait until they are there."""

import asyncio
import time
from typing import Final

import click
import msgspec

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import Choice, Duration, output_option
from sprawl.cli.ctl.common.responses import list_field, read
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client
from sprawl.errors import BadAnswer, NotFound

_POLL_S: Final = 0.2
_TOPIC_POLLS_MAX: Final = 5
_PROGRESS_INTERVAL_S: Final = 2.0
_EXIT_BY_STATUS: Final = {"partial": exits.FAILED, "running": exits.TIMED_OUT}


class _Flush(msgspec.Struct):
    id: str
    state: str
    detail: str


@click.command("move")
@click.argument("topic", required=False)
@click.option("--to", type=Choice(["disk", "cloud"]), required=True, help="Target tier.")
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration(),
    default="1h",
    show_default=True,
    help="Stop waiting after this time; the upload continues.",
)
@with_client
@output_option
async def move(client: Client, topic: str | None, to: str, timeout_s: float, output: str) -> int:
    """Move the current messages of all topics to a lower tier, and wait until they are there.

    Topics share one log and cannot move separately. TOPIC, if given, only has to exist. Exit 1 if
    an open transaction blocks the upload of some partitions; they follow when it ends.
    """
    deadline_s = time.monotonic() + timeout_s
    name = await _first_topic(client) if topic is None else topic
    response = await client.post("/store/tiers", {"topic": name, "tier": to})
    if not isinstance(response, dict):
        raise BadAnswer("the response from /store/tiers is not a JSON object")
    is_scheduled = to == "cloud" and response.get("status") == "success"
    if is_scheduled and not await _wait_for_upload(client, deadline_s):
        response["status"] = "running"
    if topic is None:
        out.record({"status": response.get("status"), "tier": to, "topics": "all"}, output)
    else:
        out.record({"topic": topic} | response, output)
        print_note = out.print_stderr if output == "table" else out.print_hint
        print_note(f"note: this moves all topics, not only {topic}: they share one log")
    for blocking in response.get("blocking_transactions", ()):
        out.print_stderr(
            f"warning: transaction {blocking!r} is open, so its partitions are uploaded only "
            "after it ends; wait for it, or run: sprawlctl transaction abort ID"
        )
    return _EXIT_BY_STATUS.get(str(response.get("status")), exits.OK)


async def _first_topic(client: Client) -> str:
    """Return any topic name, which the endpoint requires."""
    for _ in range(_TOPIC_POLLS_MAX):
        if names := list_field(await client.get("/v1/topics?limit=1"), "topics"):
            return str(names[0]["name"])
        # A follower may not have received the cluster's first topic yet.
        await asyncio.sleep(_POLL_S)
    raise NotFound("there are no topics to move", code="topic_not_found")


async def _wait_for_upload(client: Client, deadline_s: float) -> bool:
    """Poll the upload and print its progress. Return False if it still runs at the deadline."""
    flush, printed, print_at_s = _Flush("", "", ""), "", time.monotonic() + _PROGRESS_INTERVAL_S
    while True:
        flush = read(await client.post("/v1/tiers/cloud:flush", {"id": flush.id}), _Flush)
        if flush.state != "running":
            return True
        if time.monotonic() >= deadline_s:
            out.print_stderr(f"the upload is still running: {out.escaped(flush.detail)}")
            return False
        if time.monotonic() >= print_at_s and flush.detail != printed:
            printed, print_at_s = flush.detail, time.monotonic() + _PROGRESS_INTERVAL_S
            out.print_stderr(out.escaped(printed))
        await asyncio.sleep(_POLL_S)
