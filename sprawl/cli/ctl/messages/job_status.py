"""``sprawlctl message status`` and ``result``."""

from typing import Final

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.encryption import decrypt_options
from sprawl.cli.ctl.common.options import Duration, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run, with_client
from sprawl.cli.ctl.messages.explanation import attempt_rows
from sprawl.cli.ctl.messages.request import print_result
from sprawl.client import Client
from sprawl.client.encryption import Encryption
from sprawl.util.text import without_traceback

_topic_option: Final = click.option("--topic", metavar="NAME", help="Match ID only in this topic.")
_subscription_option: Final = click.option(
    "--subscription", metavar="NAME", help="Needed if several subscriptions deliver the job."
)
_FIELDS: Final = (
    "state",
    "reason",
    "attempts",
    "error",
    "progress",
    "leased_at",
    "until",
    "blocked_by",
    "dead_letter",
    "redriven",
    "redacted",
    "id",
    "publisher_id",
    "topic",
    "key",
    "subscription",
    "published",
)


@click.command()
@click.argument("name", metavar="ID")
@_topic_option
@_subscription_option
@with_client
@output_option
async def status(
    client: Client, name: str, topic: str | None, subscription: str | None, output: str
) -> None:
    """Show a job's state, attempts and progress.

    With -o raw, it prints only the state.
    """
    found = await client.status(name, subscription=subscription, topic=topic)
    if output in {"json", "ndjson"}:
        out.record(msgspec.to_builtins(found), output)
        return
    row = {field: getattr(found, field) for field in _FIELDS} | {
        "error": found.error and without_traceback(found.error),
        "progress": found.progress_at and out.encoded(found.progress),
        "history": attempt_rows(found.history),
    }
    out.record({field: value for field, value in row.items() if value}, output)


@click.command()
@click.argument("name", metavar="ID")
@_topic_option
@_subscription_option
@click.option(
    "--timeout", type=Duration(), default="30s", show_default=True, help="Time to wait for the job."
)
@nodes_option
@decrypt_options
@output_option
def result(
    name: str,
    topic: str | None,
    subscription: str | None,
    timeout: float,
    nodes: tuple[str, ...],
    encryption: Encryption | None,
    output: str,
) -> None:
    """Wait for a job to finish, and print its result.

    Exits with status 1 if the job was dead-lettered or cancelled, and 5 if it does not finish in time.
    """
    if not timeout:
        raise click.UsageError("--timeout must be greater than 0")

    async def work() -> None:
        async with Client(nodes, encryption=encryption) as client:
            value = await client.result(
                name, timeout_s=timeout, subscription=subscription, topic=topic
            )
        print_result(value, output)

    run(work())
