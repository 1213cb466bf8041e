"""``sprawlctl cluster upgrade``: finalize an upgrade."""

import sys
from typing import Final

import click

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import confirm, nodes_option, output_option, yes_options
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import run
from sprawl.client import Client
from sprawl.errors import Conflict, InvalidRequest

_PATH: Final = "/v1/cluster:upgrade"
_EFFECT: Final = (
    "The nodes will start to write the formats of their new version. The previous version will no "
    "longer open their data, or later backups"
)


@click.command("upgrade")
@click.option("--finish", is_flag=True, help="The same as --yes.")
@yes_options
@nodes_option
@output_option
def upgrade(finish: bool, yes: bool, dry_run: bool, nodes: tuple[str, ...], output: str) -> None:
    """Finalize an upgrade, once every node runs the new version.

    This enables the features that need new formats. Afterwards, no node can return to the previous
    version. If the command is interrupted, repeat it.
    """

    async def work() -> int:
        async with Client(nodes) as client:
            if dry_run or (sys.stdin.isatty() and not (yes or finish)):
                row = await _request(client, f"{_PATH}?dry_run=true")
                if dry_run or row["status"] != "pending":
                    out.record(row, output)
                    return exits.OK
                out.print_stderr(_EFFECT)
                if not confirm("Finalize the upgrade?"):
                    raise click.Abort
            out.record(await _request(client, _PATH), output)
        return exits.OK

    run(work())


async def _request(client: Client, path: str) -> dict[str, object]:
    """Send the request. An earlier node rejects a dry run, and otherwise reports a false success."""
    try:
        row = read(await client.post(path), dict[str, object])
    except InvalidRequest as error:
        if error.code != "invalid_parameter":
            raise
        row = {}
    if "feature_level" not in row:
        raise Conflict(
            "a node runs version 0.5.0 or earlier: upgrade every node first", code="older_version"
        )
    return row
