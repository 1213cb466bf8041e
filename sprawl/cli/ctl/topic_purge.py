"""``sprawlctl topic purge``."""

from contextlib import suppress

import click

from sprawl.cli.ctl import output as out
from sprawl.cli.ctl.options import confirm, nodes_option, output_option, yes_options
from sprawl.cli.ctl.run import run_with
from sprawl.client import Client
from sprawl.client.topics import Topics
from sprawl.errors import NotFound


@click.command()
@click.argument("name")
@click.option(
    "--deleted", is_flag=True, help="Purge the deleted topics of this name, not the current one."
)
@click.option("--topic-id", help="Purge only the topic with this id.")
@yes_options
@nodes_option
@output_option
def purge(
    name: str,
    nodes: tuple[str, ...],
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

    async def work(client: Client) -> None:
        topics = client.topics()
        count, is_deleted = await _count_messages(topics, name, topic_id, deleted=deleted)
        if dry_run:
            out.record({"topic": name, "would_purge_messages": count}, output)
            return
        target = f"the deleted topic {name}" if is_deleted else name
        if not yes and not confirm(f"Permanently remove {count} messages from {target}?"):
            raise click.Abort
        left = (await topics.purge(name, deleted=is_deleted, topic_id=topic_id)).messages
        out.record({"topic": name, "messages_before": count, "messages": left}, output)

    run_with(nodes, work)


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
