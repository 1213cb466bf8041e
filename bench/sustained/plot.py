"""Draw the latest result of ``bench.sustained.curve`` as SVG: ``python -m bench.sustained.plot``."""

import argparse
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.peers.systems import ROOT
from bench.results import RESULTS
from bench.sustained.curve import ROW

WIDTH, HEIGHT = 720, 420
LEFT, RIGHT, TOP, BOTTOM = 64, 680, 96, 364
SERIES = {"sprawl": ("Sprawl", "#0b63ce"), "redis-always": ("Redis, appendfsync always", "#c2410c")}
DASHES = {"p99_us": "none", "p50_us": "5 4"}
TITLE = "Synced single publishes: latency against throughput"


class LogAxis:
    """A logarithmic axis that covers ``values``, with ticks at 1, 2 and 5 times a power of ten."""

    def __init__(self, values: Sequence[float], start_px: int, end_px: int) -> None:
        steps = [digit * 10.0**power for power in range(-3, 10) for digit in (1, 2, 5)]
        self._low = max(step for step in steps if step <= min(values))
        self._high = min(step for step in steps if step >= max(values) and step > self._low)
        self.ticks = [step for step in steps if self._low <= step <= self._high]
        self._start_px, self._end_px = start_px, end_px

    def position(self, value: float) -> float:
        share = math.log(value / self._low) / math.log(self._high / self._low)
        return round(self._start_px + share * (self._end_px - self._start_px), 1)


def _text(x: float, y: float, text: str, anchor: str = "start", attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" {attributes}>{text}</text>'


def _dot(x: float, y: float, color: str) -> str:
    return f'<circle cx="{x}" cy="{y}" r="4" fill="{color}"/>'


def _axes(rates: LogAxis, latencies: LogAxis) -> Iterator[str]:
    for tick in rates.ticks:
        x = rates.position(tick)
        yield f'<path d="M{x} {TOP}V{BOTTOM}" stroke="#e2e5e9"/>'
        yield _text(x, BOTTOM + 20, f"{tick:,.0f}", "middle")
    for tick in latencies.ticks:
        y = latencies.position(tick)
        yield f'<path d="M{LEFT} {y}H{RIGHT}" stroke="#e2e5e9"/>'
        yield _text(LEFT - 8, y + 4, f"{tick:,g}", "end")
    yield _text((LEFT + RIGHT) / 2, BOTTOM + 44, "Messages per second (log scale)", "middle")
    yield _text(
        -(TOP + BOTTOM) / 2, 20, "Latency in ms (log scale)", "middle", 'transform="rotate(-90)"'
    )


def render(result: Mapping[str, Any]) -> str:
    """Return the SVG document for a curve result."""
    curves = {
        (name, quantile): [(point["offered"], point[quantile] / 1e3) for point in entry["points"]]
        for name, entry in result["systems"].items()
        for quantile in DASHES
    }
    points = [point for curve in curves.values() for point in curve]
    if not points:
        raise SystemExit("the result has no points; measure again with lower --rates")
    rates = LogAxis([rate for rate, _ in points], LEFT, RIGHT)
    latencies = LogAxis([ms for _, ms in points], BOTTOM, TOP)
    method = f"128 B messages, open loop on 64 connections, {result['seconds']:g} s per point"
    method += ". Solid: p99. Dashed: median."
    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}"'
            f' viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="12" fill="#24292f">'
        ),
        f"<title>{TITLE}</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        _text(LEFT, 28, TITLE, attributes='font-size="15" font-weight="bold"'),
        _text(LEFT, 48, method),
        *_axes(rates, latencies),
    ]
    for (name, quantile), curve in curves.items():
        color = SERIES[name][1]
        pixels = [(rates.position(rate), latencies.position(ms)) for rate, ms in curve]
        line = " ".join(f"{x},{y}" for x, y in pixels)
        stroke = f'stroke="{color}" stroke-width="2" stroke-dasharray="{DASHES[quantile]}"'
        parts.append(f'<polyline points="{line}" fill="none" {stroke}/>')
        parts += [_dot(x, y, color) for x, y in pixels]
    for index, (name, entry) in enumerate(result["systems"].items()):
        label, color = SERIES[name]
        if limit := entry.get("overloaded_at"):
            label += f" ({limit:,}/s not sustained)"
        x = LEFT + 4 + 260 * index
        parts += [_dot(x, 72, color), _text(x + 10, 76, label)]
    return "\n".join([*parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.sustained.plot", description=__doc__)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--output", type=Path, default=ROOT / "docs" / "performance.svg")
    options = parser.parse_args()
    if not (paths := sorted(options.results.glob(f"*-{ROW}.json"))):
        parser.error(f"{options.results} has no curve; run python -m bench.sustained.curve first")
    options.output.write_text(render(json.loads(paths[-1].read_text())))


if __name__ == "__main__":
    main()
