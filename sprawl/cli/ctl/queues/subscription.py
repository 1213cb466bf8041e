"""``sprawlctl subscription``: manage subscriptions."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.deletion import delete_all
from sprawl.cli.ctl.common.options import (
    Range,
    RangeCommand,
    nodes_option,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.previews import Preview, preview, print_preview
from sprawl.cli.ctl.common.runner import run_with, with_client
from sprawl.cli.ctl.queues.subscription_config import (
    config_options,
    current_options,
    describe_resets,
    given_options,
    require_push_url,
)
from sprawl.cli.ctl.queues.subscription_jobs import messages, retry, workers
from sprawl.cli.ctl.queues.subscription_keys import key_group
from sprawl.cli.ctl.queues.subscription_progress import progress_rows
from sprawl.cli.ctl.queues.subscription_table import print_subscription
from sprawl.client import Client
from sprawl.client.subscriptions import (
    PUSH_RESET,
    SubscriptionDetails,
    SubscriptionOptions,
    Subscriptions,
    encode_options,
    path_of,
)
from sprawl.errors import NotFound


@click.group(commands=[key_group, messages, retry, workers])
def subscription() -> None:
    """Manage subscriptions."""


def _change(
    name: str,
    nodes: tuple[str, ...],
    output: str,
    *,
    question: str,
    find_effects: Callable[[Client], Awaitable[Preview]],
    apply: Callable[[Subscriptions], Awaitable[SubscriptionDetails]],
    yes: bool,
    dry_run: bool,
    asks_if_redirected: bool = False,
) -> None:
    """Preview a change, or confirm and apply it."""

    async def work(client: Client) -> None:
        if dry_run:
            print_preview({"subscription": name}, await find_effects(client), output)
            return
        change = await confirm_effects(
            question, partial(find_effects, client), yes=yes, asks_if_redirected=asks_if_redirected
        )
        print_subscription(await change.apply(partial(apply, client.subscriptions())), output)

    run_with(nodes, work)


@subscription.command("ls")
@click.option("--wide", is_flag=True, help="Add each subscription's settings to the table.")
@with_client
@output_option
async def ls(client: Client, wide: bool, output: str) -> None:
    """List subscriptions with their backlog, due messages and dead letters.

    DUE counts the messages that are leased, or that a worker could lease now.
    The JSON formats list only the settings; `show` has the counters.
    """
    found = [msgspec.to_builtins(one) async for one in client.subscriptions().list()]
    rows = [{"name": one.pop("name"), **one} for one in found]
    if output == "table":
        progress = await progress_rows(client.subscriptions(), rows)
        rows = [a | b for a, b in zip(progress, rows, strict=True)] if wide else progress
    out.rows(rows, output, if_empty="no subscriptions")


@subscription.command("show")
@click.argument("name")
@with_client
@output_option
async def show(client: Client, name: str, output: str) -> None:
    """Show a subscription's configuration and progress, and why it is stuck if it is."""
    print_subscription(await client.subscriptions().get(name), output)


@subscription.command("create")
@click.argument("name")
@click.argument("topics", nargs=-1, required=True)
@config_options
@click.option(
    "--replace",
    is_flag=True,
    help="Replace an existing configuration. Omitted options are reset; `edit` keeps them.",
)
@yes_options
@nodes_option
@output_option
def create(
    name: str,
    nodes: tuple[str, ...],
    output: str,
    replace: bool,
    yes: bool,
    dry_run: bool,
    **given: Any,
) -> None:
    """Create subscription NAME for TOPICS.

    TOPICS may be patterns: * matches one token and > matches the remaining tokens. It warns if
    the subscription skips stored messages, and asks first on a terminal.
    """
    options = given_options(given)
    require_push_url(options)

    async def find_effects(client: Client) -> Preview:
        body = encode_options(cast("SubscriptionOptions", options))
        return await preview(client, "PUT", path_of(name) + "?replace=true" * replace, body)

    async def apply(subscriptions: Subscriptions) -> SubscriptionDetails:
        before = {}
        if replace:
            with suppress(NotFound):
                before = current_options((await subscriptions.get(name)).config)
        details = await subscriptions.put(name, replace=replace, **options)
        if resets := describe_resets(before, current_options(details.config), options):
            out.print_stderr(
                f"warning: --replace reset {', '.join(resets)}; "
                "`subscription edit` keeps omitted options"
            )
        return details

    _change(
        name,
        nodes,
        output,
        question=f"Create {name} anyway?",
        find_effects=find_effects,
        apply=apply,
        yes=yes,
        dry_run=dry_run,
    )


