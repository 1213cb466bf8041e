"""``sprawlctl subscription``: manage subscriptions."""

from collections.abc import Callable, Coroutine
from typing import Any

import click
import msgspec

from sprawl.cli.ctl import output as out
from sprawl.cli.ctl.delete import delete_all
from sprawl.cli.ctl.options import (
    Choice,
    Duration,
    Range,
    nodes_option,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.pub import header
from sprawl.cli.ctl.run import run_with
from sprawl.client import Client
from sprawl.client.subscriptions import SubscriptionDetails, Subscriptions


@click.group()
def subscription() -> None:
    """Manage subscriptions."""


def _show(
    nodes: tuple[str, ...],
    output: str,
    work: Callable[[Subscriptions], Coroutine[Any, Any, SubscriptionDetails]],
) -> None:
    async def shown(client: Client) -> None:
        out.record(msgspec.to_builtins(await work(client.subscriptions())), output)

    run_with(nodes, shown)


@subscription.command("ls")
@nodes_option
@output_option
def ls(nodes: tuple[str, ...], output: str) -> None:
    """List subscriptions."""

    async def work(client: Client) -> None:
        found = [msgspec.to_builtins(one) async for one in client.subscriptions().list()]
        out.rows([{"name": one.pop("name"), **one} for one in found], output)

    run_with(nodes, work)


@subscription.command("show")
@click.argument("name")
@nodes_option
@output_option
def show(name: str, nodes: tuple[str, ...], output: str) -> None:
    """Show a subscription's configuration and progress."""
    _show(nodes, output, lambda subscriptions: subscriptions.get(name))


@subscription.command("create")
@click.argument("name")
@click.argument("topics", nargs=-1, required=True)
@click.option(
    "--from", "from_", type=Range(), default=None, help="Start position in existing topics."
)
@click.option(
    "--ack-mode",
    "ack",
    type=Choice(["explicit", "auto", "none"]),
    default=None,
    help="Acknowledgement mode.",
)
@click.option(
    "--lease",
    "lease_s",
    type=Duration(),
    default=None,
    help="Time to acknowledge before redelivery.",
)
@click.option(
    "--max-in-flight", type=click.IntRange(1), default=None, help="Maximum unacknowledged messages."
)
@click.option(
    "--retry",
    type=Duration(),
    multiple=True,
    help="Redelivery delay after a nack; repeat for successive attempts.",
)
@click.option(
    "--max-attempts",
    type=click.IntRange(0),
    default=None,
    help="Delivery attempts before dead-lettering.",
)
@click.option("--dead-letter", default=None, help="Dead-letter topic.  [default: NAME.dead]")
@click.option("--order", type=Choice(["key", "none"]), default=None, help="Delivery ordering.")
@click.option(
    "--idle-expiry",
    "idle_expiry_s",
    type=Duration(),
    default=None,
    help="Delete the subscription after this idle time.",
)
@click.option(
    "--on-full",
    type=Choice(["block", "drop_oldest", "disconnect"]),
    default=None,
    help="Policy for slow consumers.",
)
@click.option("--hold-retention", is_flag=True, help="Retain messages until they are settled.")
@click.option(
    "-H",
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    help="Deliver only messages with this header; repeatable.",
)
@click.option("--push", "url", default=None, metavar="URL", help="Push messages to this webhook.")
@click.option(
    "--push-secret",
    default=None,
    metavar="NAME",
    help="Name of the node's secret that signs webhook requests.",
)
@click.option("--replace", is_flag=True, help="Replace an existing subscription's configuration.")
@nodes_option
@output_option
def create(
    name: str,
    topics: tuple[str, ...],
    nodes: tuple[str, ...],
    output: str,
    replace: bool,
    headers: tuple[str, ...],
    url: str | None,
    push_secret: str | None,
    **given: Any,
) -> None:
    """Create subscription NAME for TOPICS.

    TOPICS may be patterns: * matches one token and > matches the remaining tokens.
    """
    options = {option: value for option, value in given.items() if value not in {None, ()}}
    if headers:
        options["headers"] = dict(header(text) for text in headers)
    if url is not None:
        options["push"] = {"url": url} | ({"secret_ref": push_secret} if push_secret else {})
    elif push_secret is not None:
        raise click.UsageError("--push-secret needs --push")
    _show(
        nodes,
        output,
        lambda subscriptions: subscriptions.put(name, topics=topics, replace=replace, **options),
    )


@subscription.command("seek")
@click.argument("name")
@click.argument("from_", metavar="FROM", type=Range())
@nodes_option
@output_option
def seek(name: str, from_: str, nodes: tuple[str, ...], output: str) -> None:
    """Move a subscription to the position FROM.

    FROM is earliest, latest, offset:N, -10m (after --), @2026-01-01T00:00:00Z or cursor:C.
    """
    _show(nodes, output, lambda subscriptions: subscriptions.seek(name, from_))


@subscription.command("pause")
@click.argument("name")
@nodes_option
@output_option
def pause(name: str, nodes: tuple[str, ...], output: str) -> None:
    """Pause message delivery."""
    _show(nodes, output, lambda subscriptions: subscriptions.pause(name))


@subscription.command("resume")
@click.argument("name")
@nodes_option
@output_option
def resume(name: str, nodes: tuple[str, ...], output: str) -> None:
    """Resume message delivery."""
    _show(nodes, output, lambda subscriptions: subscriptions.resume(name))


@subscription.command("delete")
@click.argument("names", nargs=-1, required=True)
@yes_options
@nodes_option
@output_option
def delete(
    names: tuple[str, ...], nodes: tuple[str, ...], output: str, yes: bool, dry_run: bool
) -> None:
    """Delete subscriptions without deleting their topics."""

    async def work(client: Client) -> None:
        await delete_all(
            client.subscriptions(),
            names,
            output,
            noun="subscription",
            fate="leave",
            messages=lambda found: found.backlog,
            yes=yes,
            dry_run=dry_run,
        )

    run_with(nodes, work)
