"""``sprawlctl message``: fetch, explain, promote or cancel a message in any storage tier."""

import asyncio
from functools import partial
from typing import Final
from urllib.parse import urlencode

import click
import msgspec

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.encryption import MessageDecoder, decrypt_options
from sprawl.cli.ctl.common.options import nodes_option, output_option, yes_options
from sprawl.cli.ctl.common.previews import (
    preview,
    print_preview,
)
from sprawl.cli.ctl.common.runner import run, with_client
from sprawl.cli.ctl.messages import job_status, job_steps
from sprawl.cli.ctl.messages.explanation import print_explanation
from sprawl.cli.ctl.messages.message_json import message_row
from sprawl.cli.ctl.messages.sub import show
from sprawl.client import Client, Message
from sprawl.client import message as wire
from sprawl.client.cancellation import Cancellation, SubscriptionCancellation
from sprawl.client.encryption import Encryption
from sprawl.client.urls import path_segment
from sprawl.errors import BadAnswer, Expired
from sprawl.util.decoding import prepared

_STOP_POLL_S: Final = 0.2
_topic_option: Final = click.option("--topic", metavar="NAME", help="Match ID only in this topic.")


@click.group()
def message() -> None:
    """Look up, follow, signal, promote or cancel a message by id."""


message.add_command(job_status.status)
message.add_command(job_status.wait)
message.add_command(job_status.result)
message.add_command(job_steps.signal)
message.add_command(job_steps.timeline)
message.add_command(job_steps.follow_output)


@message.command("get")
@click.argument("name", metavar="ID")
@_topic_option
@nodes_option
@decrypt_options
@output_option
def get(
    name: str, topic: str | None, nodes: tuple[str, ...], encryption: Encryption | None, output: str
) -> None:
    """Show the message with the given ID."""

    async def work() -> int:
        decoder = MessageDecoder(encryption)
        async with Client(nodes) as client:
            found = decoder.decode(await fetch_message(client, name, topic))
        if not isinstance(found, Message):
            return decoder.status
        if output == "raw":
            show(found, output)
        else:
            out.record(message_row(found), output)
        return 0

    run(work())


@message.command("explain")
@click.argument("name", metavar="ID")
@_topic_option
@click.option("--subscription", metavar="NAME", help="Explain only this subscription.")
@click.option("--storage", is_flag=True, help="Also show the tier, the replicas and the expiry.")
@with_client
@output_option
async def explain(
    client: Client,
    name: str,
    topic: str | None,
    subscription: str | None,
    storage: bool,
    output: str,
) -> None:
    """Show what each subscription has done with a message, and its earlier attempts."""
    found = await client.explain(name, subscription=subscription, topic=topic)
    if output == "table":
        print_explanation(found, with_storage=storage)
    else:
        out.record(msgspec.to_builtins(found), output)


@message.command("cancel")
@click.argument("name", metavar="ID")
@_topic_option
@click.option("--subscription", metavar="NAME", help="Cancel it only in this subscription.")
@click.option("--wait", is_flag=True, help="Wait until a running job has stopped or finished.")
@yes_options
@with_client
@output_option
async def cancel(
    client: Client,
    name: str,
    topic: str | None,
    subscription: str | None,
    wait: bool,
    output: str,
    yes: bool,
    dry_run: bool,
) -> int:
    """Cancel a waiting job, or tell the worker of a running one to stop.

    Exits with status 1 if the job has finished, or is running and may still finish.
    """
    given = {"subscription": subscription, "topic": topic}
    body = {field: value for field, value in given.items() if value is not None}
    path = f"/v1/messages/{path_segment(name, 'message id')}:cancel"
    find_effects = partial(preview, client, "POST", path, body)
    if dry_run:
        print_preview({"id": name}, await find_effects(), output)
        return exits.OK
    change = await confirm_effects(f"Cancel {name}?", find_effects, yes=yes)
    response = await change.apply(
        partial(client.cancel, name, subscription=subscription, topic=topic)
    )
    if wait:
        response = await _wait_until_stopped(client, response, subscription)
    results = response.subscriptions
    out.rows([_cancellation_row(one, output) for one in results], output)
    if response.cancelled:
        return exits.OK
    if response.stopping:
        out.print_stderr(
            f"sprawlctl: job {response.id} is running. Its worker is asked to stop, and it will "
            "not be retried. Use --wait to see whether it finishes first."
        )
        return exits.FAILED
    reason = "it is too late in some subscriptions" if results else "it has no subscription"
    out.print_stderr(f"sprawlctl: message {response.id} is not fully cancelled: {reason}")
    return exits.FAILED


async def _wait_until_stopped(
    client: Client, response: Cancellation, subscription: str | None
) -> Cancellation:
    try:
        while response.stopping:
            await asyncio.sleep(_STOP_POLL_S)
            # A dry run reports the same results, and is not written to the audit log.
            response = await client.cancel(response.id, subscription=subscription, dry_run=True)
    except Expired as error:
        raise Expired(
            f"job {response.id} has ended and was removed. Without the subscription's history, "
            "it is unknown whether it stopped or finished",
            code=error.code,
        ) from error
    return response


def _cancellation_row(found: SubscriptionCancellation, output: str) -> dict[str, object]:
    row: dict[str, object] = {"subscription": found.name, "result": found.result}
    if found.stopping:
        row |= {"result": "stopping"} if output == "table" else {"stopping": True}
    return row


@message.command("promote")
@click.argument("name", metavar="ID")
@_topic_option
@click.option("--subscription", metavar="NAME", help="Promote it only in this subscription.")
@with_client
@output_option
async def promote(
    client: Client, name: str, topic: str | None, subscription: str | None, output: str
) -> int:
    """Make a delayed message, or one that waits for a retry, due now.

    Exits with status 1 if it is not delayed in any subscription.
    """
    response = await client.promote(name, subscription=subscription, topic=topic)
    results = response.subscriptions
    out.rows([{"subscription": one.name, "result": one.result} for one in results], output)
    if response.promoted:
        return exits.OK
    reason = "it is not delayed" if results else "it has no subscription"
    out.print_stderr(f"sprawlctl: message {response.id} was not promoted: {reason}")
    return exits.FAILED


async def fetch_message(client: Client, name: str, topic: str | None = None) -> Message:
    """Fetch a message by id. Raise NotFound or Expired if it is unavailable."""
    query = "" if topic is None else f"?{urlencode({'topic': topic})}"
    response = await client.get(f"/v1/messages/{path_segment(name, 'message id')}{query}")
    try:
        return Message(**wire.members_of(msgspec.convert(response, prepared(wire.Wire))))
    except (msgspec.ValidationError, ValueError) as error:
        raise BadAnswer(f"invalid response for message {name}: {error}") from error
