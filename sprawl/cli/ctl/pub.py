"""``sprawlctl pub``: publish an argument or standard input and print the receipts."""

import os
import sys

import click

from sprawl.cli.ctl import output as out
from sprawl.cli.ctl.encryption import encrypt_option
from sprawl.cli.ctl.options import WholeSeconds, nodes_option, output_option
from sprawl.cli.ctl.pub_lines import LinePublisher, receipt_row
from sprawl.cli.ctl.run import run
from sprawl.client import Client, Encryption, Outgoing
from sprawl.errors import TooLarge
from sprawl.limits import PAYLOAD_BYTES_MAX


@click.command()
@click.argument("topic")
@click.argument("payload", required=False)
@nodes_option
@click.option("--key", default=None, help="Message key. Messages with the same key stay in order.")
@click.option(
    "-H",
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    help="Message header; repeatable.",
)
@click.option("--content-type", default=None, help="Media type of the payload.")
@click.option("--ttl", type=WholeSeconds(), default=None, help="Time to live, such as 90s or 7d.")
@click.option(
    "--durability",
    type=str.lower,
    metavar="LEVEL",
    default=None,
    help="memory, disk, quorum or quorum-disk.",
)
@click.option("--id", "name", default=None, help="Idempotency key for deduplicating retries.")
@click.option(
    "--if-match",
    type=click.IntRange(0),
    default=None,
    help="Publish only if this is the last offset.",
)
@click.option("--partition", type=click.IntRange(0), default=None, help="Target partition.")
@click.option("--lines", is_flag=True, help="Publish each line of stdin as it arrives.")
@encrypt_option
@output_option
def pub(
    topic: str,
    payload: str | None,
    nodes: tuple[str, ...],
    key: str | None,
    headers: tuple[str, ...],
    content_type: str | None,
    ttl: int | None,
    durability: str | None,
    name: str | None,
    if_match: int | None,
    partition: int | None,
    lines: bool,
    encryption: Encryption | None,
    output: str,
) -> None:
    """Publish PAYLOAD (or stdin, when it is - or missing) to TOPIC."""
    fields = {field: os.fsencode(value) for field, value in map(header, headers)}
    if len(fields) < len(headers):
        raise click.UsageError("each header name may be given only once")
    raw_key = None if key is None else os.fsencode(key)
    if lines and (
        payload not in {None, "-"} or name or if_match is not None or partition is not None
    ):
        raise click.UsageError("--lines takes no payload, --id, --if-match or --partition")

    async def publish_one(data: bytes) -> int:
        async with Client(nodes, encryption=encryption) as client:
            receipt = await client.publish(
                topic,
                data,
                key=raw_key,
                headers=fields,
                content_type=content_type,
                ttl_s=ttl,
                durability=durability,
                idempotency_key=name,
                partition=partition,
                if_match=if_match,
            )
        out.record(receipt_row(receipt), output)
        return 0

    async def publish_lines() -> int:
        template = Outgoing(
            data=b"", key=raw_key, headers=fields, content_type=content_type, ttl_s=ttl
        )
        async with Client(nodes, encryption=encryption) as client:
            producer = client.producer(durability=durability)
            return await LinePublisher(producer, topic, template, output).run(sys.stdin.fileno())

    run(publish_lines() if lines else publish_one(_read_payload(payload)))


def _read_payload(argument: str | None) -> bytes:
    """Return the argument or standard input byte for byte, including any byte order mark."""
    if argument is not None and argument != "-":
        return os.fsencode(argument)
    data = sys.stdin.buffer.read(PAYLOAD_BYTES_MAX + 1)
    if len(data) > PAYLOAD_BYTES_MAX:
        raise TooLarge(
            f"input exceeds the message limit of {PAYLOAD_BYTES_MAX} bytes; "
            "use --lines to publish each line as a message"
        )
    return data


def header(text: str) -> tuple[str, str]:
    """Split ``NAME=VALUE``. Raise UsageError if it is malformed."""
    name, sign, value = text.partition("=")
    if not sign or not name:
        raise click.UsageError(f'header "{text}" is not NAME=VALUE')
    return name, value
