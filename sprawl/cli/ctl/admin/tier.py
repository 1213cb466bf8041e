"""``sprawlctl tier``: inspect and manage storage tiers.

``status``, ``move``, ``compact`` and ``fork`` call a node. The other commands use a bucket directly.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

import click

from sprawl.cli.ctl.admin.bucket_options import bucket_options, source_options
from sprawl.cli.ctl.admin.restore_options import RestoreTarget, restore_options
from sprawl.cli.ctl.admin.tier_compact import compact
from sprawl.cli.ctl.admin.tier_move import move
from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import (
    SettingOption,
    nodes_option,
    output_option,
)
from sprawl.cli.ctl.common.packages import needs_node
from sprawl.cli.ctl.common.responses import list_field, query_nodes
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.common.transaction_names import with_transaction_names
from sprawl.client import Client

_FORK_POLL_S: Final = 0.5

_TAKEOVER_EFFECTS: Final = (
    "When the restored node starts, it takes over the bucket unless the original cluster responds "
    "within 6 seconds. From then on the original nodes start only with -startFenced, which lets "
    "you export the messages that they did not upload. Keep their data directories."
)


@click.group()
def tier() -> None:
    """Manage the storage tiers and the bucket."""


@tier.command("status")
@nodes_option
@output_option
def status(nodes: tuple[str, ...], output: str) -> None:
    """Show each node's storage tiers; exit 1 if a node does not respond."""

    def tiers_of(url: str, response: object) -> list[dict[str, object]]:
        found = list_field(response, "tiers", url)
        return [{"node": url} | row for row in found] if len(nodes) > 1 else found

    async def work() -> int:
        rows, status = await query_nodes(
            nodes, "/v1/tiers", tiers_of, {"node": "", "state": "failed"}
        )
        rows = [await _name_blocking_transactions(nodes, row) for row in rows]
        out.rows(_table_rows(rows) if output == "table" else rows, output)
        if output == "table":
            # Too long for a cell, and usually the same on every node.
            notes = (
                row.get(name) for name in ("last_error", "blocked_by", "warning") for row in rows
            )
            for note in filter(None, dict.fromkeys(notes)):
                out.line(f"\ncloud tier: {out.escaped(str(note))}")
        return status

    run(work())


async def _name_blocking_transactions(nodes: Sequence[str], row: out.Row) -> dict[str, object]:
    if not (text := row.get("blocked_by")):
        return dict(row)
    async with Client(nodes) as client:
        (named,) = await with_transaction_names(client, [str(text)])
    return {**row, "blocked_by": named}


def _table_rows(rows: Sequence[out.Row]) -> list[out.Row]:
    """Select the columns for the table format."""
    names = (
        "node", "tier", "state", "messages", "bytes", "stored_messages", "stored_bytes",
        "live_bytes", "reclaimable_bytes", "oldest", "newest", "detail",
    )  # fmt: skip
    kept = [name for name in names if any(name in row for row in rows)]
    return [{name: row.get(name) for name in kept} for row in rows]


tier.add_command(move)
tier.add_command(compact)


@tier.command("fork")
@nodes_option
@output_option
def fork(nodes: tuple[str, ...], output: str) -> None:
    """Copy a fenced cluster's objects to a new prefix and resume uploads there.

    The old prefix is not changed. Run this on the host of any node. The copy continues if the
    command is interrupted.
    """

    async def cloud_tier(client: Client) -> out.Row:
        return list_field(await client.get("/v1/tiers"), "tiers", nodes[0])[-1]

    async def work() -> int:
        # One node only: the others learn of the fork a moment later.
        async with Client(nodes[:1]) as client:
            await client.post("/v1/tiers/cloud:fork")
            progress = None
            while (row := await cloud_tier(client)).get("state") == "forking":
                if row.get("fork_status") != progress:
                    progress = row.get("fork_status")
                    out.print_stderr(str(progress))
                await asyncio.sleep(_FORK_POLL_S)
        if row.get("state") == "fenced":
            out.print_stderr(
                str(row.get("fork_status") or "the fork was interrupted; run it again")
            )
            return exits.FAILED
        out.record(
            {name: row.get(name) for name in ("state", "bucket", "prefix", "segments")}, output
        )
        return exits.OK

    run(work())


