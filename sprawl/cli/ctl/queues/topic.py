"""``sprawlctl topic``: manage topics."""

from contextlib import suppress
from functools import partial
from typing import Any, Final

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.deletion import delete_all
from sprawl.cli.ctl.common.documents import document_of
from sprawl.cli.ctl.common.options import (
    confirm,
    nodes_option,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.previews import (
    Preview,
    effects_of,
    is_interactive,
    preview,
    print_preview,
)
from sprawl.cli.ctl.common.quantities import with_unit
from sprawl.cli.ctl.common.runner import run_with, with_client
from sprawl.cli.ctl.queues.topic_config import config_options
from sprawl.client import Client
from sprawl.client.topics import TopicDetails, Topics
from sprawl.client.urls import path_segment
from sprawl.errors import NotAllowed, NotFound

_force_option: Final = click.option(
    "--force", is_flag=True, help="Move the keys of a compacted topic that has messages."
)


@click.group()
def topic() -> None:
    """Manage topics."""


@topic.command("ls")
@click.argument("prefix", default="")
@click.option("--deleted", is_flag=True, help="List deleted topics that can be restored.")
@with_client
@output_option
async def ls(client: Client, prefix: str, deleted: bool, output: str) -> None:
    """List the topics whose names begin with PREFIX."""
    listed = client.topics().list(prefix, deleted=deleted)
    found = [msgspec.structs.asdict(summary) async for summary in listed]
    if not deleted:
        for row in found:
            del row["deleted"]
    out.rows(found, output, if_empty="no deleted topics" if deleted else "no topics")


@topic.command("show")
@click.argument("name")
@with_client
@output_option
async def show(client: Client, name: str, output: str) -> None:
    """Show configuration and partitions of a topic."""
    _print_topic(await client.topics().get(name), output)


@topic.command("create")
@click.argument("name")
@config_options
@_force_option
@yes_options
@with_client
@output_option
async def create(
    client: Client, name: str, output: str, yes: bool, dry_run: bool, force: bool, **config: Any
) -> None:
    """Create a topic, or update the given options (durations like 7d, sizes like 1GiB)."""
    await _put(client.topics(), name, config, output, yes=yes, dry_run=dry_run, force=force)


@topic.command("edit")
@click.argument("name")
@config_options
@_force_option
@yes_options
@nodes_option
@output_option
def edit(
    name: str,
    nodes: tuple[str, ...],
    output: str,
    yes: bool,
    dry_run: bool,
    force: bool,
    **config: Any,
) -> None:
    """Change the given options of an existing topic and keep the others.

    It warns if the change can delete unacknowledged messages, and asks first on a terminal.
    """
    if all(value is None for value in config.values()):
        raise click.UsageError("nothing to change; give at least one option")

    async def work(client: Client) -> None:
        await client.topics().get(name)  # A misspelled name must not create a topic.
        await _put(client.topics(), name, config, output, yes=yes, dry_run=dry_run, force=force)

    run_with(nodes, work)


async def _put(
    topics: Topics,
    name: str,
    config: dict[str, Any],
    output: str,
    *,
    yes: bool,
    dry_run: bool,
    force: bool,
) -> None:
    """Preview new settings, or confirm and apply them."""

    async def find_effects() -> Preview:
        try:
            # The lookup avoids an audit record for a new topic. An ACL may allow only the change.
            with suppress(NotAllowed):
                await topics.get(name)
            return await effects_of(topics.put(name, dry_run=True, force=force, **config))
        except NotFound:
            return Preview()

    given = {field: value for field, value in config.items() if value is not None}
    changes = {
        one.removesuffix("_s"): with_unit(one, value) or value for one, value in given.items()
    }
    if dry_run:
        effects = await find_effects()
        fields = changes if output == "table" else {"warnings": [one.text for one in effects]}
        print_preview({"topic": name, **fields}, effects, output)
        return
    shown = ", ".join(f"{field} {value}" for field, value in changes.items())
    question = f"Change {name} ({shown}) anyway?"
    change = await confirm_effects(question, find_effects, yes=yes, asks_if_redirected=True)
    _print_topic(await change.apply(partial(topics.put, name, force=force, **config)), output)


def _print_topic(details: TopicDetails, output: str) -> None:
    fields = document_of(details)
    del fields["warnings"]
    out.record(fields, output)


@topic.command("delete")
@click.argument("names", nargs=-1, required=True)
@yes_options
@with_client
@output_option
async def delete(
    client: Client, names: tuple[str, ...], output: str, yes: bool, dry_run: bool
) -> None:
    """Delete topics and their messages from all nodes and tiers."""
    await delete_all(
        client,
        client.topics(),
        names,
        output,
        noun="topic",
        fate="delete",
        messages=lambda found: found.messages,
        yes=yes,
        dry_run=dry_run,
    )


@topic.command("undelete")
@click.argument("name")
@click.option(
    "--id", "topic_id", help="Topic id from `topic ls --deleted`; default: the last deleted."
)
@click.option("--rename", is_flag=True, help="If NAME is in use, restore as NAME~restored-ID.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@with_client
@output_option
async def undelete(
    client: Client, name: str, topic_id: str | None, rename: bool, yes: bool, output: str
) -> None:
    """Restore a deleted topic within its grace period.

    Consumer groups keep their offsets, unless the name was reused in the meantime.
    """
    if warning := await _describe_lost_offsets(client.topics(), name, topic_id, rename=rename):
        out.print_stderr(f"warning: {warning}")
        if not yes and is_interactive() and not confirm(f"Restore {name}?"):
            raise click.Abort
    restored = await client.topics().undelete(name, topic_id=topic_id, rename=rename)
    _print_topic(restored, output)


@topic.command()
@click.argument("name")
@click.option(
    "--deleted", is_flag=True, help="Purge the deleted topics of this name, not the current one."
)
@click.option("--topic-id", help="Purge only the topic with this id.")
@yes_options
@with_client
@output_option
async def purge(
    client: Client,
    name: str,
    output: str,
    yes: bool,
    dry_run: bool,
    deleted: bool,
    topic_id: str | None,
) -> None:
    """Remove all messages of a topic permanently.

    The topic keeps its settings, offsets and subscriptions. If it was deleted, this frees its
    space, and it can no longer be undeleted.
    """
    topics = client.topics()
    count, is_deleted = await _count_messages(topics, name, topic_id, deleted=deleted)
    body: dict[str, object] = {"deleted": True} if is_deleted else {}
    path = f"/v1/topics/{path_segment(name, 'topic name')}:purge"
    find_effects = partial(
        preview, client, "POST", path, body | ({"topic_id": topic_id} if topic_id else {})
    )
    if dry_run:
        row = {"topic": name, "would_purge_messages": count}
        print_preview(row, await find_effects(), output)
        return
    target = f"the deleted topic {name}" if is_deleted else name
    question = f"Permanently remove the messages of {target}?"
    change = await confirm_effects(question, find_effects, yes=yes, always_asks=True)
    left = (
        await change.apply(partial(topics.purge, name, deleted=is_deleted, topic_id=topic_id))
    ).messages
    out.record({"topic": name, "messages_before": count, "messages": left}, output)


async def _count_messages(
    topics: Topics, name: str, topic_id: str | None, *, deleted: bool
) -> tuple[int, bool]:
    """Return how many messages a purge would remove, and whether they are of deleted topics."""
    if not deleted:
        with suppress(NotFound):
            return (await topics.get(name)).messages, False
    counts = [
        topic.messages
        async for topic in topics.list(name, deleted=True)
        if topic.name == name and topic_id in (None, topic.topic_id)
    ]
    if not counts:
        wanted = f"topic {name!r}" + (f" with id {topic_id}" if topic_id else "")
        detail = f"no deleted {wanted} was found" if deleted else f"{wanted} does not exist"
        raise NotFound(detail, code="topic_not_found")
    return sum(counts), True


async def _describe_lost_offsets(
    topics: Topics, name: str, topic_id: str | None, *, rename: bool
) -> str | None:
    """Return a warning if restoring a topic does not bring back its consumer groups' offsets."""
    deleted = [one async for one in topics.list(name, deleted=True) if one.name == name]
    if not any(topic_id in (None, one.topic_id) for one in deleted):
        return None
    remedy = "set them again with sprawlctl group reset"
    with suppress(NotFound):
        await topics.get(name)
        # Without --rename, the node rejects the request.
        return (
            f"consumer group offsets do not follow the topic to its new name; {remedy}"
            if rename
            else None
        )
    if len(deleted) > 1:
        return (
            f"the name {name} was reused, so a consumer group keeps only its offsets in the topic "
            f"in which it committed last; {remedy}"
        )
    return None
