"""``sprawlctl sub``: read and print messages from a topic or pattern."""

import base64
import os

import click

from sprawl.cli.ctl.common import output
from sprawl.cli.ctl.common.encryption import MessageDecoder, decrypt_options
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.options import Range, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.client import Client, LeasedMessage, Message
from sprawl.client.encryption import Encryption
from sprawl.client.timestamps import format_timestamp
from sprawl.errors import Expired, LogDamaged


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
@click.option("-e", "--end", is_flag=True, help="Exit at the current end of the topic.")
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
    end: bool,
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

    async def work() -> int:
        decoder = MessageDecoder(encryption)
        async with Client(nodes) as client:
            reader = client.read(
                topic,
                from_=from_,
                partition=partition,
                follow=not end,
                limit=limit,
                key=None if key is None else os.fsencode(key),
                on_gap="skip" if skip_gaps else "raise",
            )
            printer = Printer(output)
            try:
                async for message in reader:
                    if isinstance(decoded := decoder.decode(message), Message):
                        printer.show(decoded)
            except (Expired, LogDamaged) as error:
                raise type(error)(f"{error.detail}, or with --skip-gaps") from error
            finally:
                printer.end()
                if show_cursor:
                    click.echo(f"cursor:{reader.cursor}", err=True)
        return decoder.status

    run(work())


class Printer:
    """Prints messages incrementally. The ``json`` format produces a single array."""

    def __init__(self, form: str) -> None:
        self._form = form
        self._count = 0

    def show(self, message: Message) -> None:
        """Print one message."""
        if self._form == "json":
            output.line(("[" if not self._count else ",") + output.encoded(message_row(message)))
        else:
            show(message, self._form)
        self._count += 1

    def end(self) -> None:
        """Close the JSON array, if any."""
        if self._form == "json":
            output.line("]" if self._count else "[]")


def message_row(message: Message) -> dict[str, object]:
    """Convert a message to the JSON representation used by the HTTP API."""
    fields: dict[str, object] = {
        "id": message.id,
        "topic": message.topic,
        "partition": message.partition,
        "offset": message.offset,
        "timestamp": format_timestamp(message.timestamp_ms),
    }
    if message.key is not None:
        fields |= _text_or_base64("key", "key_base64", message.key)
    if message.raw_headers:
        fields["headers"] = {
            name.decode(errors="backslashreplace"): _header_value(value)
            for name, value in reversed(message.raw_headers)
        }
    if message.null_headers or len(dict(message.raw_headers)) < len(message.raw_headers):
        fields["header_list"] = [
            [name.decode(errors="backslashreplace"), None if data is None else _header_value(data)]
            for name, data in message.header_list
        ]
    if message.content_type is not None:
        fields["content_type"] = message.content_type
    if isinstance(message, LeasedMessage):
        fields["attempt"] = message.attempt
    if message.is_tombstone:
        fields["tombstone"] = True
    return fields | _text_or_base64("payload", "base64", message.data)


def _header_value(value: bytes) -> object:
    """Return the value as text, or as ``{"base64": ...}`` if it is not UTF-8."""
    encoded = _text_or_base64("text", "base64", value)
    return encoded.get("text", encoded)


def _text_or_base64(name: str, binary_name: str, data: bytes) -> dict[str, object]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {binary_name: base64.b64encode(data).decode()}


def show(message: Message, form: str) -> None:
    """Print one message as JSON, raw bytes or readable text."""
    if form in {"ndjson", "json"}:
        output.line(output.encoded(message_row(message)))
    elif form == "raw":
        output.print_payload(message.data)
    else:
        key = "" if message.key is None else f" {message.key.decode(errors='backslashreplace')}"
        text = message.data.decode(errors="replace")
        position = f"{message.topic}/{message.partition}@{message.offset}"
        output.line(f"[{position}{escape_line(key)}] {text}")
