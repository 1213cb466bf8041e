"""``sprawlctl ai``: show a node's load forecast, anomalies and scaling recommendations."""

from collections.abc import Mapping, Sequence
from typing import Final

import click
import msgspec

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import nodes_option, output_option
from sprawl.cli.ctl.common.responses import list_field, read
from sprawl.cli.ctl.common.runner import run, with_client
from sprawl.client import Client

_SPARKLINE_BARS: Final = "▁▂▃▄▅▆▇█"
_MINUTES_PER_BAR: Final = 3


@click.group(invoke_without_command=True)
@nodes_option
@output_option
@click.pass_context
def ai(context: click.Context, nodes: tuple[str, ...], output: str) -> None:
    """Show the load forecast for the next hour."""
    if context.invoked_subcommand is None:
        run(_show_forecasts(nodes, output))


@ai.command("train")
@click.argument("resources", nargs=-1)
@with_client
@output_option
async def train(client: Client, resources: tuple[str, ...], output: str) -> None:
    """Train the forecast models for RESOURCES (default: all)."""
    response = await client.post("/ai/train", {"resources": list(resources)})
    out.rows([_without_backtest(row) for row in list_field(response, "results")], output)


@ai.command("anomalies")
@nodes_option
@output_option
def anomalies(nodes: tuple[str, ...], output: str) -> None:
    """List load anomalies, newest first."""
    run(_print_list(nodes, "anomalies", output))


@ai.command("advice")
@nodes_option
@output_option
def advice(nodes: tuple[str, ...], output: str) -> None:
    """Show scaling recommendations."""
    run(_print_list(nodes, "recommendations", output))


class _Step(msgspec.Struct, frozen=True):
    prediction: float


class _Prediction(msgspec.Struct, frozen=True):
    resource: str
    prediction: float
    lower: float
    upper: float
    unit: str
    confidence: float
    steps: list[_Step]


class _Status(msgspec.Struct, frozen=True):
    models: dict[str, bool]


class _Overview(msgspec.Struct, frozen=True):
    status: _Status
    current_metrics: dict[str, float | str]


async def _show_forecasts(nodes: tuple[str, ...], output: str) -> int:
    async with Client(nodes) as client:
        overview = read(await client.get("/ai"), _Overview)
        responses = [
            await client.get(f"/ai/predictions?resource={name}") for name in overview.status.models
        ]
    if output == "table":
        now = overview.current_metrics
        out.rows(
            [_forecast_row(read(response, _Prediction), now) for response in responses], output
        )
    else:
        out.rows([response for response in responses if isinstance(response, dict)], output)
    return exits.OK


def _forecast_row(found: _Prediction, now: Mapping[str, float | str]) -> out.Row:
    return {
        "resource": found.resource,
        "now": _format_number(now.get(found.resource)),
        "next_hour": sparkline([step.prediction for step in found.steps]),
        "in_an_hour": _format_number(found.prediction),
        "from": _format_number(found.lower),
        "to": _format_number(found.upper),
        "unit": found.unit,
        "confidence": found.confidence,
    }


async def _print_list(nodes: tuple[str, ...], name: str, output: str) -> int:
    async with Client(nodes) as client:
        response = await client.get(f"/ai/{name}")
    out.rows(list_field(response, name), output)
    return exits.OK


def _without_backtest(row: out.Row) -> out.Row:
    return {name: value for name, value in row.items() if name != "backtest"}


def sparkline(values: Sequence[float]) -> str:
    """One bar for three minutes, between the lowest and the highest of them.

    >>> sparkline([0, 0, 0, 5, 5, 5, 10, 10, 10]), sparkline([3, 3, 3])
    ('▁▄█', '▁')
    """
    means = [
        sum(part) / len(part)
        for start in range(0, len(values), _MINUTES_PER_BAR)
        if (part := values[start : start + _MINUTES_PER_BAR])
    ]
    low, high = min(means), max(means)
    width = (high - low) or 1
    return "".join(
        _SPARKLINE_BARS[int((mean - low) / width * (len(_SPARKLINE_BARS) - 1))] for mean in means
    )


def _format_number(value: float | str | None) -> str:
    return f"{value:,.1f}" if isinstance(value, float | int) else "-"
