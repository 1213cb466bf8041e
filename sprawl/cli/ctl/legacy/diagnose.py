"""``sprawlctl diagnose``: the legacy endpoint checks, with their legacy output."""

from typing import Final

import click

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.client import Client
from sprawl.errors import BadAnswer, SprawlError

CHECKS: Final = (
    ("Checking node health", "/health"),
    ("Checking node status", "/status"),
    ("Checking metrics", "/metrics"),
    ("Checking /dht endpoint", "/dht"),
    ("Checking /store endpoint", "/store"),
    ("Checking /topics endpoint", "/topics"),
)


@click.command()
@nodes_option
@output_option
def diagnose(nodes: tuple[str, ...], output: str) -> None:
    """Check every endpoint of each node."""
    run(_diagnose(nodes, output))


async def _diagnose(nodes: tuple[str, ...], form: str) -> int:
    rows: list[dict[str, object]] = []
    for url in nodes:
        if form == "table":
            out.line(f"Running diagnostics on node: {url}")
        async with Client(url, tries_max=1, timeout_s=10) as client:
            for text, path in CHECKS:
                row = await _check(client, path)
                rows.append({"node": url} | row)
                if form == "table":
                    _print_check(text, row)
    if form != "table":
        out.rows([{k: v for k, v in row.items() if k != "response"} for row in rows], form)
    return exits.OK if all(row["ok"] for row in rows) else exits.FAILED


async def _check(client: Client, path: str) -> dict[str, object]:
    try:
        response = await client.get(path)
        if not isinstance(response, dict):
            raise BadAnswer(f"the response from {path} is not a JSON object")
    except SprawlError as error:
        return {"path": path, "ok": False, "error": error.detail}
    return {"path": path, "ok": True, "error": None, "response": response}


def _print_check(text: str, row: dict[str, object]) -> None:
    out.line(f"{text}... {'OK' if row['ok'] else 'FAILED'}")
    if not row["ok"]:
        out.line(f"  Error: {row['error']}")
    response = row.get("response")
    if row["path"] == "/status" and isinstance(response, dict):
        members = response.get("cluster_members")
        out.line(f"  Node ID: {response.get('node_id')}")
        out.line(f"  HTTP Port: {response.get('http_port')}")
        out.line(f"  Address: {response.get('address')}")
        out.line(f"  Cluster Members: {len(members) if isinstance(members, list) else 0}")
