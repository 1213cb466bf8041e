"""``sprawlctl request``: publish a message and print a worker's reply."""

import os
from base64 import b64encode

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.encryption import encrypt_and_decrypt_options
from sprawl.cli.ctl.common.options import Duration, WholeSeconds, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.messages.pub import header_option, read_payload, unique_headers
from sprawl.client import Client
from sprawl.client.encryption import Encryption
from sprawl.errors import Timeout


@click.command()
@click.argument("topic")
@click.argument("payload", required=False)
@nodes_option
@click.option("--key", help="Message key. Messages with the same key stay in order.")
@header_option
@click.option("--content-type", help="Media type of the payload.")
@click.option("--ttl", type=WholeSeconds(), help="Time to live, such as 90s or 7d.")
@click.option(
    "--timeout", type=Duration(), default="30s", show_default=True, help="Time to wait for a reply."
)
@encrypt_and_decrypt_options
@output_option
def request(
    topic: str,
    payload: str | None,
    nodes: tuple[str, ...],
    key: str | None,
    headers: tuple[str, ...],
    content_type: str | None,
    ttl: int | None,
    timeout: float,
    encryption: Encryption | None,
    output: str,
) -> None:
    """Publish PAYLOAD (or stdin) to TOPIC and print the worker's reply.

    Exits with status 1 if the handler fails, and 5 if no reply arrives in time.
    """
    if not timeout:
        raise click.UsageError("--timeout must be greater than 0")
    fields = {name: os.fsencode(value) for name, value in unique_headers(headers).items()}
    data = read_payload(payload)

    async def work() -> None:
        async with Client(nodes, encryption=encryption) as client:
            try:
                result = await client.request(
                    topic,
                    data,
                    key=None if key is None else os.fsencode(key),
                    headers=fields,
                    content_type=content_type,
                    ttl_s=ttl,
                    timeout_s=timeout,
                )
            except Timeout as error:
                if (message_id := error.members.get("id")) is None:
                    raise
                advice = f"`sprawlctl message cancel {message_id}` withdraws it"
                raise Timeout(f"{error.detail}; {advice}") from error
        print_result(result, output)

    run(work())


def print_result(result: object, output: str) -> None:
    """Print the reply as in the HTTP API for the JSON formats, and otherwise only its value."""
    if output in {"json", "ndjson"}:
        reply = (
            {"base64": b64encode(result).decode()}
            if isinstance(result, bytes)
            else {"json": result}
        )
        out.record(reply, output)
    elif not isinstance(result, bytes | str):
        out.line(out.encoded(result))
    else:
        data = result if isinstance(result, bytes) else result.encode(errors="backslashreplace")
        if output == "raw":
            out.print_payload(data)
        else:
            out.line(data.decode(errors="replace"))
