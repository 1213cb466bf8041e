"""``sprawlctl batch``: submit, follow and cancel job batches."""

from codecs import BOM_UTF8
from functools import partial
from typing import BinaryIO, Final

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.encryption import encrypt_option
from sprawl.cli.ctl.common.exits import FAILED, CommandExit
from sprawl.cli.ctl.common.options import (
    Choice,
    WholeSeconds,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.previews import preview, print_previews
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client
from sprawl.client.encryption import Encryption
from sprawl.client.job_batches import JobBatchStatus, JobBatchSummary
from sprawl.client.urls import path_segment
from sprawl.errors import TooLarge
from sprawl.limits import BODY_BYTES_MAX
from sprawl.util.decoding import prepared

_STATES: Final = ["running", "held", "publishing", "completed", "cancelling", "cancelled"]
_batch_id: Final = click.argument("batch_id", metavar="ID")


class _JobValue(msgspec.Struct):
    """The fields of a job that its encryption covers."""

    payload: str | None = None
    base64: bytes | None = None
    json: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    key: str | None = None
    key_base64: bytes | None = None


@click.group()
def batch() -> None:
    """Run a final job after a set of jobs."""


@batch.command("submit")
@_batch_id
@click.argument("file", type=click.File("rb"), default="-")
@encrypt_option
@with_client
@output_option
async def submit(
    client: Client, batch_id: str, file: BinaryIO, encryption: Encryption | None, output: str
) -> None:
    """Submit the job batch in FILE, or on stdin, under the name ID.

    FILE is JSON with the fields subscription, jobs, then and on_failure, as in the HTTP API.
    """
    if len(text := file.read(BODY_BYTES_MAX + 1)) > BODY_BYTES_MAX:
        raise TooLarge(f"the job batch exceeds {BODY_BYTES_MAX} bytes; nothing was sent")
    try:
        # Decoding the payloads would round large numbers.
        body = msgspec.json.decode(text.removeprefix(BOM_UTF8), type=prepared(msgspec.Raw))
        if encryption is not None:
            body = _encrypted(body, encryption)
    except (ValueError, RecursionError) as error:
        raise click.UsageError(f"FILE is not a valid job batch: {error}") from error
    _print_status(read(await client.put(_path(batch_id), body), JobBatchStatus), output)


@batch.command("ls")
@click.argument("prefix", default="")
@click.option("--state", type=Choice(_STATES), help="List only job batches in this state.")
@with_client
@output_option
async def ls(client: Client, prefix: str, state: str | None, output: str) -> None:
    """List the job batches whose ids begin with PREFIX."""
    found = [one async for one in client.job_batches().list(prefix, state=state)]
    rows = [_table_row(one) if output == "table" else dict(one) for one in found]
    out.rows(rows, output, if_empty="no job batches")


@batch.command("show")
@_batch_id
@with_client
@output_option
async def show(client: Client, batch_id: str, output: str) -> None:
    """Show a job batch's progress, its failed members and its nested job batches."""
    _print_status(await client.job_batches().get(batch_id), output)


@batch.command("wait")
@_batch_id
@click.option("--timeout", "timeout_s", type=WholeSeconds(), default="1h", help="The longest wait.")
@with_client
@output_option
async def wait(client: Client, batch_id: str, timeout_s: int, output: str) -> None:
    """Wait until a job batch is completed. Fail if it is held or cancelled."""
    status = await client.job_batches().wait(batch_id, timeout_s=timeout_s)
    _print_status(status, output)
    if status.state != "completed":
        raise CommandExit(FAILED)


@batch.command("cancel")
@_batch_id
@yes_options
@with_client
@output_option
async def cancel(client: Client, batch_id: str, yes: bool, dry_run: bool, output: str) -> None:
    """Cancel a job batch's pending members and its final job. Fail if it is already completed."""
    find_effects = partial(preview, client, "POST", f"{_path(batch_id)}:cancel")
    if dry_run:
        row = {"batch": batch_id, "status": "would cancel"}
        print_previews([(row, await find_effects())], output)
        return
    change = await confirm_effects(f"Cancel job batch {batch_id}?", find_effects, yes=yes)
    status = await change.apply(partial(client.job_batches().cancel, batch_id))
    _print_status(status, output)
    if status.state == "completed":
        raise CommandExit(FAILED)


@batch.command("resume")
@_batch_id
@with_client
@output_option
async def resume(client: Client, batch_id: str, output: str) -> None:
    """Make a job batch continue despite its dead and lost members."""
    _print_status(await client.job_batches().resume(batch_id), output)


@batch.command("delete")
@_batch_id
@yes_options
@with_client
@output_option
async def delete(client: Client, batch_id: str, yes: bool, dry_run: bool, output: str) -> None:
    """Delete the status of a job batch that has ended, so that its id can be used again."""
    find_effects = partial(preview, client, "DELETE", _path(batch_id))
    if dry_run:
        row = {"batch": batch_id, "status": "would delete"}
        print_previews([(row, await find_effects())], output)
        return
    change = await confirm_effects(f"Delete job batch {batch_id}?", find_effects, yes=yes)
    await change.apply(partial(client.job_batches().delete, batch_id))
    out.rows([{"batch": batch_id, "status": "deleted"}], output)


def _encrypted(member: msgspec.Raw, encryption: Encryption) -> msgspec.Raw:
    """Return a job or a job batch with encrypted payloads. Raises ValueError."""
    fields: dict[str, object] = {**(given := _decode(member, dict[str, msgspec.Raw]))}
    if "jobs" in given:
        jobs = _decode(given["jobs"], list[msgspec.Raw])
        fields["jobs"] = [_encrypted(one, encryption) for one in jobs]
        if bytes(given.get("then", b"null")) != b"null":
            fields["then"] = _encrypted(given["then"], encryption)
    else:
        job = _decode(member, _JobValue)
        values = [
            one for one in (job.payload, job.base64, bytes(job.json) or None) if one is not None
        ]
        if len(values) != 1:
            raise ValueError("an encrypted job needs exactly one of payload, json and base64")
        key = job.key_base64 if job.key is None else job.key
        fields = {name: fields[name] for name in fields.keys() - {"payload", "json"}}
        fields["base64"] = encryption.encrypt(values[0], key)
    return msgspec.Raw(msgspec.json.encode(fields))


def _decode[T](text: msgspec.Raw, kind: type[T]) -> T:
    return msgspec.json.decode(text, type=prepared(kind))


def _print_status(status: JobBatchStatus, output: str) -> None:
    fields = {name: value for name, value in status if name != "effects"}
    if output == "table":
        details = {
            "reason": status.reason,
            "final_job_id": status.final_job_id,
            "failures": fields["failures"],
            "batches": list(map(_table_row, status.batches)),
        }
        fields = _table_row(status) | {name: value for name, value in details.items() if value}
    out.record(fields, output)


def _table_row(found: JobBatchSummary) -> dict[str, object]:
    return {"id": found.id, "state": found.state, **dict(found.total_counts)}


def _path(batch_id: str) -> str:
    return f"/v1/job-batches/{path_segment(batch_id, 'job batch id')}"
