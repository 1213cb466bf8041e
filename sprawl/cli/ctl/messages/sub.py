"""``sprawlctl sub``: read and print messages from a topic or pattern."""

import asyncio
import os
import sys
from collections.abc import Callable
from typing import Final

import click

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.encryption import MessageDecoder, decrypt_options
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.options import Range, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.messages.last_messages import find_last, read_batch, split_batches
from sprawl.cli.ctl.messages.message_json import message_row
from sprawl.client import Client, Message
from sprawl.client.encryption import Encryption
from sprawl.client.reader import WAIT_HINT, Reader
from sprawl.errors import Expired, LogDamaged, NotFound

_TOPIC_POLL_S: Final = 0.25


@click.command()
@click.argument("topic")
@nodes_option
@click.option(
    "--from",
    "from_",
    type=Range(),
    default="latest",
    show_default=True,
    help="earliest, latest, offset:N, -10m, @2026-01-01T00:00:00Z or cursor:C.",
)
@click.option(
    "--last",
    type=click.IntRange(1, 1_000_000),
    help="Start with this many of the newest messages, counted across partitions.",
)
@click.option("-e", "--end", is_flag=True, help="Exit at the current end of the topic.")
@click.option(
    "--wait/--no-wait",
    default=None,
    help="If the topic does not exist, wait for it.  [default: on a terminal, without --end]",
)
@click.option(
    "--limit", "--count", type=click.IntRange(1), default=None, help="Maximum messages to read."
)
@click.option("--partition", type=click.IntRange(0), default=None, help="Read only this partition.")
@click.option("--key", default=None, help="Read only messages with this key.")
@click.option(
    "--skip-gaps",
    is_flag=True,
    help="Continue past expired or lost messages, and follow a topic that is deleted and "
    "recreated. By default the command reports these and exits with an error.",
)
@click.option("--show-cursor", is_flag=True, help="Write the cursor to stderr at the end.")
@decrypt_options
@output_option
def sub(
    topic: str,
    nodes: tuple[str, ...],
    from_: str,
    last: int | None,
    end: bool,
    wait: bool | None,
    limit: int | None,
    partition: int | None,
    key: str | None,
    skip_gaps: bool,
    show_cursor: bool,
    encryption: Encryption | None,
    output: str,
) -> None:
    """Read and print messages from TOPIC.

    TOPIC may be a pattern: * matches one token and > matches the remaining tokens.
    """
    if last and (from_ != "latest" or limit):
        raise click.UsageError(
            "--last takes no --from or --limit; use --end to exit after the messages"
        )
    raw_key = None if key is None else os.fsencode(key)
    waits = (sys.stdout.isatty() and not end) if wait is None else wait

    async def work() -> int:
        decoder, printer = MessageDecoder(encryption), Printer(output)
        async with Client(nodes) as client:

            def read(start: str) -> Reader:
                reader = client.read(
                    topic,
                    from_=start,
                    partition=partition,
                    follow=not end,
                    limit=limit,
                    key=raw_key,
                    on_gap="skip" if skip_gaps else "raise",
                )
                return reader.include_times() if output in {"json", "ndjson"} else reader

            def print_message(message: Message) -> None:
                if isinstance(decoded := decoder.decode(message), Message):
                    printer.show(decoded)

            async def print_last(cursor: str, count: int) -> None:
                positions, with_gaps = await find_last(client, topic, cursor, count, raw_key)
                if with_gaps and not skip_gaps:
                    out.print_stderr(f"warning: skipped lost offsets in {', '.join(with_gaps)}")
                unread_count = len(positions)
                for batch in split_batches(positions):
                    for message in await read_batch(client, batch, raw_key):
                        print_message(message)
                        unread_count -= 1
                if unread_count and not skip_gaps:
                    out.print_stderr(
                        f"warning: {unread_count} message(s) were removed during the read"
                    )

            reader = read(from_)
            try:
                if (missing := await _start(reader)) is None:
                    if last:
                        await print_last(reader.cursor, last)
                    elif from_ == "latest" and not end:
                        out.print_hint(
                            "waiting for new messages; --last 20 or --from earliest reads stored ones"
                        )
                elif waits:
                    out.print_stderr(f"topic {topic} does not exist yet; waiting for it")
                    reader = await _wait_for_topic(read, "earliest" if from_ == "latest" else from_)
                else:
                    raise NotFound(
                        f"{missing.detail.removesuffix(WAIT_HINT)}; use --wait to wait for it",
                        code=missing.code,
                    )
                async for message in reader:
                    print_message(message)
            except (Expired, LogDamaged) as error:
                raise type(error)(f"{error.detail}, or with --skip-gaps") from error
            finally:
                printer.end()
                if show_cursor:
                    click.echo(f"cursor:{reader.cursor}", err=True)
        if not printer.count and not show_cursor and decoder.status == exits.OK:
            _explain_empty_read(
                topic,
                "earliest" if last else from_,
                is_filtered=key is not None or partition is not None,
            )
        return decoder.status

    run(work())


async def _start(reader: Reader) -> NotFound | None:
    """Start a reader. Return the error if its topic does not exist."""
    try:
        await reader.start()
    except NotFound as error:
        if error.code != "topic_not_found":
            raise
        await reader.aclose()
        return error
    return None


async def _wait_for_topic(read: Callable[[str], Reader], start: str) -> Reader:
    while await _start(reader := read(start)) is not None:  # noqa: ASYNC110 - polls the node
        await asyncio.sleep(_TOPIC_POLL_S)
    return reader


def _explain_empty_read(topic: str, start: str, *, is_filtered: bool) -> None:
    if start == "latest":
        # This is almost always a mistake, so scripts get the note too.
        out.print_stderr(
            f"no messages: the read started at the end of {topic}, where --end stops it; "
            "add --from earliest or --last 20"
        )
    else:
        out.print_hint(f"no {'matching ' if is_filtered else ''}messages in {topic} from {start}")


class Printer:
    """Prints messages incrementally. The ``json`` format produces a single array."""

    def __init__(self, form: str) -> None:
        self._form = form
        self.count = 0

    def show(self, message: Message) -> None:
        """Print one message."""
        if self._form == "json":
            out.line(("[" if not self.count else ",") + out.encoded(message_row(message)))
        else:
            show(message, self._form)
        self.count += 1

    def end(self) -> None:
        """Close the JSON array, if any."""
        if self._form == "json":
            out.line("]" if self.count else "[]")


def show(message: Message, form: str) -> None:
    """Print one message as JSON, raw bytes or readable text."""
    if form in {"ndjson", "json"}:
        out.line(out.encoded(message_row(message)))
    elif form == "raw":
        out.print_payload(message.data)
    else:
        key = "" if message.key is None else f" {message.key.decode(errors='backslashreplace')}"
        text = message.data.decode(errors="replace")
        position = f"{message.topic}/{message.partition}@{message.offset}"
        out.line(f"[{position}{escape_line(key)}] {text}")
