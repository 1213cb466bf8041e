"""``sprawlctl dlq``: list and replay a subscription's dead letters.

Replay is idempotent within the topic's deduplication window. Replayed messages remain in the
dead-letter topic.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import Range, confirm, output_option, yes_options
from sprawl.cli.ctl.common.runner import with_client
from sprawl.cli.ctl.messages.message import fetch_message, get
from sprawl.cli.ctl.queues import dlq_jobs
from sprawl.client import Client, Message
from sprawl.client.codec import RepeatedHeaders
from sprawl.client.job_ids import TASK_HEADER
from sprawl.client.timestamps import format_timestamp
from sprawl.errors import Expired, InvalidRequest, NotFound
from sprawl.util.decoding import prepared
from sprawl.util.text import without_traceback

_DEAD_LETTER_HEADER_PREFIX = "dead-letter-"


class _CeleryHeaders(msgspec.Struct):
    task: str
    id: str | None = None


class _CeleryProperties(msgspec.Struct):
    body_encoding: str


class _CeleryTask(msgspec.Struct):
    """The fields that identify a payload as a task of the Celery transport."""

    headers: _CeleryHeaders
    properties: _CeleryProperties


@click.group()
def dlq() -> None:
    """Inspect, redrive and purge dead letters."""


dlq.add_command(get, "show")
for _command in (dlq_jobs.redrive, dlq_jobs.purge, dlq_jobs.status, dlq_jobs.cancel):
    dlq.add_command(_command)


@dlq.command("ls")
@click.argument("subscription")
@click.option(
    "--from", "from_", type=Range(), default="earliest", show_default=True, help="Start position."
)
@click.option("--limit", type=click.IntRange(1), default=None, help="Maximum messages to list.")
@click.option("--task", metavar="NAME", help="Only the dead letters of this task.")
@with_client
@output_option
async def ls(
    client: Client, subscription: str, from_: str, limit: int | None, task: str | None, output: str
) -> None:
    """List the dead letters of SUBSCRIPTION that were neither redriven nor purged."""
    found = [row_of(letter) async for letter in letters(client, subscription, from_, limit, task)]
    if output == "table":
        for row in found:
            if isinstance(reason := row["reason"], str):
                row["reason"] = without_traceback(reason)
    out.rows(found, output, if_empty="no dead letters")


@dlq.command("replay")
@click.argument("subscription")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option(
    "--from", "from_", type=Range(), default="earliest", show_default=True, help="Start position."
)
@click.option("--limit", type=click.IntRange(1), default=None, help="Maximum messages to replay.")
@yes_options
@with_client
@output_option
async def replay(
    client: Client,
    subscription: str,
    ids: tuple[str, ...],
    from_: str,
    limit: int | None,
    output: str,
    yes: bool,
    dry_run: bool,
) -> None:
    """Republish dead letters to their original topics.

    Replays the given IDs, or all dead letters of SUBSCRIPTION. Every subscription to those topics
    receives them; `dlq redrive` reaches only one. Repeating a replay within the deduplication
    window stores no duplicates.
    """
    if ids:
        found = await _find_letters(client, subscription, ids)
    else:
        found = [letter async for letter in letters(client, subscription, from_, limit)]
    for letter in found:
        if letter.headers.get(f"{_DEAD_LETTER_HEADER_PREFIX}subscription") != subscription:
            raise InvalidRequest(
                f"message {letter.id} is not a dead letter of subscription {subscription}",
                code="invalid_parameter",
            )
    if dry_run:
        out.rows([row_of(letter) for letter in found], output)
        return
    if found and not yes and not confirm(f"Publish {len(found)} messages again?"):
        raise click.Abort
    # Publish sequentially to preserve per-key order.
    rows = [{"letter": letter.id, **await _republish(client, letter)} for letter in found]
    out.rows(rows, output)


async def _find_letters(client: Client, subscription: str, ids: Sequence[str]) -> list[Message]:
    """Fetch dead letters by their own ids, or by any ids of their jobs."""
    found = []
    for name in ids:
        with suppress(Expired, NotFound):
            letter = await fetch_message(client, name)
            if f"{_DEAD_LETTER_HEADER_PREFIX}subscription" in letter.headers:
                found.append(letter)
                continue
        (delivery,) = (await client.explain(name, subscription=subscription)).subscriptions
        found.append(await fetch_message(client, delivery.dead_letter or name))
    return found


async def letters(
    client: Client, subscription: str, from_: str, limit: int | None, task: str | None = None
) -> AsyncIterator[Message]:
    """Yield a subscription's dead letters. Raise NotFound if the subscription does not exist."""
    count = 0
    async for letter in client.dead_letters(subscription).list(from_, task=task):
        yield letter
        count += 1
        if count == limit:
            return


def row_of(letter: Message) -> dict[str, object]:
    """Convert a dead letter to an output row."""
    headers = letter.headers
    return {
        "id": letter.id,
        "timestamp": format_timestamp(letter.timestamp_ms),
        "cause": headers.get(f"{_DEAD_LETTER_HEADER_PREFIX}cause"),
        "reason": headers.get(f"{_DEAD_LETTER_HEADER_PREFIX}reason"),
        "attempts": int(headers.get(f"{_DEAD_LETTER_HEADER_PREFIX}attempts", "0")),
        "topic": headers.get(f"{_DEAD_LETTER_HEADER_PREFIX}topic"),
        "origin": headers.get(f"{_DEAD_LETTER_HEADER_PREFIX}origin"),
        **({"task": headers[TASK_HEADER]} if TASK_HEADER in headers else _celery_fields(letter)),
    }


def _celery_fields(letter: Message) -> dict[str, object]:
    """Return the name and id of a Celery task, or no fields for any other message."""
    try:
        headers = msgspec.json.decode(letter.data, type=prepared(_CeleryTask)).headers
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return {}
    return {"task": headers.task, "task_id": headers.id}


async def _republish(client: Client, letter: Message) -> dict[str, object]:
    """Republish a message without its dead-letter headers, and return the receipt as a row."""
    pairs = [
        (name.decode(errors="replace"), value)
        for name, value in letter.header_list
        if not name.startswith(_DEAD_LETTER_HEADER_PREFIX.encode())
    ]
    # A mapping cannot hold repeated names or null values.
    plain = {name: value for name, value in pairs if value is not None}
    receipt = await client.publish(
        letter.headers[f"{_DEAD_LETTER_HEADER_PREFIX}topic"],
        None if letter.is_tombstone else letter.data,
        key=letter.key,
        headers=plain if len(plain) == len(pairs) else RepeatedHeaders(pairs),
        content_type=letter.content_type,
        tombstone=letter.is_tombstone,
        idempotency_key=f"replay/{letter.id}",
    )
    return {"id": receipt.id, "topic": receipt.topic, "duplicate": receipt.is_duplicate}
