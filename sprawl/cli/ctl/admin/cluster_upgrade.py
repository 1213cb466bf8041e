"""``sprawlctl cluster upgrade``: finalize an upgrade."""

import sys
from typing import Final

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import confirm, output_option, yes_options
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client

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


@click.command("upgrade")
@click.option("--finish", is_flag=True, help="The same as --yes.")
@yes_options
@with_client
@output_option
async def upgrade(client: Client, finish: bool, yes: bool, dry_run: bool, output: str) -> None:
    """Finalize an upgrade, once every node runs the new version.

    This enables the features that need new formats. Afterwards, no node can return to the previous
    version. If the command is interrupted, repeat it.
    """
    if dry_run or (sys.stdin.isatty() and not (yes or finish)):
        row = read(await client.post(f"{_PATH}?dry_run=true"), dict[str, object])
        if dry_run or row["status"] != "pending":
            out.record(row, output)
            note = _DRY_RUN_NOTES.get(str(row["status"]))
            if note and dry_run and output == "table":
                out.print_stderr(note)
            return
        out.print_stderr(_EFFECT)
        if not confirm("Finalize the upgrade?"):
            raise click.Abort
    out.record(read(await client.post(_PATH), dict[str, object]), output)
