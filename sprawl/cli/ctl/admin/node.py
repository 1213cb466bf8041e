"""``sprawlctl node``: show node status and manage node clocks."""

import sys
from collections.abc import Mapping
from functools import partial
from typing import Final

import click

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.options import nodes_option, output_option, yes_options
from sprawl.cli.ctl.common.previews import (
    drop_preview_fields,
    preview,
    print_previews,
)
from sprawl.cli.ctl.common.responses import query_nodes, read
from sprawl.cli.ctl.common.runner import run
from sprawl.client import Client
from sprawl.client.effects import Effect
from sprawl.errors import BadAnswer

_ACCEPT_PATH: Final = "/v1/node/clock:accept"


@click.group(invoke_without_command=True)
@nodes_option
@output_option
@click.pass_context
def node(context: click.Context, nodes: tuple[str, ...], output: str) -> None:
    """Show the status of each node; exit 1 if one does not respond."""
    if context.invoked_subcommand is not None:
        return

    def node_of(url: str, response: object) -> list[dict[str, object]]:
        reported = read(response, dict[str, object])
        return [reported | {"node": url} if len(nodes) > 1 else reported]

    async def work() -> int:
        failed: dict[str, object] = {"node_id": None, "state": "failed"}
        responses, status = await query_nodes(nodes, "/v1/node", node_of, failed)
        if len(nodes) == 1:
            out.record(responses[0], output)
        elif output == "table" and sys.stdout.isatty():
            for response in responses:
                out.record({"node": response["node"]} | response, output)
                out.line("")
        else:
            # Scripts parse this output as JSON without passing -o.
            out.rows(responses, "json" if output == "table" else output)
        return status

    run(work())


@node.command("clock")
@click.option("--accept", is_flag=True, help="Accept the wall clock. Run this on the node's host.")
@yes_options
@nodes_option
@output_option
def clock(accept: bool, yes: bool, dry_run: bool, nodes: tuple[str, ...], output: str) -> None:
    """Show each node's time, wall clock and clock status.

    A node follows a step of the wall clock if that is safe; otherwise doctor says why not.
    Accepting a clock that is ahead takes effect at once and may expire messages. After accepting
    one that is behind, node time runs at half speed until the two match.
    """
    if dry_run and not accept:
        raise click.UsageError("--dry-run needs --accept")

    async def find_effects(url: str) -> list[Effect]:
        async with Client(url) as client:
            return await preview(client, "POST", _ACCEPT_PATH)

    async def work() -> int:
        if dry_run:
            print_previews([({"node": url}, await find_effects(url)) for url in nodes], output)
            return exits.OK
        rows: list[out.Row] = []
        for url in nodes:
            if accept:
                async with Client(url) as client:
                    question = f"Accept the wall clock of {url}?"
                    change = await confirm_effects(
                        question, partial(preview, client, "POST", _ACCEPT_PATH), yes=yes
                    )
                    found = await change.apply(partial(client.post, _ACCEPT_PATH))
            else:
                found = (await _get_object(url, "/v1/node")).get("clock")
            if not isinstance(found, dict):
                raise BadAnswer(f"the response from {url} has no clock field")
            drop_preview_fields(found, output)
            rows.append({"node": url} | found)
        out.rows(rows, output)
        return exits.OK

    run(work())


async def _get_object(url: str, path: str) -> Mapping[str, object]:
    async with Client(url) as client:
        response = await client.get(path)
    return response if isinstance(response, dict) else {"answer": response}
