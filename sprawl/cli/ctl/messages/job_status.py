"""``sprawlctl message status``, ``wait`` and ``result``."""

from typing import Final

import click
import msgspec

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.encryption import decrypt_options
from sprawl.cli.ctl.common.options import Duration, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run, with_client
from sprawl.cli.ctl.messages.explanation import attempt_rows, timeline_rows
from sprawl.cli.ctl.messages.request import print_result
from sprawl.client import Client
from sprawl.client.encryption import Encryption
from sprawl.client.job_status import JobStatus
from sprawl.util.text import without_traceback

topic_option: Final = click.option("--topic", metavar="NAME", help="Match ID only in this topic.")
subscription_option: Final = click.option(
    "--subscription", metavar="NAME", help="Needed if several subscriptions deliver the job."
)
_timeout_option: Final = click.option(
    "--timeout",
    "timeout_s",
    type=Duration(),
    default="30s",
    show_default=True,
    help="Time to wait for the job.",
)
_FIELDS: Final = (
    "state",
    "task",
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
@topic_option
@subscription_option
@with_client
@output_option
async def status(
    client: Client, name: str, topic: str | None, subscription: str | None, output: str
) -> None:
    """Show a job's state, attempts, progress and timeline.

    With -o raw, it prints only the state.
    """
    _print_status(await client.status(name, subscription=subscription, topic=topic), output)


@click.command()
@click.argument("name", metavar="ID")
@topic_option
@subscription_option
@_timeout_option
@with_client
@output_option
async def wait(
    client: Client,
    name: str,
    topic: str | None,
    subscription: str | None,
    timeout_s: float,
    output: str,
) -> int:
    """Wait for a job to finish, and show its status.

    Exits with status 1 unless the job was acknowledged without an error, and 5 if it does not finish in time.
    """
    _check_timeout(timeout_s)
    found = await client.wait(name, timeout_s=timeout_s, subscription=subscription, topic=topic)
    _print_status(found, output)
    return exits.OK if found.state == "acknowledged" and not found.error else exits.FAILED


def _check_timeout(timeout_s: float) -> None:
    if not timeout_s:
        raise click.UsageError("--timeout must be greater than 0")


def _print_status(found: JobStatus, output: str) -> None:
    if output in {"json", "ndjson"}:
        out.record(msgspec.to_builtins(found), output)
        return
    row = {field: getattr(found, field) for field in _FIELDS} | {
        "error": found.error and without_traceback(found.error),
        "progress": found.progress_at and out.encoded(found.progress),
        "history": attempt_rows(found.history),
        "timeline": found.timeline and timeline_rows(found.timeline.entries),
    }
    out.record({field: value for field, value in row.items() if value}, output)
    if output == "table" and found.timeline and found.timeline.next_after is not None:
        out.line(f"and more; `sprawlctl message timeline {found.id}` lists all entries")


@click.command()
@click.argument("name", metavar="ID")
@topic_option
@subscription_option
@_timeout_option
@nodes_option
@decrypt_options
@output_option
def result(
    name: str,
    topic: str | None,
    subscription: str | None,
    timeout_s: float,
    nodes: tuple[str, ...],
    encryption: Encryption | None,
    output: str,
) -> None:
    """Wait for a job to finish, and print its result.

    Exits with status 1 if the job failed, was cancelled or has no result, and 5 if it does not finish in time.
    """
    _check_timeout(timeout_s)

    async def work() -> None:
        async with Client(nodes, encryption=encryption) as client:
            value = await client.result(
                name, timeout_s=timeout_s, subscription=subscription, topic=topic
            )
        print_result(value, output)

    run(work())
