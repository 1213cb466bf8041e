"""``sprawlctl top``: poll one node for the load of all cluster members.

Rates are computed between consecutive samples, using each member's own uptime.
"""

import asyncio

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import Duration, output_option
from sprawl.cli.ctl.common.responses import Load, Member, members
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client
from sprawl.limits import MIB


@click.command()
@click.option(
    "-i",
    "--interval",
    type=Duration(),
    default=1.0,
    show_default="1s",
    help="Time between refreshes.",
)
@click.option(
    "-c",
    "--count",
    type=click.IntRange(1),
    help="Exit after this many refreshes.  [default: unlimited]",
)
@with_client
@output_option
async def top(client: Client, interval: float, count: int | None, output: str) -> None:
    """Watch the load of each cluster member."""
    printed = 0
    before = {member.node_id: member.load for member in await members(client)}
    with out.live_rows(output) as show:
        while count is None or printed < count:
            await asyncio.sleep(interval)
            found = await members(client)
            show([_row(member, before.get(member.node_id)) for member in found])
            before = {member.node_id: member.load for member in found}
            printed += 1


def _row(member: Member, before: Load | None) -> out.Row:
    """Build a member's output row. Unavailable values are None."""
    load = member.load
    return {
        "node_id": member.node_id,
        "liveness": member.liveness,
        "leads": member.leads,
        "appended_per_s": load and load.appended_per_s,
        "received_per_s": rate(load, before, "messages_received"),
        "delivered_per_s": rate(load, before, "messages_delivered"),
        "forwarded_per_s": rate(load, before, "requests_forwarded"),
        "connections": load and load.connections,
        "cpu_percent": load and load.cpu_percent,
        "process_cpu_percent": load and load.process_cpu_percent,
        "disk_percent": load and load.disk_percent,
        "memory_mib": load and round(load.memory_bytes / MIB, 1),
        "uptime_s": load and round(load.uptime_s),
    }


def rate(load: Load | None, before: Load | None, name: str) -> float | None:
    """Return a counter's rate per second, or None if the node is offline or has restarted."""
    if load is None or before is None or load.uptime_s <= before.uptime_s:
        return None
    increase: int = getattr(load, name) - getattr(before, name)
    return round(increase / (load.uptime_s - before.uptime_s), 1)
