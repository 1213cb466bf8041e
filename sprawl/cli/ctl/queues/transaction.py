"""``sprawlctl transaction``: inspect and abort transactions."""

from functools import partial
from typing import Any, Final

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.options import output_option, yes_options
from sprawl.cli.ctl.common.previews import (
    preview,
    print_previews,
)
from sprawl.cli.ctl.common.responses import list_field, read
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client
from sprawl.client.urls import path_segment

_PATH: Final = "/v1/transactions"


@click.group()
def transaction() -> None:
    """Inspect and abort transactions."""


@transaction.command("ls")
@with_client
@output_option
async def ls(client: Client, output: str) -> None:
    """List the transactions in progress, oldest first."""
    page = read(await client.get(_PATH), dict[str, Any])
    found = list_field(page, "transactions")
    rows = list(map(_summary, found)) if output == "table" else found
    out.rows(rows, output, if_empty="no open transactions")
    if unreachable := page["unreachable_nodes"]:
        out.print_stderr(f"The list is incomplete: no response from {', '.join(unreachable)}.")


@transaction.command("show")
@click.argument("transactional_id")
@with_client
@output_option
async def show(client: Client, transactional_id: str, output: str) -> None:
    """Show a transaction's state, producer, partitions and consumer groups."""
    out.record(read(await client.get(_path(transactional_id)), dict[str, Any]), output)


@transaction.command("abort")
@click.argument("transactional_id")
@yes_options
@with_client
@output_option
async def abort(
    client: Client, transactional_id: str, yes: bool, dry_run: bool, output: str
) -> None:
    """Abort an open transaction, so that readers can continue past it.

    Its messages are discarded, and its producer gets an error.
    """
    path = _path(transactional_id)
    found = read(await client.get(path), dict[str, Any])
    is_open = found["state"] == "open"
    find_effects = partial(preview, client, "POST", f"{path}:abort")
    if dry_run:
        row = {**_summary(found), "would_abort": is_open}
        print_previews([(row, await find_effects() if is_open else [])], output)
        return
    question = f"Abort {transactional_id} and discard its messages?"
    change = await confirm_effects(question, find_effects, yes=yes or not is_open, always_asks=True)
    await change.apply(partial(client.post, f"{path}:abort"))
    out.rows([{"id": transactional_id, "status": "aborted"}], output)


def _summary(found: dict[str, Any]) -> dict[str, object]:
    age_s = found["age_s"]
    return {
        "id": found["id"],
        "state": found["state"],
        "age_s": None if age_s is None else round(age_s),
        "timeout_s": round(found["timeout_s"]),
        "topics": list(dict.fromkeys(one["topic"] for one in found["partitions"])),
        "owner": found["owner"],
    }


def _path(transactional_id: str) -> str:
    return f"{_PATH}/{path_segment(transactional_id, 'transactional id')}"
