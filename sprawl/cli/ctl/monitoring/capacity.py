"""``sprawlctl capacity``: show how full a cluster is, what runs out first, and what to do."""

from collections.abc import Callable
from typing import Final

import click
from msgspec import Struct

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import output_option
from sprawl.cli.ctl.common.quantities import describe_quantity
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client
from sprawl.limits import CAPACITY_GROWTH_MAX, CAPACITY_SUSTAINED_S
from sprawl.util.units import approximate_duration

_TOPICS_SHOWN: Final = 10


class _Estimate(Struct):
    value: float
    low: float | None
    high: float | None

    def text(self, form: Callable[[float], str]) -> str:
        if self.low is None:
            return form(self.value)
        if self.high is None:
            return f"{form(self.value)} (at least {form(self.low)})"
        low, high = form(self.low), form(self.high)
        return form(self.value) if low == high else f"{form(self.value)} ({low} to {high})"


class _Resource(Struct):
    resource: str
    node_id: str
    used_percent: _Estimate
    full_in_s: _Estimate | None

    def row(self) -> out.Row:
        runs_out = "not expected"
        if left := self.full_in_s:
            runs_out = f"in {left.text(approximate_duration)}" if left.value else "now"
        used = self.used_percent.text("{:.0f}%".format)
        return {"resource": self.resource, "node": self.node_id, "used": used, "runs_out": runs_out}


class _Topic(Struct):
    name: str
    published_per_s: float
    load_percent: float
    disk_bytes: int
    disk_growth_bytes_per_s: float

    def row(self) -> out.Row:
        return {
            "topic": self.name,
            "load": f"{self.load_percent:.0f}%",
            "published": f"{self.published_per_s:,.0f}/s",
            "stored": _size(self.disk_bytes),
            "growth": f"{_size(self.disk_growth_bytes_per_s)}/s",
        }


class _Advice(Struct):
    detail: str


class _Capacity(Struct):
    growth: float
    observed_s: int
    nodes_count: int
    recommended_nodes: int
    published_per_s: float
    saturation_per_s: _Estimate | None
    resources: list[_Resource]
    advice: list[_Advice]
    topics: list[_Topic]
    missing: dict[str, str]


@click.command()
@click.option(
    "--growth",
    type=click.FloatRange(1, CAPACITY_GROWTH_MAX),
    default=1.0,
    metavar="FACTOR",
    help="Plan for this multiple of the current load.",
)
@with_client
@output_option
async def capacity(client: Client, growth: float, output: str) -> None:
    """Show how full the cluster is, what runs out first, and what to do."""
    response = await client.get(f"/v1/capacity?growth={growth}")
    found = read(response, _Capacity)
    if output == "table":
        _print_report(found)
    else:
        out.line(out.encoded(found.recommended_nodes if output == "raw" else response))


def _print_report(found: _Capacity) -> None:
    factor = "" if found.growth == 1 else f" ({found.growth:g} times the current load)"
    out.line(f"Load:       {found.published_per_s:,.0f} messages/s{factor}")
    if found.saturation_per_s:
        out.line(f"CPU limit:  {found.saturation_per_s.text('{:,.0f}'.format)} messages/s")
    else:
        out.line("CPU limit:  unknown; the load is too light to tell")
    out.line(f"Nodes:      {found.nodes_count} now, {found.recommended_nodes} recommended\n")
    out.rows([one.row() for one in found.resources], "table")
    if found.topics:
        out.line("")
        out.rows([one.row() for one in found.topics[:_TOPICS_SHOWN]], "table")
    notes = [one.detail for one in found.advice]
    notes += [f"Node {name} is not included: {reason}" for name, reason in found.missing.items()]
    if found.growth > 1 and not found.saturation_per_s:
        notes.append("The load is too light to predict CPU use. Repeat this under a higher load.")
    if found.observed_s < CAPACITY_SUSTAINED_S:
        notes.append(f"These estimates are based on only {found.observed_s} s of measurements.")
    out.line("")
    for note in notes or ["No action is needed."]:
        out.line(out.escaped(note))


def _size(size: float) -> str:
    text = describe_quantity("bytes", abs(size)) or f"{abs(size):.0f}B"
    return f"-{text}" if size < 0 else text
