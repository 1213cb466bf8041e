"""``sprawlctl subscription``: make, list, show, move, pause, delete subscriptions."""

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
    """Subscriptions: list, show, create, seek, pause, resume, delete."""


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
    """Show a subscription and how far it has come."""
    _show(nodes, output, lambda subscriptions: subscriptions.get(name))


@subscription.command("create")
@click.argument("name")
@click.argument("topics", nargs=-1, required=True)
@click.option("--from", "from_", type=Range(), default=None, help="In topics that exist.")
@click.option("--ack-mode", "ack", type=Choice(["explicit", "auto", "none"]), default=None)
@click.option("--lease", "lease_s", type=Duration(), default=None)
@click.option("--max-in-flight", type=click.IntRange(1), default=None)
@click.option("--retry", type=Duration(), multiple=True, help="After the first, second, … nack.")
@click.option("--max-attempts", type=click.IntRange(0), default=None)
@click.option("--dead-letter", default=None, help="Topic.  [default: NAME.dead]")
@click.option("--order", type=Choice(["key", "none"]), default=None)
@click.option("--idle-expiry", "idle_expiry_s", type=Duration(), default=None)
@click.option("--on-full", type=Choice(["block", "drop_oldest", "disconnect"]), default=None)
@click.option("--hold-retention", is_flag=True, help="Retention takes only what is settled.")
@click.option("-H", "--header", "headers", multiple=True, metavar="NAME=VALUE", help="Only these.")
@click.option("--push", "url", default=None, metavar="URL", help="Push messages there.")
@click.option("--push-secret", default=None, metavar="NAME", help="Of the node, to sign them with.")
@click.option("--replace", is_flag=True, help="Change the one that exists.")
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
    """Create subscription NAME to TOPICS (patterns: * one token, > the rest)."""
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
    """Go on FROM earliest, latest, offset:N, -10m (after --), @2026-01-01T00:00:00Z or cursor:C."""
    _show(nodes, output, lambda subscriptions: subscriptions.seek(name, from_))


@subscription.command("pause")
@click.argument("name")
@nodes_option
@output_option
def pause(name: str, nodes: tuple[str, ...], output: str) -> None:
    """Give nothing until it is resumed."""
    _show(nodes, output, lambda subscriptions: subscriptions.pause(name))


@subscription.command("resume")
@click.argument("name")
@nodes_option
@output_option
def resume(name: str, nodes: tuple[str, ...], output: str) -> None:
    """Give messages again."""
    _show(nodes, output, lambda subscriptions: subscriptions.resume(name))


@subscription.command("delete")
@click.argument("names", nargs=-1, required=True)
@yes_options
@nodes_option
@output_option
def delete(
    names: tuple[str, ...], nodes: tuple[str, ...], output: str, yes: bool, dry_run: bool
) -> None:
    """Delete subscriptions; their topics stay."""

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
