"""``sprawlctl subscription messages``, ``retry`` and ``workers``: manage unsettled messages."""

import json
from typing import Any, Final
from urllib.parse import urlencode

import click
from msgspec import Struct

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import output_option
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import with_client
from sprawl.cli.ctl.queues.subscription_table import STATES
from sprawl.client import Client
from sprawl.client.subscriptions import path_of

_PAGE_MAX: Final = 1_000
_MESSAGE_COLUMNS: Final = (
    "key",
    "state",
    "attempts",
    "until",
    "blocked_by",
    "last_error",
    "payload",
)
_CELL_CHARACTERS_MAX: Final = 60
_WORKER_COLUMNS: Final = ("name", "address", "state", "leased", "last_seen")


class _MessagePage(Struct):
    messages: list[dict[str, Any]]
    next_page_token: str | None
    complete: bool


class _Workers(Struct):
    workers: list[dict[str, Any]]
    complete: bool


@click.command("messages")
@click.argument("name")
@click.option(
    "--state",
    type=click.Choice([*STATES, "acknowledged", "cancelled", "all"]),
    help="List the jobs in this state. Finished ones come from the history.",
)
@click.option("--key", help="List the jobs with this key, including finished ones.")
@click.option("--task", metavar="NAME", help="List only the jobs of this task.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=100,
    show_default=True,
    help="Maximum number of messages.",
)
@with_client
@output_option
async def messages(
    client: Client,
    name: str,
    state: str | None,
    key: str | None,
    task: str | None,
    limit: int,
    output: str,
) -> None:
    """List a subscription's jobs with their payloads, attempts and last errors.

    Without --state or --key, it lists the unsettled ones. UNTIL is when a delayed message is due, or
    when a lease expires. A stopping job was cancelled while it ran. JOB_ID is the id of a redriven
    copy's original.
    """
    found: list[dict[str, Any]] = []
    token: str | None = ""
    is_complete = True
    while token is not None and len(found) < limit:
        query = {
            "state": state,
            "key": key,
            "task": task,
            "limit": min(limit - len(found), _PAGE_MAX),
            "page_token": token,
        }
        given = urlencode(
            {field: value for field, value in query.items() if value}, errors="replace"
        )
        page = read(await client.get(f"{path_of(name)}/messages?{given}"), _MessagePage)
        found += page.messages
        token, is_complete = page.next_page_token, is_complete and page.complete
    if output == "table":
        has_progress = any(one.get("progress_at") for one in found)
        has_copies = any(one.get("job_id", one["id"]) != one["id"] for one in found)
        columns = (
            "id",
            *["task"] * any(one.get("task") for one in found),
            *_MESSAGE_COLUMNS,
            *["progress"] * has_progress,
            *["job_id"] * has_copies,
            *(name for name in ("publisher_id", "ended") if any(one.get(name) for one in found)),
        )
        found = _select(list(map(_table_row, found)), columns)
    kind = "matching" if key or task or state == "all" else state or "unsettled"
    out.rows(found, output, if_empty=f"no {kind} messages")
    if token is not None:
        out.print_stderr(f"stopped at --limit {limit}; there may be more messages")
    if not is_complete:
        out.print_stderr("warning: blocked messages may be missing just after a crash")


@click.command("retry")
@click.argument("name")
@with_client
@output_option
async def retry(client: Client, name: str, output: str) -> None:
    """Retry all failed messages now, without waiting for their backoff.

    For dead letters, use dlq redrive.
    """
    out.record(read(await client.post(f"{path_of(name)}:retry", {}), dict[str, Any]), output)


@click.command("workers")
@click.argument("name")
@with_client
@output_option
async def workers(client: Client, name: str, output: str) -> None:
    """List a subscription's workers and the oldest messages that each one holds."""
    found = read(await client.get(f"{path_of(name)}/workers"), _Workers)
    if not found.complete:
        out.print_stderr("warning: a partition leader did not report its leases")
    if output != "table":
        out.rows(found.workers, output)
        return
    out.rows(_select(found.workers, _WORKER_COLUMNS), output, if_empty="no workers")
    held = [
        {"worker": worker["name"], **message}
        for worker in found.workers
        for message in worker["messages"]
    ]
    if held:
        out.line("\nmessages:")
        out.rows(held, output)


def _table_row(message: dict[str, Any]) -> dict[str, Any]:
    progress = None
    if message.get("progress_at"):
        progress = _truncate(json.dumps(message["progress"], ensure_ascii=False))
    state = "stopping" if message.get("stopping") else message["state"]
    return message | {"state": state, "payload": _format_payload(message), "progress": progress}


def _format_payload(message: dict[str, Any]) -> str | None:
    if "preview_base64" in message:
        return f"({message['payload_bytes']} bytes, binary)"
    return _truncate(message.get("preview", "")) or None


def _truncate(text: str) -> str:
    return f"{text[:_CELL_CHARACTERS_MAX]}…" if len(text) > _CELL_CHARACTERS_MAX else text


def _select(rows: list[dict[str, Any]], columns: tuple[str, ...]) -> list[dict[str, Any]]:
    return [{column: row.get(column) for column in columns} for row in rows]