@tier.command("accept-empty-bucket")
@needs_node
@click.option(
    "--path",
    required=True,
    cls=SettingOption,
    envvar=["SPRAWL_STORAGE_DISK_PATH", "SPRAWL_STORAGE_PATH"],
    help="Data directory of a stopped node.",
)
@click.option(
    "--bindPort", "--bind-port", "bind_port", type=click.IntRange(1, 65_535), default=7946,
    cls=SettingOption, envvar="SPRAWL_BIND_PORT", show_default=True, help="Cluster port of the node.",
)  # fmt: skip
@bucket_options
@output_option
def accept_empty_bucket(path: str, bind_port: int, output: str, **bucket: Any) -> None:
    """Let a cluster use its bucket again after all of its objects have expired.

    Run this once, for any of its nodes. The messages that were only in the bucket become gaps, and
    subscriptions skip them, so first check that this is the right bucket.
    """
    from sprawl.cli.ctl.admin.bucket_commands import Source, show_accepted

    show_accepted(Source(from_=None, cluster_id="", **bucket), path, bind_port, output)


@tier.command("verify")
@needs_node
@source_options
@output_option
def verify(output: str, **bucket: Any) -> None:
    """Check a bucket's integrity; exit 1 if it has faults."""
    from sprawl.cli.ctl.admin.bucket_commands import Source, show_verified

    show_verified(Source(**bucket), output)


@tier.command("restore")
@needs_node
@source_options
@restore_options
@click.option(
    "--skip-damaged", is_flag=True, help="Skip and report missing and unreadable objects."
)
@click.option(
    "--hide-partial-transactions",
    is_flag=True,
    help="Hide the transactions from after the recovery point, which may be only partly uploaded.",
)
@click.option(
    "--keep-partial-transactions",
    is_flag=True,
    help="Restore those transactions. If there are any, one of these two options is required.",
)
@output_option
def restore(
    target: RestoreTarget,
    skip_damaged: bool,
    hide_partial_transactions: bool,
    keep_partial_transactions: bool,
    output: str,
    **bucket: Any,
) -> None:
    """Create a node's data directory from a bucket.

    All messages from before the printed recovery point are restored, and later ones if they were
    uploaded. Only unsettled messages with job ids are downloaded.
    """
    from sprawl.cli.ctl.admin.bucket_commands import Source, show_restored

    if hide_partial_transactions and keep_partial_transactions:
        raise click.UsageError(
            "--hide-partial-transactions and --keep-partial-transactions exclude each other"
        )
    with target.confirmed(_TAKEOVER_EFFECTS):
        show_restored(
            Source(**bucket),
            target.path,
            target.bind_port,
            target.node_id,
            output,
            mode=target.mode,
            skips=skip_damaged,
            partial_transactions=(
                "hide"
                if hide_partial_transactions
                else "keep"
                if keep_partial_transactions
                else "stop"
            ),
        )
    if output == "table":
        target.print_start_command()


@tier.command("query")
@needs_node
@click.argument("sql")
@source_options
@click.option("--skip-damaged", is_flag=True, help="Omit and report missing segments.")
@output_option
def query(sql: str, skip_damaged: bool, output: str, **bucket: Any) -> None:
    """Run a SELECT on a bucket's `messages` view.

    Requires the sql extra, which installs DuckDB. Bytes are shown as text if they are
    valid UTF-8, otherwise as {"base64": …}. Quote "offset", which is an SQL keyword.
    value->>'name' is a field of a JSON payload. The view has only messages that have been uploaded.
    """
    from sprawl.cli.ctl.admin.bucket_commands import Source, show_rows

    show_rows(Source(**bucket), sql, output, skips=skip_damaged)
