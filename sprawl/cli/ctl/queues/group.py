"""``sprawlctl group``: inspect, reset and delete consumer groups."""

from functools import partial
from typing import Any, Final

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import ConfirmedChange, confirm_effects
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.options import (
    Range,
    RangeCommand,
    confirm,
    nodes_option,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.previews import (
    preview,
    print_previews,
    read_preview,
)
from sprawl.cli.ctl.common.responses import fetch_pages, list_field, read
from sprawl.cli.ctl.common.runner import run_with, with_client
from sprawl.client import Client
from sprawl.client.urls import path_segment

_PATH: Final = "/v1/consumer-groups"


@click.group()
def group() -> None:
    """Inspect consumer groups and reset their offsets."""


@group.command("ls")
@click.option("--prefix", default="", help="List only names that start with this text.")
@with_client
@output_option
async def ls(client: Client, prefix: str, output: str) -> None:
    """List consumer groups with their state, lag and diagnosis."""
    found: list[dict[str, Any]] = []
    async for page in fetch_pages(client, _PATH, prefix=prefix):
        found += list_field(page, "groups")
    if output == "table":
        found = [one | {"diagnosis": (one.get("diagnosis") or {}).get("code")} for one in found]
    out.rows(found, output, if_empty="no consumer groups")


@group.command("show")
@click.argument("name")
@with_client
@output_option
async def show(client: Client, name: str, output: str) -> None:
    """Show a group's members, and its offset and lag in each partition."""
    details = read(await client.get(_path(name)), dict[str, Any])
    found = details.pop("diagnosis", None) if output == "table" else None
    out.record(details, output)
    if found:
        detail, action = escape_line(found["detail"]), escape_line(found["action"])
        out.line(f"\n{found['severity'].upper()} {found['code']}: {detail}\n  {action}")


@group.command("reset", cls=RangeCommand)
@click.argument("name")
@click.argument("to", type=Range(), required=False)
@click.option(
    "--shift-by",
    type=int,
    metavar="N",
    help="Add N to each committed offset, instead of TO. A negative N repeats messages.",
)
@click.option("--topic", help="Reset this topic, instead of all in which the group has an offset.")
@click.option(
    "--partition",
    "partitions",
    type=click.IntRange(min=0),
    multiple=True,
    help="Reset only this partition. Repeatable.",
)
@yes_options
@nodes_option
@output_option
def reset(
    name: str,
    to: str | None,
    shift_by: int | None,
    topic: str | None,
    partitions: tuple[int, ...],
    yes: bool,
    dry_run: bool,
    nodes: tuple[str, ...],
    output: str,
) -> None:
    """Move a group's offsets to TO, after a preview. Stop its Kafka consumers first.

    TO is earliest, latest, offset:N, -10m or 2026-01-01T00:00:00Z.
    """
    if (to is None) == (shift_by is None):
        raise click.UsageError("give either TO or --shift-by")

    async def work(client: Client) -> None:
        path = f"{_path(name)}/offsets:reset"
        given = {"to": to, "shift_by": shift_by, "topic": topic, "partitions": partitions or None}
        body = {key: value for key, value in given.items() if value is not None}
        # The client repeats a request whose response is lost, which would shift twice.
        needs_preview = dry_run or not yes or shift_by is not None
        response = await client.post(path + "?dry_run=true" * needs_preview, body)
        changes = list_field(response, "offsets")
        out.rows(changes, output)
        if dry_run or not needs_preview:
            return
        if not (yes or confirm(f"Reset {name} to these offsets?")):
            raise click.Abort
        # By now, a relative position could resolve to other offsets than the preview showed.
        fields = ("topic", "partition", "offset")
        exact = {"offsets": [{key: one[key] for key in fields} for one in changes]}
        find_effects = partial(preview, client, "POST", path, exact)
        change = ConfirmedChange(find_effects, None if yes else read_preview(response))
        await change.apply(partial(client.post, path, exact))
        out.status_line("The offsets were reset.", output)

    run_with(nodes, work)


@group.command("delete")
@click.argument("name")
@click.option("--force", is_flag=True, help="Delete it even if it has Kafka members.")
@yes_options
@with_client
@output_option
async def delete(
    client: Client, name: str, force: bool, yes: bool, dry_run: bool, output: str
) -> None:
    """Delete a group and its offsets. Stop its Kafka consumers first."""
    partitions = list_field(await client.get(_path(name)), "partitions")
    count = sum(one["committed_offset"] is not None for one in partitions)
    path = f"{_path(name)}?force=true" if force else _path(name)
    if dry_run:
        # Without force, the node would reject the preview of a group that has members.
        effects = await preview(client, "DELETE", f"{_path(name)}?force=true")
        print_previews([({"group": name, "would_delete_offsets": count}, effects)], output)
        return
    question = f"Delete {name} and its offsets in {count} partitions?"
    find_effects = partial(preview, client, "DELETE", path)
    change = await confirm_effects(question, find_effects, yes=yes, always_asks=True)
    await change.apply(partial(client.delete, path))
    out.rows([{"group": name, "status": "deleted"}], output)


@group.command("delete-offsets")
@click.argument("name")
@click.option("--topic", required=True, help="A topic that no member subscribes to.")
@yes_options
@with_client
@output_option
async def delete_offsets(
    client: Client, name: str, topic: str, yes: bool, dry_run: bool, output: str
) -> None:
    """Delete a group's offsets in one topic. The group can keep reading its other topics."""
    path = f"{_path(name)}/offsets/{path_segment(topic, 'topic name')}"
    row, find_effects = {"group": name, "topic": topic}, partial(preview, client, "DELETE", path)
    if dry_run:
        print_previews([(row, await find_effects())], output)
        return
    question = f"Delete the offsets of {name} in {topic}?"
    change = await confirm_effects(question, find_effects, yes=yes, always_asks=True)
    await change.apply(partial(client.delete, path))
    out.rows([row | {"status": "deleted"}], output)


def _path(name: str) -> str:
    return f"{_PATH}/{path_segment(name, 'group name')}"
