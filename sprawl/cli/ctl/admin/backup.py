"""Implement ``sprawlctl backup``: create, verify and restore.

Progress goes to stderr and the result to stdout. The storage modules are imported inside the
commands so that other commands start quickly.
"""

import secrets
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from sprawl.cli.ctl.admin.bucket_options import bucket_options, quiet_option
from sprawl.cli.ctl.admin.restore_options import RestoreTarget, restore_options
from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.exits import CommandExit
from sprawl.cli.ctl.common.options import nodes_option, output_option
from sprawl.cli.ctl.common.packages import needs_node
from sprawl.errors import DiskFailed
from sprawl.system.clock import SystemClock

if TYPE_CHECKING:
    from sprawl.backup.archive import Manifest
    from sprawl.cloud.tools.progress import Progress

_TAKEOVER_EFFECTS: Final = (
    "The restored node runs the original cluster's webhooks and schedules, so stop that cluster "
    "first. Its data and its objects in the bucket are not changed."
)

_directory_argument: Final = click.argument(
    "directory", type=click.Path(file_okay=False, path_type=Path)
)


@click.group()
def backup() -> None:
    """Create, verify and restore backups."""


@backup.command("create")
@needs_node
@_directory_argument
@click.option(
    "--base",
    type=click.Path(file_okay=False, path_type=Path),
    help="An earlier backup whose unchanged files are reused. It can be deleted afterwards.",
)
@click.option(
    "--verify-base/--no-verify-base",
    default=None,
    help="Read all of --base, and do not reuse its corrupt files.  [default: on]",
)
@click.option("--skip-damaged", is_flag=True, help="Continue if the node has corrupt data.")
@quiet_option
@nodes_option
@output_option
def create(
    directory: Path,
    base: Path | None,
    verify_base: bool | None,
    skip_damaged: bool,
    quiet: bool,
    nodes: tuple[str, ...],
    output: str,
) -> None:
    """Back up a running node or cluster into DIRECTORY, which must be new or empty.

    Without authentication, run this on the node's host. It copies the cluster's messages, topics
    and subscriptions, including messages in the cloud tier. Of several --nodes, the first is used.
    """
    from sprawl.backup.base import BaseBackup
    from sprawl.backup.create import create_backup

    if verify_base and base is None:
        raise click.UsageError("--verify-base needs --base")
    with _operation_with_progress(quiet=quiet) as progress:
        earlier = (
            None if base is None else BaseBackup(base, progress, verify=verify_base is not False)
        )
        manifest = create_backup(
            nodes[0],
            directory,
            progress,
            SystemClock(),
            skip_damaged=skip_damaged,
            base=earlier,
        )
        row: dict[str, object] = {"backup": str(directory)}
        if earlier is not None:
            files = ((directory / name).stat() for name in manifest.files)
            row["added_bytes"] = sum(file.st_size for file in files if file.st_nlink == 1)
            if earlier.link_error:
                out.print_stderr(
                    f"warning: copied files of {base}, because hard links failed: {earlier.link_error}"
                )
    _print_summary(row, manifest, output)


@backup.command("verify")
@needs_node
@_directory_argument
@quiet_option
@output_option
def verify(directory: Path, quiet: bool, output: str) -> None:
    """Check every file of the backup in DIRECTORY; exit 1 if one is missing or corrupt."""
    from sprawl.backup.archive import find_faults, read_manifest
    from sprawl.backup.feature_level import read_level

    with _operation_with_progress(quiet=quiet) as progress:
        manifest = read_manifest(directory)
        faults = list(find_faults(directory, manifest, progress))
        if not faults:
            read_level(directory, manifest)
    for fault in faults:
        out.print_stderr(fault)
    _print_summary({"backup": str(directory), "faults": len(faults)}, manifest, output)
    if faults:
        raise CommandExit(exits.FAILED)


