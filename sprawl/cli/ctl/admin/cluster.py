"""``sprawlctl cluster`` and ``slots``: inspect and manage membership and slot leadership."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import click
import msgspec

from sprawl.cli.ctl.admin.cluster_upgrade import upgrade
from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.options import nodes_option, output_option, yes_options
from sprawl.cli.ctl.common.previews import (
    drop_preview_fields,
    preview,
    print_preview,
)
from sprawl.cli.ctl.common.responses import (
    REHEARSAL_NOTE,
    Member,
    fetch_cluster,
    list_field,
    members,
    read,
)
from sprawl.cli.ctl.common.runner import run, with_client
from sprawl.client import Client
from sprawl.client.effects import Effect
from sprawl.cluster.addresses import format_address
from sprawl.errors import BadAnswer
from sprawl.limits import MIB


@click.group(invoke_without_command=True)
@nodes_option
@output_option
@click.pass_context
def cluster(context: click.Context, nodes: tuple[str, ...], output: str) -> None:
    """Show cluster members and their load, or manage the cluster."""
    if context.invoked_subcommand is not None:
        return

    async def work() -> int:
        async with Client(nodes) as client:
            described = await fetch_cluster(client)
        found = described.members
        out.rows(_member_rows(read(found, list[Member])) if output == "table" else found, output)
        if described.rehearsal:
            out.print_stderr(REHEARSAL_NOTE)
        return exits.OK

    run(work())


def _snapshot_progress(member: Member) -> str | None:
    load = member.load
    if load is None or not load.snapshot_total_bytes:
        return None
    return f"{load.snapshot_bytes / MIB:.0f}/{load.snapshot_total_bytes / MIB:.0f} MiB"


def _member_rows(members: Sequence[Member]) -> list[out.Row]:
    """Return one table row per member. Unreachable members have empty load columns."""
    is_copying = any(map(_snapshot_progress, members))
    is_moving = any(member.incoming for member in members)
    return [
        {
            "node_id": member.node_id,
            "http": format_address(member.address, member.http_port),
            "state": "decommissioned" if member.decommissioned else member.state,
            "liveness": member.liveness,
            "leads": member.leads,
            "replicas": member.replicas,
            "appended_per_s": member.load and member.load.appended_per_s,
            "connections": member.load and member.load.connections,
            "cpu_percent": member.load and member.load.cpu_percent,
            "process_cpu_percent": member.load and member.load.process_cpu_percent,
            "memory_mib": member.load and round(member.load.memory_bytes / MIB, 1),
            "uptime_s": member.load and round(member.load.uptime_s),
            "clock_ahead_s": member.load and round(member.load.clock_ahead_s, 1),
            "version": member.version,
            "level": member.feature_level,
            **({"incoming": member.incoming, "outgoing": member.outgoing} if is_moving else {}),
            **({"snapshot": _snapshot_progress(member)} if is_copying else {}),
        }
        for member in members
    ]


@cluster.command("remove")
@click.argument("node_id")
@click.option(
    "--force",
    "is_forced",
    is_flag=True,
    help="Remove a permanently lost node even if it has the last copy of some messages, or the "
    "cluster has no majority. Repeat it for each lost node.",
)
@yes_options
@with_client
@output_option
async def remove(
    client: Client, node_id: str, is_forced: bool, yes: bool, dry_run: bool, output: str
) -> None:
    """Permanently remove NODE_ID from the cluster.

    It can rejoin only as a new node.
    """
    path = f"/v1/cluster/members/{node_id}:remove{'?force=true' if is_forced else ''}"
    find_effects = partial(preview, client, "POST", path)
    if dry_run:
        _print_request_preview({"node_id": node_id}, await find_effects(), output)
        return
    question = f"Remove {node_id} from the cluster?"
    change = await confirm_effects(question, find_effects, yes=yes, always_asks=True)
    response = await change.apply(partial(client.post, path))
    if not isinstance(response, dict):
        raise BadAnswer("the response is not a JSON object")
    drop_preview_fields(response, output)
    out.record(response, output)


def _print_request_preview(row: out.Row, effects: Sequence[Effect], output: str) -> None:
    row = {**row, "status": "would be asked for"}
    if output != "table":
        row["effect"] = ". ".join(one.text for one in effects) or "nothing is lost"
    print_preview(row, effects, output)


@cluster.command("drain")
@click.argument("node_id")
@with_client
@output_option
async def drain(client: Client, node_id: str, output: str) -> None:
    """Transfer all slot leadership away from NODE_ID.

    Use this before maintenance. The node stays in the draining state until it restarts.
    """
    response = await client.post(f"/v1/cluster/members/{node_id}:drain")
    out.record(read(response, dict[str, object]), output)


@cluster.command("accept-data-loss")
@yes_options
@with_client
@output_option
async def accept_data_loss(client: Client, yes: bool, dry_run: bool, output: str) -> None:
    """Resume the slots that have no leader because most of their logs are corrupt.

    Use it when "doctor" reports log_corrupt. Messages that only those logs had are lost.
    """
    path = "/v1/cluster:accept-data-loss"
    find_effects = partial(preview, client, "POST", path)
    if dry_run:
        _print_request_preview({}, await find_effects(), output)
        return
    change = await confirm_effects("Accept the loss?", find_effects, yes=yes, always_asks=True)
    row = read(await change.apply(partial(client.post, path)), dict[str, object])
    drop_preview_fields(row, output)
    out.record(row, output)


@cluster.command("decommission")
@click.argument("node_id")
@click.option("--cancel", is_flag=True, help="Let the node store slots again.")
@click.option("--no-wait", is_flag=True, help="Return before the replicas have moved.")
@with_client
@output_option
async def decommission(
    client: Client, node_id: str, cancel: bool, no_wait: bool, output: str
) -> None:
    """Move all replicas from NODE_ID to the other nodes.

    Every slot keeps three copies throughout. Afterwards, run "cluster remove NODE_ID".
    """
    path = f"/v1/cluster/members/{node_id}:decommission?cancel={str(cancel).lower()}"
    row = read(await client.post(path), dict[str, object])
    if not (cancel or no_wait):
        await _wait_until_empty(client, node_id)
        row["status"] = "decommissioned"
    out.record(row, output)


async def _wait_until_empty(client: Client, node_id: str) -> None:
    reported = 0
    while left := sum(one.replicas for one in await members(client) if one.node_id == node_id):
        if left != reported:
            out.print_stderr(f"{left} slots left on {node_id}")
        reported = left
        await asyncio.sleep(1)


@cluster.command("rebalance")
@click.option("--dry-run", is_flag=True, help="Show the first step without applying it.")
@with_client
@output_option
async def rebalance(client: Client, dry_run: bool, output: str) -> None:
    """Transfer leadership of busy slots to less loaded nodes.

    The cluster does this automatically under high load; this command works at any load. No messages
    are copied.
    """
    response = await client.post(f"/v1/cluster:rebalance?dry_run={str(dry_run).lower()}")
    if output != "table":
        out.record(read(response, dict[str, object]), output)
        return
    plan = read(response, _Plan)
    out.print_stderr(plan.reason)
    out.rows(
        [{"from": m.source, "to": m.target, "slots": len(m.slots)} for m in plan.moves], output
    )


@cluster.command("moves")
@with_client
@output_option
async def moves(client: Client, output: str) -> None:
    """Show the recent leader moves of load balancing, and why.

    Use -o json to list the slots.
    """
    rows = list_field(await client.get("/v1/cluster/moves"), "moves")
    if output == "table":
        rows = [{**row, "slots": len(read(row, _Move).slots)} for row in rows]
    out.rows(rows, output)


cluster.add_command(upgrade)


class _Move(msgspec.Struct, frozen=True):
    source: str = msgspec.field(name="from")
    target: str = msgspec.field(name="to")
    slots: list[int]


class _Plan(msgspec.Struct, frozen=True):
    reason: str
    moves: list[_Move]


def group_slots(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, object]]:
    """Merge slot ranges that have the same leader and replicas, leaderless slots first.

    Rebalancing can leave thousands of ranges, too many for a table.
    """
    found: dict[tuple[str, ...], dict[str, Any]] = {}
    for row in rows:
        nodes = [str(row["leader"] or ""), *(" ".join(row[of]) for of in ("replicas", "isr"))]
        same = found.setdefault(
            tuple(nodes),
            {
                "slots": 0,
                "first": row["start"],
                **{name: row[name] for name in ("leader", "replicas", "isr")},
            },
        )
        same["slots"] += row["end"] - row["start"]
        if "work_per_s" in row:
            same["work_per_s"] = round(same.get("work_per_s", 0) + row["work_per_s"], 1)
    return [found[nodes] for nodes in sorted(found)]


@click.command()
@with_client
@output_option
async def slots(client: Client, output: str) -> None:
    """Show slot counts by leader and replica set.

    Use -o json to list the slot ranges.
    """
    response = await client.get("/v1/slots?load=true")
    rows = list_field(response, "slots")
    out.rows(group_slots(rows) if output == "table" else rows, output)
