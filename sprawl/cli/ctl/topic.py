"""``sprawlctl topic``: manage topics."""

from typing import Any

import click
import msgspec

from sprawl.cli.ctl import output as out
from sprawl.cli.ctl.delete import delete_all
from sprawl.cli.ctl.options import (
    Choice,
    Size,
    WholeSeconds,
    nodes_option,
    option_set,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.run import run_with
from sprawl.cli.ctl.topic_purge import purge
from sprawl.client import Client


@click.group()
def topic() -> None:
    """Manage topics."""


topic.add_command(purge)


@topic.command("ls")
@click.argument("prefix", default="")
@click.option("--deleted", is_flag=True, help="List deleted topics that can be restored.")
@nodes_option
@output_option
def ls(prefix: str, deleted: bool, nodes: tuple[str, ...], output: str) -> None:
    """List the topics whose names begin with PREFIX."""

    async def work(client: Client) -> None:
        listed = client.topics().list(prefix, deleted=deleted)
        found = [msgspec.structs.asdict(summary) async for summary in listed]
        if not deleted:
            for row in found:
                del row["deleted"]
        out.rows(found, output)

    run_with(nodes, work)


@topic.command("show")
@click.argument("name")
@nodes_option
@output_option
def show(name: str, nodes: tuple[str, ...], output: str) -> None:
    """Show configuration and partitions of a topic."""

    async def work(client: Client) -> None:
        out.record(msgspec.to_builtins(await client.topics().get(name)), output)

    run_with(nodes, work)


_config_options = option_set(
    click.option(
        "--partitions", type=click.IntRange(1), default=None, help="Number of partitions."
    ),
    click.option(
        "--replicas",
        type=click.IntRange(1),
        default=None,
        help="Ignored: the cluster size decides.",
    ),
    click.option(
        "--retention-age",
        "retention_age_s",
        type=WholeSeconds(),
        default=None,
        help="Retention limit by age.",
    ),
    click.option("--retention-bytes", type=Size(0), default=None, help="Retention limit by size."),
    click.option(
        "--retention-count",
        type=click.IntRange(0),
        default=None,
        help="Retention limit by message count.",
    ),
    click.option(
        "--ttl", "ttl_s", type=WholeSeconds(), default=None, help="Default message time to live."
    ),
    click.option(
        "--durability",
        type=str.lower,
        metavar="LEVEL",
        default=None,
        help="memory, disk, quorum or quorum-disk.",
    ),
    click.option(
        "--discard",
        type=Choice(["old", "new"]),
        default=None,
        help="When storage is full, drop old messages or reject new ones.",
    ),
    click.option(
        "--dedup-window",
        "dedup_window_s",
        type=WholeSeconds(),
        default=None,
        help="How long idempotency keys are remembered.",
    ),
    click.option(
        "--cleanup-policy",
        type=Choice(["delete", "compact", "compact,delete"]),
        help="Remove messages by the retention limits, by key compaction, or both.",
    ),
    click.option(
        "--tombstone-retention",
        "tombstone_retention_s",
        type=WholeSeconds(),
        help="How long compaction keeps a tombstone.",
    ),
    click.option(
        "--min-compaction-lag",
        "min_compaction_lag_s",
        type=WholeSeconds(),
        help="Minimum age at which a message is compacted.",
    ),
    click.option(
        "--partitioner",
        type=Choice(["xxh3", "murmur2"]),
        help="Key hash; murmur2 matches Kafka's Java client.",
    ),
)


@topic.command("create")
@click.argument("name")
@_config_options
@nodes_option
@output_option
def create(name: str, nodes: tuple[str, ...], output: str, **config: Any) -> None:
    """Create a topic, or update the given options (durations like 7d, sizes like 1GiB)."""

    async def work(client: Client) -> None:
        out.record(msgspec.to_builtins(await client.topics().put(name, **config)), output)

    run_with(nodes, work)


@topic.command("edit")
@click.argument("name")
@_config_options
@nodes_option
@output_option
def edit(name: str, nodes: tuple[str, ...], output: str, **config: Any) -> None:
    """Change the given options of an existing topic and keep the others."""
    if all(value is None for value in config.values()):
        raise click.UsageError("nothing to change; give at least one option")

    async def work(client: Client) -> None:
        await client.topics().get(name)  # A misspelled name must not create a topic.
        out.record(msgspec.to_builtins(await client.topics().put(name, **config)), output)

    run_with(nodes, work)


@topic.command("delete")
@click.argument("names", nargs=-1, required=True)
@yes_options
@nodes_option
@output_option
def delete(
    names: tuple[str, ...], nodes: tuple[str, ...], output: str, yes: bool, dry_run: bool
) -> None:
    """Delete topics and their messages from all nodes and tiers."""

    async def work(client: Client) -> None:
        await delete_all(
            client.topics(),
            names,
            output,
            noun="topic",
            fate="delete",
            messages=lambda found: found.messages,
            yes=yes,
            dry_run=dry_run,
        )

    run_with(nodes, work)


@topic.command("undelete")
@click.argument("name")
@click.option(
    "--id", "topic_id", help="Topic id from `topic ls --deleted`; default: the last deleted."
)
@click.option("--rename", is_flag=True, help="If NAME is in use, restore as NAME~restored-ID.")
@nodes_option
@output_option
def undelete(
    name: str, topic_id: str | None, rename: bool, nodes: tuple[str, ...], output: str
) -> None:
    """Restore a deleted topic within its grace period."""

    async def work(client: Client) -> None:
        restored = await client.topics().undelete(name, topic_id=topic_id, rename=rename)
        out.record(msgspec.to_builtins(restored), output)

    run_with(nodes, work)
