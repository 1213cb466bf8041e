"""``sprawlctl token show`` and ``sprawlctl whoami``: one user's rights, quotas and usage."""

from collections.abc import Mapping
from typing import Any

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import nodes_option, output_option
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import run_with
from sprawl.cli.ctl.security.token_options import user_path
from sprawl.client import Client
from sprawl.util.text import clean_value
from sprawl.util.units import format_bytes


@click.command()
@click.argument("name", type=clean_value)
@output_option
@nodes_option
def show(name: str, nodes: tuple[str, ...], output: str) -> None:
    """Show a user's rights, ACLs, quotas and usage."""
    _print_user(nodes, user_path(name), output)


@click.command()
@output_option
@nodes_option
def whoami(nodes: tuple[str, ...], output: str) -> None:
    """Show your own rights, quotas and usage."""
    _print_user(nodes, "/v1/whoami", output)


def format_usage(user: Mapping[str, Any]) -> str:
    """Describe a user's usage of its partition and storage quotas, or return an empty string."""
    if not (usage := user.get("usage")):
        return ""
    quotas, parts = user["quotas"], []
    if limit := quotas["partitions"]:
        parts.append(f"{usage['partitions']} of {limit} partitions")
    if limit := quotas["stored_bytes"]:
        parts.append(f"{format_bytes(usage['stored_bytes'])} of {format_bytes(limit)}")
    return ", ".join(parts)


def _print_user(nodes: tuple[str, ...], path: str, output: str) -> None:
    async def work(client: Client) -> None:
        user = read(await client.get(path), dict[str, Any])
        out.record(_table_fields(user) if output == "table" else user, output)

    run_with(nodes, work)


def _table_fields(user: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that are set, with the usage as text."""
    quotas = {name: limit for name, limit in user["quotas"].items() if limit}
    fields = {**user, "quotas": quotas, "usage": format_usage(user)}
    return {name: value for name, value in fields.items() if value or name == "authentication"}
