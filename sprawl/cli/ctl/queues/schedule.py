"""``sprawlctl schedule``: publish a message at recurring times."""

from base64 import b64encode
from functools import partial
from typing import Any, Final

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import (
    ConfirmedChange,
    confirm_effects,
    is_unknown_parameter,
)
from sprawl.cli.ctl.common.encryption import encrypt_option
from sprawl.cli.ctl.common.options import (
    Choice,
    WholeSeconds,
    nodes_option,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.previews import (
    drop_preview_fields,
    preview,
    print_previews,
)
from sprawl.cli.ctl.common.responses import fetch_pages, list_field, read
from sprawl.cli.ctl.common.runner import run_with, with_client
from sprawl.cli.ctl.messages.pub import header_option, read_payload, unique_headers
from sprawl.client import Client
from sprawl.client.encryption import Encryption
from sprawl.client.urls import path_segment
from sprawl.errors import InvalidRequest
from sprawl.util.decoding import prepared

_PATH: Final = "/v1/schedules"


@click.group()
def schedule() -> None:
    """Publish messages at recurring times."""


@schedule.command("create")
@click.argument("name")
@click.argument("topic")
@click.argument("payload", default="")
@click.option("--cron", metavar="EXPRESSION", help="Five cron fields, such as '0 9 * * MON-FRI'.")
@click.option("--timezone", metavar="ZONE", help="IANA time zone of --cron.  [default: UTC]")
@click.option("--every", "every_s", type=WholeSeconds(), help="An interval, such as 15m.")
@click.option(
    "--missed",
    type=Choice(["latest", "all", "skip"]),
    help="Occurrences to publish after an outage of over a minute.  [default: latest]",
)
@click.option("--key", help="Message key.")
@header_option
@click.option("--json-payload", is_flag=True, help="Publish PAYLOAD as application/json.")
@encrypt_option
@yes_options
@nodes_option
@output_option
def create(
    name: str,
    payload: str,
    json_payload: bool,
    headers: tuple[str, ...],
    encryption: Encryption | None,
    nodes: tuple[str, ...],
    output: str,
    yes: bool,
    dry_run: bool,
    **fields: Any,
) -> None:
    """Create or replace schedule NAME, which publishes PAYLOAD (- for stdin) to TOPIC.

    On a terminal, it asks before an admin takes over the schedule of another user.
    """
    if (fields["cron"] is None) == (fields["every_s"] is None):
        raise click.UsageError("give exactly one of --cron and --every")
    if fields["timezone"] is not None and fields["cron"] is None:
        raise click.UsageError("--timezone applies only to --cron")
    data = read_payload(payload)
    value_field = _value_field(data, json_payload)
    if encryption is not None:
        value_field = {"base64": b64encode(encryption.encrypt(data, fields["key"])).decode()}
    body = {field: value for field, value in fields.items() if value is not None}
    body |= {"headers": unique_headers(headers), **value_field}

    async def work(client: Client) -> None:
        find_effects = partial(preview, client, "PUT", _path(name), body)
        if dry_run:
            print_previews(
                [({"schedule": name, "status": "would store"}, await find_effects())], output
            )
            return
        try:
            change = await confirm_effects(f"Replace {name} anyway?", find_effects, yes=yes)
        except InvalidRequest as error:
            if not is_unknown_parameter(error, "dry_run"):
                raise
            out.print_stderr(
                "warning: the node runs release 0.7.0, which cannot preview this change"
            )
            change = ConfirmedChange(find_effects)
        _print_schedule(await change.apply(partial(client.put, _path(name), body)), output)

    run_with(nodes, work)


@schedule.command("ls")
@click.argument("prefix", default="")
@with_client
@output_option
async def ls(client: Client, prefix: str, output: str) -> None:
    """List the schedules whose names begin with PREFIX."""
    found = []
    async for page in fetch_pages(client, _PATH, prefix=prefix):
        found += list_field(page, "schedules")
    rows = [_table_row(one) for one in found] if output == "table" else found
    out.rows(rows, output, if_empty="no schedules")


@schedule.command("show")
@click.argument("name")
@with_client
@output_option
async def show(client: Client, name: str, output: str) -> None:
    """Show a schedule, its next occurrence and its last error."""
    _print_schedule(await client.get(_path(name)), output)


@schedule.command("pause")
@click.argument("name")
@with_client
@output_option
async def pause(client: Client, name: str, output: str) -> None:
    """Stop a schedule until it is resumed."""
    await client.schedules().pause(name)
    out.rows([{"schedule": name, "status": "paused"}], output)


@schedule.command("resume")
@click.argument("name")
@with_client
@output_option
async def resume(client: Client, name: str, output: str) -> None:
    """Continue a paused schedule. The occurrences of the pause are not published."""
    next_at = (await client.schedules().resume(name)).next_at
    out.rows([{"schedule": name, "status": "resumed", "next_at": next_at}], output)


@schedule.command("run")
@click.argument("name")
@with_client
@output_option
async def run(client: Client, name: str, output: str) -> None:
    """Publish a schedule's message now, also if it is paused."""
    job = await client.schedules().run(name)
    out.rows([{"schedule": name, "topic": job.topic, "id": job.id}], output)


@schedule.command("delete")
@click.argument("name")
@yes_options
@with_client
@output_option
async def delete(client: Client, name: str, yes: bool, dry_run: bool, output: str) -> None:
    """Delete a schedule. The messages that it has published remain."""
    topic = read(await client.get(_path(name)), dict[str, Any])["topic"]
    find_effects = partial(preview, client, "DELETE", _path(name))
    if dry_run:
        row = {"schedule": name, "status": "would delete"}
        print_previews([(row, await find_effects())], output)
        return
    question = f"Delete schedule {name}, which publishes to {topic}?"
    change = await confirm_effects(question, find_effects, yes=yes, always_asks=True)
    await change.apply(partial(client.delete, _path(name)))
    out.rows([{"schedule": name, "status": "deleted"}], output)


def _print_schedule(response: object, output: str) -> None:
    fields = read(response, dict[str, Any])
    drop_preview_fields(fields, output)
    if output == "table" and "json" in fields:
        # The payload is one value, however it is nested.
        fields["json"] = out.encoded(fields["json"])
    out.record(fields, output)


def _value_field(data: bytes, is_json: bool) -> dict[str, object]:
    """Return the request field for a payload. One that is not UTF-8 keeps its bytes."""
    try:
        if is_json:
            return {"json": msgspec.json.decode(data, type=prepared(msgspec.Raw))}
        return {"payload": data.decode()}
    except msgspec.DecodeError as error:
        raise click.UsageError(f"PAYLOAD is not JSON: {error}") from error
    except UnicodeDecodeError:
        return {"base64": b64encode(data).decode()}


def _table_row(found: dict[str, object]) -> dict[str, object]:
    cron = found.get("cron")
    times = f"{cron} ({found['timezone']})" if cron else f"every {found['every_s']}s"
    progress = {field: found.get(field) for field in ("next_at", "last_at", "owner", "error")}
    if found.get("paused"):
        progress["next_at"] = "paused"
    return {"name": found["name"], "topic": found["topic"], "schedule": times, **progress}


def _path(name: str) -> str:
    return f"{_PATH}/{path_segment(name, 'schedule name')}"
