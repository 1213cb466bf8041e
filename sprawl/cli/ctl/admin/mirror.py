"""``sprawlctl mirror``: copy topics from Kafka or another Sprawl cluster, with their offsets.

Modules that need confluent-kafka are imported after ``_open_cluster`` has checked for it.
"""

import gc
import re
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, aclosing, closing
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import ConfirmedChange, confirm_all
from sprawl.cli.ctl.common.options import (
    Choice,
    Duration,
    nodes_option,
    option_set,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.packages import require_mirror_extra
from sprawl.cli.ctl.common.previews import Preview, preview, print_previews
from sprawl.cli.ctl.common.runner import run
from sprawl.client import Client
from sprawl.client.topics import TopicDetails
from sprawl.client.urls import path_segment
from sprawl.errors import NotFound
from sprawl.mirror.problems import Problems
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Target, is_promoted
from sprawl.util.concurrency import map_concurrently
from sprawl.util.text import clean_value

if TYPE_CHECKING:
    from sprawl.mirror.kafka_cluster import KafkaCluster

Patterns = tuple[re.Pattern[str], ...]
Records = tuple[tuple[Partition, int], ...]


def _parse_patterns(_context: object, _option: object, values: tuple[str, ...]) -> Patterns:
    # A topic name has no comma, so one outside {m,n} separates two expressions.
    texts = [one for value in values for one in re.split(r",(?!\d*})", clean_value(value))]
    try:
        return tuple(re.compile(text.strip()) for text in texts)
    except re.error as error:
        detail = f"{error.pattern!r} is not a regular expression ({error.msg})"
        raise click.BadParameter(f"{detail}; use .* for any text") from None


def _parse_shard(_context: object, _option: object, value: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d{1,4}) */ *(\d{1,4})", clean_value(value))
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise click.BadParameter(f"{value!r} must have the form 2/3, for the second of three")
    return int(match[1]) - 1, int(match[2])


def _parse_records(
    _context: object, _option: object, values: tuple[str, ...]
) -> tuple[tuple[Partition, int], ...]:
    records = []
    for value in values:
        if not (match := re.fullmatch(r"([^:\s]+):([0-9]{1,9}):([0-9]{1,19})", clean_value(value))):
            raise click.BadParameter(f"{value!r} must have the form orders:0:1234")
        records.append((Partition(match[1], int(match[2])), int(match[3])))
    return tuple(records)


def _source_option(*, required: bool = True) -> Callable[[Any], Any]:
    return click.option(
        "--source",
        metavar="FILE|HOST:PORT",
        multiple=True,
        required=required,
        help="Java or librdkafka client properties, or bootstrap servers. Repeat to give both.",
    )


def _pattern_option(name: str, text: str) -> Callable[[Any], Any]:
    return click.option(name, metavar="REGEX", multiple=True, callback=_parse_patterns, help=text)


_selection_options = option_set(
    _pattern_option("--topics", "Select topics whose whole name matches. Repeatable."),
    _pattern_option("--exclude", "Omit topics whose whole name matches. Repeatable."),
)
_acls_option = click.option("--acls", is_flag=True, help="Include the source's ACLs.")
_compared_acls_option = click.option(
    "--acls/--no-acls",
    default=None,
    help="Require all of the source's ACLs in the target, or none. By default, only denials.",
)
_groups_option = _pattern_option(
    "--exclude-groups", "Omit groups whose whole name matches. Repeatable."
)
_skip_record_option = click.option(
    "--skip-record",
    "skipped",
    metavar="TOPIC:PARTITION:OFFSET",
    multiple=True,
    callback=_parse_records,
    help="Omit a record that cannot be copied. Repeatable.",
)
_listener_option = click.option(
    "--target-kafka",
    metavar="FILE|HOST:PORT",
    multiple=True,
    help="Like --source, for the target's Kafka listener. By default, it is discovered.",
)


@click.group()
def mirror() -> None:
    """Copy topics from Kafka or Sprawl, keeping their offsets."""


@mirror.command()
@option_set(_source_option(), _selection_options, _groups_option, _acls_option)
@nodes_option
@output_option
def plan(
    source: tuple[str, ...],
    topics: Patterns,
    exclude: Patterns,
    exclude_groups: Patterns,
    acls: bool,
    nodes: tuple[str, ...],
    output: str,
) -> None:
    """List what would be copied, and what not. Exits with 1 if anything would be rejected."""
    cluster = _open_cluster(source)
    from sprawl.mirror.plan import plan_mirror

    async def work(target: Target) -> bool:
        selection = Selection(topics, exclude, excluded_groups=exclude_groups)
        rows = await plan_mirror(cluster, target, selection, has_acls=acls)
        out.rows(rows, output)
        return all(row["action"] != "reject" for row in rows)

    _run(nodes, work, cluster)


@mirror.command("run")
@option_set(_source_option(), _selection_options, _groups_option, _acls_option, _listener_option)
@click.option(
    "--prune-acls",
    is_flag=True,
    help="Like --acls, and also delete the ACLs that only the target has.",
)
@click.option(
    "--compression",
    type=Choice(["none", "lz4", "zstd"]),
    default="lz4",
    show_default=True,
    help="Codec of the stored batches.",
)
@click.option(
    "--interval",
    "interval_s",
    type=Duration(),
    default="5s",
    show_default=True,
    help="How often to compare topics, group offsets and ACLs.",
)
@click.option(
    "--shard",
    metavar="N/COUNT",
    default="1/1",
    callback=_parse_shard,
    help="Copy one share of the partitions, with their group offsets.",
)
@click.option(
    "--skip-expired", is_flag=True, help="Continue if the source deletes records before the copy."
)
@_skip_record_option
@nodes_option
def run_copier(
    source: tuple[str, ...],
    topics: Patterns,
    exclude: Patterns,
    exclude_groups: Patterns,
    acls: bool,
    target_kafka: tuple[str, ...],
    prune_acls: bool,
    compression: str,
    interval_s: float,
    shard: tuple[int, int],
    skip_expired: bool,
    skipped: Records,
    nodes: tuple[str, ...],
) -> None:
    """Copy records, configs and group offsets until interrupted. Resumes an earlier run."""
    if not 0.1 <= interval_s <= 30:
        raise click.UsageError(f"--interval must be from 100ms to 30s, not {interval_s:g}s")
    cluster = _open_cluster(source)
    acl_target = _open_listener(target_kafka, nodes) if acls or prune_acls else None
    from sprawl.mirror.copier import Copier

    async def work(target: Target) -> bool:
        copier = Copier(
            cluster,
            target,
            Selection(topics, exclude, *shard, exclude_groups, skipped),
            out.print_stderr,
            interval_s=interval_s,
            compression=compression,
            skips_expired=skip_expired,
        )
        await copier.run(out.line, acl_target, prunes_acls=prune_acls)
        return True

    # The objects of one poll have no cycles, and are freed before they reach this threshold.
    gc.set_threshold(100_000)
    _run(nodes, work, cluster, acl_target)


@mirror.command()
@option_set(_source_option(required=False), _selection_options)
@nodes_option
@output_option
def status(
    source: tuple[str, ...],
    topics: Patterns,
    exclude: Patterns,
    nodes: tuple[str, ...],
    output: str,
) -> None:
    """Show each partition's lag against the source. Exits with 1 if one is not being copied.

    With --source, also show the source's topics that have no mirror.
    """
    cluster = _open_cluster(source) if source else None
    columns = ("partition", "state", "end_offset", "lag", "contact_age_s", "error", "note")

    async def work(target: Target) -> bool:
        selection = Selection(topics or (re.compile("__.*|.*"),), exclude)
        rows = [
            {"topic": topic["topic"]}
            | ({name: one.get(name) for name in columns} if output == "table" else one)
            for topic in await target.list_mirrors()
            if selection.has_topic(topic["topic"])
            for one in topic["partitions"]
        ]
        if cluster:
            names = await _list_unpromoted(cluster, target, Selection(topics, exclude))
            unlisted = sorted(names - {row["topic"] for row in rows})
            found = await map_concurrently(target.find_topic, unlisted)
            missing = {"state": "missing", "error": "no mirror topic; see sprawlctl mirror plan"}
            rows += [
                {"topic": name, **dict.fromkeys(columns), **missing}
                for name, topic in zip(unlisted, found, strict=True)
                if topic is None or not is_promoted(topic)
            ]
        out.rows(rows, output, if_empty="no mirror topics")
        return all(row["state"] in {"copying", "current"} for row in rows)

    _run(nodes, work, cluster)


@mirror.command()
@option_set(_source_option(), _selection_options, _groups_option, _compared_acls_option)
@option_set(_listener_option, _skip_record_option)
@nodes_option
@output_option
def verify(
    source: tuple[str, ...],
    topics: Patterns,
    exclude: Patterns,
    exclude_groups: Patterns,
    acls: bool | None,
    target_kafka: tuple[str, ...],
    skipped: Records,
    nodes: tuple[str, ...],
    output: str,
) -> None:
    """Compare the records, group offsets and ACLs of both clusters. Exits with 1 if one differs or is missing."""
    cluster, listener = _open_cluster(source), _open_listener(target_kafka, nodes)
    from sprawl.mirror.verification import Verifier

    async def work(target: Target) -> bool:
        selection = Selection(topics, exclude, excluded_groups=exclude_groups, skipped=skipped)
        with closing(Verifier(cluster, target, listener, selection)) as verifier:
            rows = await verifier.verify(Problems(out.print_stderr).warn, has_acls=acls)
        out.rows(rows, output)
        return all(row["result"] == "equal" for row in rows)

    _run(nodes, work, cluster, listener)


@mirror.command()
@click.argument("names", metavar="[TOPIC]...", nargs=-1)
@option_set(_source_option(required=False), _selection_options, _groups_option)
@option_set(_compared_acls_option, _listener_option, _skip_record_option)
@click.option(
    "--quiet-period",
    "quiet_s",
    type=Duration(),
    default="5s",
    show_default=True,
    help="How long the source's offsets must stay unchanged.",
)
@click.option(
    "--skip-expired", is_flag=True, help="Promote even if a group has not read expired records."
)
@click.option(
    "--force", is_flag=True, help="Promote without the source, losing what is not copied."
)
@yes_options
@nodes_option
@output_option
def promote(
    names: tuple[str, ...],
    source: tuple[str, ...],
    topics: Patterns,
    exclude: Patterns,
    exclude_groups: Patterns,
    acls: bool | None,
    target_kafka: tuple[str, ...],
    skipped: Records,
    quiet_s: float,
    skip_expired: bool,
    force: bool,
    yes: bool,
    dry_run: bool,
    nodes: tuple[str, ...],
    output: str,
) -> None:
    """Finish the copy of topics and make them writable. Stop their applications first."""
    if not names and not topics:
        raise click.UsageError("name the topics to promote, or select them with --topics")
    if not source and not force:
        raise click.UsageError("give --source, or --force if the source is lost")
    cluster = None if force else _open_cluster(source)
    selection = Selection(topics, exclude, excluded_groups=exclude_groups, skipped=skipped)

    async def work(target: Target) -> bool:
        selected = set(names)
        if topics:
            mirrors = (one["topic"] for one in await target.list_mirrors())
            selected.update(filter(selection.has_topic, mirrors))
            if cluster:
                # A matching topic that was never copied must not be left behind unnoticed.
                selected.update(
                    await _list_unpromoted(cluster, target, selection, keeps_existing=True)
                )
        pending = await _find_unpromoted(target, sorted(selected))
        if dry_run:
            previews = [
                (
                    {"topic": name, "status": "would be promoted"},
                    await _preview_promotion(nodes, name),
                )
                for name in pending
            ]
            print_previews(previews, output)
            return True
        finders = [partial(_preview_promotion, nodes, name) for name in pending]
        changes: list[ConfirmedChange] = []
        if pending and cluster:
            from sprawl.mirror.promotion import FinalCopy

            changes = await confirm_all(f"Promote {', '.join(pending)}?", finders, yes=yes)
            final_copy = FinalCopy(
                source=cluster,
                target=target,
                names=pending,
                selection=selection.with_names(pending),
                log=out.print_stderr,
                open_listener=partial(_open_listener, target_kafka, nodes),
                has_acls=acls,
                skips_expired=skip_expired,
            )
            await final_copy.run(quiet_s)
        elif pending:
            out.print_stderr(
                "warning: records that are not copied yet will be missing, and a transaction "
                "may be copied only in part"
            )
            question = f"Promote {', '.join(pending)} without the source?"
            changes = await confirm_all(question, finders, yes=yes, always_asks=True)
        change_by_name = dict(zip(pending, changes, strict=True))

        def promote_one(name: str) -> Awaitable[TopicDetails]:
            send = partial(target.promote, name)
            return change_by_name[name].apply(send) if name in change_by_name else send()

        rows = [
            {"topic": topic.name, "partition": one.partition, "end_offset": one.high_offset}
            for topic in await map_concurrently(promote_one, sorted(selected))
            for one in topic.partitions
        ]
        out.rows(rows, output)
        return True

    _run(nodes, work, cluster)


@mirror.command()
@click.argument("names", metavar="TOPIC...", nargs=-1, required=True)
@nodes_option
@output_option
def forget(names: tuple[str, ...], nodes: tuple[str, ...], output: str) -> None:
    """Let a restarted mirror run copy topics again that were promoted, deleted and purged."""

    async def work(target: Target) -> bool:
        selected = sorted(set(names))
        found = await map_concurrently(target.forget_promotion, selected)
        rows = [
            {"topic": name, "status": "forgotten" if was_known else "not promoted"}
            for name, was_known in zip(selected, found, strict=True)
        ]
        out.rows(rows, output)
        return True

    _run(nodes, work)


@mirror.command("copy-back")
@click.argument("names", metavar="TOPIC...", nargs=-1, required=True)
@option_set(_source_option(), _groups_option, _listener_option)
@nodes_option
@output_option
def copy_back(
    names: tuple[str, ...],
    source: tuple[str, ...],
    exclude_groups: Patterns,
    target_kafka: tuple[str, ...],
    nodes: tuple[str, ...],
    output: str,
) -> None:
    """Write the newer records and the group offsets of promoted topics back to the source."""
    cluster, listener = _open_cluster(source), _open_listener(target_kafka, nodes)
    from sprawl.mirror.copy_back import CopyBack

    async def work(target: Target) -> bool:
        selected = sorted(set(names))
        selection = Selection(excluded_groups=exclude_groups).with_names(selected)
        with closing(CopyBack(cluster, target, listener)) as command:
            out.rows(await command.run(selected, selection), output)
        return True

    _run(nodes, work, cluster, listener)


async def _list_unpromoted(
    source: KafkaCluster, target: Target, selection: Selection, *, keeps_existing: bool = False
) -> set[str]:
    """Return the selected source topics, without the promoted ones or only the deleted of those."""
    topics = await source.list_topics(selection)
    promoted = await target.list_promoted(source.cluster_id)
    omitted = [one.name for one in topics if (one.name, one.identity.topic_id) in promoted]
    if keeps_existing:
        found = await map_concurrently(target.find_topic, omitted)
        omitted = [
            name for name, it in zip(omitted, found, strict=True) if not (it and is_promoted(it))
        ]
    return {one.name for one in topics} - set(omitted)


async def _preview_promotion(nodes: tuple[str, ...], name: str) -> Preview:
    async with Client(nodes) as client:
        return await preview(
            client, "POST", f"/v1/topics/{path_segment(name, 'topic name')}:promote"
        )


async def _find_unpromoted(target: Target, names: list[str]) -> list[str]:
    if not names:
        raise NotFound("no mirror topic matches --topics; see sprawlctl mirror status")
    pending = []
    for name, topic in zip(names, await map_concurrently(target.find_topic, names), strict=True):
        if topic is None or not topic.config.get("mirror"):
            raise NotFound(f"{name} is not a mirror topic; copy it with sprawlctl mirror run")
        if not is_promoted(topic):
            pending.append(name)
    return pending


def _open_cluster(arguments: tuple[str, ...], role: str = "source") -> KafkaCluster:
    require_mirror_extra()
    from sprawl.mirror.client_properties import load_client_config
    from sprawl.mirror.consumer import create_consumer
    from sprawl.mirror.kafka_cluster import KafkaCluster

    cluster = KafkaCluster(load_client_config(arguments), role)
    # librdkafka checks the other properties. Without servers, it connects to nothing.
    create_consumer(cluster.config | {"bootstrap.servers": ""}, 1).close()
    return cluster


def _open_listener(arguments: tuple[str, ...], nodes: tuple[str, ...]) -> KafkaCluster:
    if arguments:
        return _open_cluster(arguments, "target")
    from sprawl.mirror.kafka_cluster import KafkaCluster
    from sprawl.streams import kafka_config

    # Empty values select the command's credentials instead of the environment's.
    config = kafka_config(nodes, token="", ca_file="", cert_file="", key_file="")
    return KafkaCluster(config, "target")


def _run(
    nodes: tuple[str, ...],
    work: Callable[[Target], Awaitable[bool]],
    *clusters: KafkaCluster | None,
) -> None:
    """Run ``work``, close the clusters, and exit with a failure status unless it returns True."""

    async def connected() -> int:
        async with aclosing(Target(nodes)) as target:
            with ExitStack() as stack:
                for cluster in filter(None, clusters):
                    stack.callback(cluster.close)
                await target.connect()
                return exits.OK if await work(target) else exits.FAILED

    run(connected(), fast=True)
