"""``sprawlctl cluster upgrade``: finalize an upgrade."""

import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import click
from msgspec import Struct

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import confirm, nodes_option, output_option, yes_options
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import run
from sprawl.client import Client
from sprawl.errors import Conflict, InvalidRequest, SprawlError

_PATH: Final = "/v1/cluster:upgrade"
_EFFECT: Final = (
    "The nodes will start to write the formats of their new version. The previous version will no "
    "longer open their data, or later backups"
)
_DRY_RUN_NOTES: Final = {
    "pending": "Dry run: every node runs the new version, and the upgrade can still be rolled "
    "back. To finalize it, repeat the command without --dry-run",
    "finished": "Dry run: there is no upgrade to finalize",
}
_VERSION_WITHOUT_FINALIZATION: Final = re.compile(r"0\.[0-5]\.")


class _Node(Struct):
    node_id: str
    version: str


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
                row = await _request(client, f"{_PATH}?dry_run=true", nodes)
                if dry_run or row["status"] != "pending":
                    out.record(row, output)
                    note = _DRY_RUN_NOTES.get(str(row["status"]))
                    if note and dry_run and output == "table":
                        out.print_stderr(note)
                    return exits.OK
                out.print_stderr(_EFFECT)
                if not confirm("Finalize the upgrade?"):
                    raise click.Abort
            out.record(await _request(client, _PATH, nodes), output)
        return exits.OK

    run(work())


async def _request(client: Client, path: str, urls: Sequence[str]) -> dict[str, object]:
    """Send the request. An earlier node rejects a dry run, and otherwise reports a false success."""
    try:
        row = read(await client.post(path), dict[str, object])
    except InvalidRequest as error:
        if error.code != "invalid_parameter":
            raise
        row = {}
    if "feature_level" not in row:
        raise Conflict(
            f"{await _describe_old_nodes(urls)}: upgrade every node first. "
            "To list all versions, run sprawlctl cluster against an upgraded node",
            code="older_version",
        )
    return row


async def _describe_old_nodes(urls: Sequence[str]) -> str:
    """Name the old nodes among ``urls``. Such a node does not report its peers' versions."""
    found = []
    for url in urls:
        with suppress(SprawlError):
            async with Client(url, tries_max=1, timeout_s=5) as client:
                node = read(await client.get("/v1/node"), _Node)
            if _VERSION_WITHOUT_FINALIZATION.match(node.version):
                found.append(f"node {node.node_id} runs version {node.version}")
    return ", ".join(found) or "a node runs version 0.5.0 or earlier"