@subscription.command("edit")
@click.argument("name")
@click.argument("topics", nargs=-1)
@config_options
@click.option("--no-filter", is_flag=True, help="Remove the header filter.")
@click.option("--no-push", is_flag=True, help="Remove the webhook.")
@yes_options
@nodes_option
@output_option
def edit(
    name: str,
    nodes: tuple[str, ...],
    output: str,
    no_filter: bool,
    no_push: bool,
    yes: bool,
    dry_run: bool,
    **given: Any,
) -> None:
    """Change the given options of a subscription and keep the others.

    TOPICS, --retry and --header each replace the whole list. The subscription keeps its position,
    and messages in flight keep their leases. On a terminal, it asks before it discards messages.
    """
    changes = given_options(given)
    if not (changes or no_filter or no_push):
        raise click.UsageError("nothing to change; give topics or at least one option")
    fields = encode_options(cast("SubscriptionOptions", changes))
    if no_filter:
        fields.setdefault("filter", None)
    if no_push:
        fields["push"] = PUSH_RESET | fields["push"] if "push" in fields else None

    async def check_push(subscriptions: Subscriptions) -> None:
        if "push" in changes and (no_push or not (await subscriptions.get(name)).config.push):
            require_push_url(changes)

    async def find_effects(client: Client) -> Preview:
        await check_push(client.subscriptions())
        return await preview(client, "PATCH", path_of(name), fields)

    async def apply(subscriptions: Subscriptions) -> SubscriptionDetails:
        await check_push(subscriptions)
        return await subscriptions.patch(name, fields)

    _change(
        name,
        nodes,
        output,
        question=f"Change {name} anyway?",
        asks_if_redirected=True,
        find_effects=find_effects,
        apply=apply,
        yes=yes,
        dry_run=dry_run,
    )


@subscription.command("seek", cls=RangeCommand)
@click.argument("name")
@click.argument("from_", metavar="FROM", type=Range())
@yes_options
@nodes_option
@output_option
def seek(
    name: str, from_: str, nodes: tuple[str, ...], output: str, yes: bool, dry_run: bool
) -> None:
    """Move a subscription to the position FROM.

    FROM is earliest, latest, offset:N, -10m, @2026-01-01T00:00:00Z or cursor:C. It warns
    if messages are skipped or delivered again, and asks first on a terminal.
    """
    _change(
        name,
        nodes,
        output,
        question=f"Move {name} anyway?",
        find_effects=lambda client: preview(
            client, "POST", f"{path_of(name)}:seek", {"from": from_}
        ),
        apply=lambda subscriptions: subscriptions.seek(name, from_),
        yes=yes,
        dry_run=dry_run,
    )


@subscription.command("pause")
@click.argument("name")
@with_client
@output_option
async def pause(client: Client, name: str, output: str) -> None:
    """Pause message delivery."""
    print_subscription(await client.subscriptions().pause(name), output)


@subscription.command("resume")
@click.argument("name")
@with_client
@output_option
async def resume(client: Client, name: str, output: str) -> None:
    """Resume message delivery."""
    print_subscription(await client.subscriptions().resume(name), output)


@subscription.command("delete")
@click.argument("names", nargs=-1, required=True)
@yes_options
@with_client
@output_option
async def delete(
    client: Client, names: tuple[str, ...], output: str, yes: bool, dry_run: bool
) -> None:
    """Delete subscriptions without deleting their topics."""
    await delete_all(
        client,
        client.subscriptions(),
        names,
        output,
        noun="subscription",
        fate="leave",
        messages=lambda found: found.backlog,
        yes=yes,
        dry_run=dry_run,
    )
