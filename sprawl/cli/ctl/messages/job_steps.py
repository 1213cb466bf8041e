"""``sprawlctl message signal``, ``timeline`` and ``output``."""

import click
import msgspec

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.encryption import decrypt_options, encrypt_option
from sprawl.cli.ctl.common.options import nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.messages.explanation import timeline_rows
from sprawl.cli.ctl.messages.job_status import subscription_option, topic_option
from sprawl.cli.ctl.messages.request import print_result
from sprawl.client import Client
from sprawl.client.encryption import Encryption
from sprawl.client.job_steps import OutputEvent
from sprawl.client.job_timeline import TimelineEntry
from sprawl.errors import HandlerFailed
from sprawl.util.decoding import prepared


@click.command()
@click.argument("job", metavar="ID")
@click.argument("name")
@click.argument("value", default="null")
@click.option("--id", "signal_id", metavar="TEXT", help="The job stores one signal with each id.")
@topic_option
@subscription_option
@nodes_option
@encrypt_option
@output_option
def signal(
    job: str,
    name: str,
    value: str,
    signal_id: str | None,
    topic: str | None,
    subscription: str | None,
    nodes: tuple[str, ...],
    encryption: Encryption | None,
    output: str,
) -> None:
    """Send the signal NAME to a job. VALUE is JSON, and null by default.

    Exits with status 1 if the job has finished.
    """
    try:
        # Decoding the value would round large numbers.
        given = msgspec.json.decode(value, type=prepared(msgspec.Raw))
    except ValueError as error:
        raise click.UsageError(f"VALUE must be JSON, such as '\"text\"' or 7: {error}") from error

    async def work() -> None:
        async with Client(nodes, encryption=encryption) as client:
            scope = {"id": signal_id, "subscription": subscription, "topic": topic}
            out.record(dict(await client.signal(job, name, given, **scope)), output)

    run(work())


@click.command()
@click.argument("job", metavar="ID")
@click.option("--values", is_flag=True, help="Also show the values of steps and signals.")
@topic_option
@subscription_option
@nodes_option
@decrypt_options
@output_option
def timeline(
    job: str,
    values: bool,
    topic: str | None,
    subscription: str | None,
    nodes: tuple[str, ...],
    encryption: Encryption | None,
    output: str,
) -> None:
    """List a job's steps, waits, signals and children."""

    async def work() -> None:
        async with Client(nodes, encryption=encryption) as client:
            found = await client.timeline(
                job, values=values, subscription=subscription, topic=topic
            )
        entries = list(map(_with_printable_value, found))
        rows = timeline_rows(entries) if output == "table" else list(map(dict, entries))
        out.rows(rows, output, if_empty="the job has no steps, waits or signals")

    run(work())


@click.command("output")
@click.argument("job", metavar="ID")
@click.option("--after", type=click.IntRange(0), default=0, help="Continue after this event's id.")
@topic_option
@subscription_option
@nodes_option
@decrypt_options
@output_option
def follow_output(
    job: str,
    after: int,
    topic: str | None,
    subscription: str | None,
    nodes: tuple[str, ...],
    encryption: Encryption | None,
    output: str,
) -> None:
    """Print a job's output, one write on each line, until the job ends.

    The JSON formats print every event, including the discards of a new attempt. Exits with status 1
    unless the job is acknowledged.
    """

    async def work() -> int:
        async with Client(nodes, encryption=encryption) as client:
            events = client.output(job, after=after, subscription=subscription, topic=topic)
            async for event in events:
                _print_event(_with_printable_value(event), output)
        return exits.OK if event.state == "acknowledged" else exits.FAILED

    run(work())


def _print_event(event: OutputEvent, output: str) -> None:
    if output in {"json", "ndjson"}:
        out.record(dict(event), output)
    elif event.kind == "output":
        print_result(event.value, output)
    elif event.kind == "discard":
        count = len(event.discarded)
        out.print_stderr(f"sprawlctl: a new attempt has discarded {count} of the job's writes")
    elif event.state != "acknowledged":
        out.print_stderr(f"sprawlctl: the job is {event.state}")


def _with_printable_value[T: (OutputEvent, TimelineEntry)](found: T) -> T:
    is_error = isinstance(found.value, HandlerFailed)
    return (
        msgspec.structs.replace(found, value={"error": found.value.detail}) if is_error else found
    )
