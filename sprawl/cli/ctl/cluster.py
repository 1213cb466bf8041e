"""``sprawlctl cluster`` and ``slots``: who is in the cluster, what each has to do, who leads what.

In: urls. Out: members and slots as the first node that answers knows them; loads as each node tells
it of itself.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import click
import msgspec

from sprawl.cli.ctl import exits
from sprawl.cli.ctl import output as out
from sprawl.cli.ctl.answers import listed, read
from sprawl.cli.ctl.members import Member, rows
from sprawl.cli.ctl.options import agreed, nodes_option, output_option, yes_options
from sprawl.cli.ctl.run import run
from sprawl.client import Client
from sprawl.errors import BadAnswer, NotFound
from sprawl.limits import MIB

_FORCED: Final = (
    "This node then goes on alone, without asking {0}, which is not let in again with its messages. Be sure that {0} "
    "does not run, and never say the same to both nodes: each would go on with messages of its own, and those "
    "of one of them are lost"
)
_FORCED_OF_MANY: Final = (
    "But where more than three nodes held messages, old ones that only {0} still has are lost for good, and readers get a "
    "gap: without --force the cluster says whether there are any"
)


@click.group(invoke_without_command=True)
@nodes_option
@output_option
@click.pass_context
def cluster(context: click.Context, nodes: tuple[str, ...], output: str) -> None:
    """Show the members of the cluster and what each has to do; share that anew, remove one."""
    if context.invoked_subcommand is not None:
        return

    async def work() -> int:
        async with Client(nodes) as client:
            found = await rows(client)
        out.rows(_shown(read(found, list[Member])) if output == "table" else found, output)
        return exits.OK

    run(work())


def _shown(members: Sequence[Member]) -> list[out.Row]:
    """What fits a line; a node that does not answer the others has no load."""
    return [
        {
            "node_id": member.node_id,
            "http": f"{member.address}:{member.http_port}",
            "state": member.state,
            "liveness": member.liveness,
            "leads": member.leads,
            "replicas": member.replicas,
            "appended_per_s": member.load and member.load.appended_per_s,
            "connections": member.load and member.load.connections,
            "cpu_percent": member.load and member.load.cpu_percent,
            "memory_mib": member.load and round(member.load.memory_bytes / MIB, 1),
            "uptime_s": member.load and round(member.load.uptime_s),
            "clock_ahead_s": member.load and round(member.load.clock_ahead_s, 1),
        }
        for member in members
    ]


@cluster.command("remove")
@click.argument("node_id")
@click.option(
    "--force",
    "is_forced",
    is_flag=True,
    help="It is lost for good: as one of two, or with the last copy of some old messages.",
)
@yes_options
@nodes_option
@output_option
def remove(
    node_id: str, is_forced: bool, yes: bool, dry_run: bool, nodes: tuple[str, ...], output: str
) -> None:
    """Take a member out for good; it can come back as a new node only."""

    async def work() -> int:
        async with Client(nodes) as client:
            if dry_run or not yes:
                known = read(await client.get("/v1/cluster"), _Cluster).members
                if all(member.node_id != node_id for member in known):
                    raise NotFound(f"{node_id} is not a member", code="member_not_found")
                table = read(await client.get("/v1/slots"), _Slots).slots
                effect = what_goes(node_id, table)
                if is_forced:
                    holders = {holder for slots in table for holder in slots.replicas}
                    warnings = [_FORCED_OF_MANY, *([_FORCED] if len(holders) <= 2 else [])]
                    effect = ". ".join((effect, *(text.format(node_id) for text in warnings)))
                if dry_run:
                    row = {"node_id": node_id, "status": "would be asked for", "effect": effect}
                    out.record(row, output)
                    return exits.OK
                out.complain(effect)
                if not agreed(f"Remove {node_id} from the cluster?"):
                    raise click.Abort
            query = "?force=true" if is_forced else ""
            answer = await client.post(f"/v1/cluster/members/{node_id}:remove{query}")
        if not isinstance(answer, dict):
            raise BadAnswer("the node answered no object")
        out.record(answer, output)
        return exits.OK

    run(work())


@cluster.command("drain")
@click.argument("node_id")
@nodes_option
@output_option
def drain(node_id: str, nodes: tuple[str, ...], output: str) -> None:
    """Have others lead what a member leads, before you work on its machine; its next start ends that."""

    async def work() -> int:
        async with Client(nodes) as client:
            answer = await client.post(f"/v1/cluster/members/{node_id}:drain")
        out.record(read(answer, dict[str, object]), output)
        return exits.OK

    run(work())


@cluster.command("rebalance")
@click.option("--dry-run", is_flag=True, help="Only say what the first step would be.")
@nodes_option
@output_option
def rebalance(dry_run: bool, nodes: tuple[str, ...], output: str) -> None:
    """Have busy slots led by nodes with less to do, however little there is.

    The cluster does the same by itself once there is much to do. Messages are not copied for it.
    """

    async def work() -> int:
        async with Client(nodes) as client:
            answer = await client.post(f"/v1/cluster:rebalance?dry_run={str(dry_run).lower()}")
        if output != "table":
            out.record(read(answer, dict[str, object]), output)
            return exits.OK
        plan = read(answer, _Plan)
        out.complain(plan.reason)
        out.rows(
            [{"from": m.source, "to": m.target, "slots": len(m.slots)} for m in plan.moves], output
        )
        return exits.OK

    run(work())


@cluster.command("upgrade")
@click.option("--finish", is_flag=True, required=True, help="There is no way back after that.")
@nodes_option
@output_option
def upgrade(finish: bool, nodes: tuple[str, ...], output: str) -> None:  # noqa: ARG001 # it has to be said
    """Use what the version before cannot, once all nodes have this one.

    Subscriptions and groups are spread over all nodes, their progress with their partitions. Of more than three nodes, three keep each old message.
    """

    async def work() -> int:
        async with Client(nodes) as client:
            answer = await client.post("/v1/cluster:upgrade")
        out.record(read(answer, dict[str, object]), output)
        return exits.OK

    run(work())


class _Move(msgspec.Struct, frozen=True):
    source: str = msgspec.field(name="from")
    target: str = msgspec.field(name="to")
    slots: list[int]


class _Plan(msgspec.Struct, frozen=True):
    reason: str
    moves: list[_Move]


class _Name(msgspec.Struct, frozen=True):
    node_id: str


class _Cluster(msgspec.Struct, frozen=True):
    members: list[_Name]


class SlotRange(msgspec.Struct, frozen=True):
    """Slots that the same nodes hold; ``end`` is not among them, ``isr`` are those that have everything."""

    start: int
    end: int
    leader: str | None
    replicas: list[str]
    isr: list[str]


class _Slots(msgspec.Struct, frozen=True):
    slots: list[SlotRange]


def what_goes(node_id: str, table: Sequence[SlotRange]) -> str:
    """What is lost, or may be, without this node."""
    held = [slots for slots in table if node_id in slots.replicas]
    if not held:
        return f"{node_id} holds no messages: none is lost"
    count = sum(slots.end - slots.start for slots in held)
    alone = sum(slots.end - slots.start for slots in held if len(slots.replicas) == 1)
    if alone:
        return (
            f"{node_id} alone holds the messages of {alone} slots, and would take them along: the "
            "cluster refuses that"
        )
    if missing := {name for slots in held for name in _missing(node_id, slots)}:
        return (
            f"{', '.join(sorted(missing))} lacks what was acknowledged a moment ago, and without {node_id} there would be no "
            "majority: while it cannot be reached the cluster refuses that"
        )
    left = min(len({*slots.isr} - {node_id}) for slots in held)
    others = "1 other node has" if left == 1 else f"{left} other nodes have"
    text = f"{node_id} holds {count} slots; {others} what was acknowledged there"
    if left == 1:
        text += ", and it is lost if that one is lost, too"
    if any(slots.leader == node_id for slots in held):
        text += f". What {node_id} acknowledged at level memory a moment ago may be lost"
    return text


def _missing(node_id: str, slots: SlotRange) -> set[str]:
    """Who of the others lacks something, where no majority of them has everything, and one has with this node."""
    others, sound = {*slots.replicas} - {node_id}, {*slots.isr} - {node_id}
    return others - sound if node_id in slots.isr and 2 * len(sound) <= len(others) else set()


def together(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, object]]:
    """One row for all slots that the same nodes hold, those without a leader first: after a move there are thousands of ranges."""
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
@nodes_option
@output_option
def slots(nodes: tuple[str, ...], output: str) -> None:
    """Show who leads and who holds how many slots; with -o json which ones."""

    async def work() -> int:
        async with Client(nodes) as client:
            answer = await client.get("/v1/slots?load=true")
        rows = listed(answer, "slots")
        out.rows(together(rows) if output == "table" else rows, output)
        return exits.OK

    run(work())