@backup.command("restore")
@needs_node
@_directory_argument
@restore_options
@bucket_options
@quiet_option
@output_option
def restore(
    directory: Path,
    target: RestoreTarget,
    quiet: bool,
    output: str,
    **store: Any,
) -> None:
    """Restore the backup in DIRECTORY as the first node of a new cluster.

    Existing data is never overwritten. Cloud objects are uploaded below a new prefix in the bucket,
    or, in a rehearsal, copied to the data directory. The other nodes of the new cluster start with
    empty data directories.
    """
    from sprawl._native import __version__
    from sprawl.backup.archive import read_manifest
    from sprawl.backup.feature_level import read_created_level, read_level
    from sprawl.backup.restore import restore_log
    from sprawl.cli.ctl.admin.bucket_commands import Source
    from sprawl.cloud.store.location import parse_location
    from sprawl.cluster.broker_ids import derived_broker_ids
    from sprawl.cluster.rehearsal import OBJECTS_NAME
    from sprawl.node.data.restore import restoring
    from sprawl.node.data.restored import REHEARSAL_BUCKET
    from sprawl.upgrade.lmdb_log.importer import import_log

    path = Path(target.path)
    with (
        target.confirmed(_TAKEOVER_EFFECTS),
        _operation_with_progress(quiet=quiet) as progress,
    ):
        manifest, bucket = read_manifest(directory), None
        if manifest.object_keys and target.rehearse:
            endpoint = (path / OBJECTS_NAME).resolve().as_uri()
            bucket = parse_location(endpoint, bucket=REHEARSAL_BUCKET, region="")
        elif manifest.object_keys:
            if not store["s3_endpoint"]:
                raise click.UsageError(
                    "this backup has messages in the cloud tier; name the object store to restore "
                    "them to with --s3-endpoint or SPRAWL_S3_ENDPOINT"
                )
            bucket, _ = Source(from_=None, cluster_id="", **store).locate()
        cluster_id, clock = secrets.token_hex(16), SystemClock()
        origin = manifest.origin
        broker_ids = origin.broker_ids or derived_broker_ids(origin.node_id, target.node_id)
        with restoring(
            str(path),
            target.bind_port,
            target.node_id,
            cluster_id,
            __version__,
            clock,
            broker_ids=broker_ids,
            feature_level=read_level(directory, manifest),
            created_level=read_created_level(directory, manifest),
            mode=target.mode,
            warn=_warn,
        ) as restored:
            staging, identity = restored
            if target.rehearse:
                (path / OBJECTS_NAME).mkdir()
            restore_log(
                directory,
                manifest,
                staging,
                cluster_id=cluster_id,
                boot_number=identity.boot_counter,
                bucket=bucket,
                progress=progress,
                clock=clock,
                import_log=import_log,
                warn=_warn,
            )
    row = {"directory": str(path), "bind_port": target.bind_port, "cluster_id": identity.cluster_id}
    _print_summary(row, manifest, output)
    if output == "table":
        target.print_start_command()


def _warn(text: str) -> None:
    out.print_stderr(f"warning: {text}")


@contextmanager
def _operation_with_progress(*, quiet: bool) -> Iterator[Progress]:
    """Yield a progress reporter, clean up on SIGTERM, and report file errors in one line."""
    from sprawl.cloud.tools.progress import Progress

    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield Progress((lambda _: None) if quiet else out.print_stderr, SystemClock())
    except OSError as error:
        raise DiskFailed(str(error)) from error
    finally:
        signal.signal(signal.SIGTERM, previous)


def _print_summary(row: out.Row, manifest: Manifest, output: str) -> None:
    for description in manifest.skipped:
        out.print_stderr(f"warning: not in this backup: {description}")
    summary = {
        "recovery_point": manifest.recovery_point,
        "source_cluster_id": manifest.origin.cluster_id,
        "cloud_objects": len(manifest.object_keys),
        "bytes": manifest.size_bytes,
    }
    out.record({**row, **summary}, output)
