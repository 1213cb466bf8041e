"""The ``sprawlctl tier`` commands that use a bucket directly, without a node.

Kept separate from ``tier`` so that other commands do not import the storage modules.
"""

import base64
import gc
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from urllib.parse import unquote
from uuid import UUID

import click

from sprawl._native import __version__
from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.exits import CommandExit
from sprawl.cloud.store.bucket_reader import Bucket, choose_cluster
from sprawl.cloud.store.credential_settings import AuthOptions
from sprawl.cloud.store.location import StoreLocation, parse_location
from sprawl.cloud.store.objects import Store
from sprawl.cloud.store.worker import open_store
from sprawl.cloud.tools import sql, verify
from sprawl.cloud.tools.progress import NO_PROGRESS, Progress
from sprawl.cloud.tools.restore_transactions import PartialTransactionPolicy
from sprawl.errors import ObjectDamaged, SettingsError
from sprawl.limits import FAULTS_LISTED_MAX
from sprawl.node.data.empty_bucket import accept_empty_bucket
from sprawl.node.data.restore import RestoreMode, restore_directory
from sprawl.system.clock import SECOND_NS, SystemClock, rfc3339

_PROGRESS_DELAY_S: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """The bucket location and S3 options of a command that reads a bucket without a node."""

    from_: str | None
    cluster_id: str
    s3_endpoint: str
    s3_bucket: str
    s3_region: str
    s3_access_key: str
    s3_secret_key: str
    s3_session_token: str
    s3_credentials: str
    s3_credentials_endpoint: str
    s3_proxy: str = ""
    quiet: bool = False

    def new_progress(self) -> Progress:
        """Return a reporter that stays silent if the command finishes quickly."""
        if self.quiet:
            return NO_PROGRESS
        return Progress(out.print_stderr, SystemClock(), delay_s=_PROGRESS_DELAY_S)

    @contextmanager
    def opened(self) -> Iterator[tuple[Store, Bucket]]:
        """Open the store and the cluster's prefix. Raise UsageError for an invalid location."""
        try:
            location, named = self.locate()
        except SettingsError as error:
            raise click.UsageError(error.detail) from error
        store, clock = open_store(location), SystemClock()
        try:
            label = f"{location.url}/{location.bucket}"
            cluster_id = choose_cluster(store, clock, self.cluster_id or named, label)
            yield store, Bucket(store, cluster_id, clock)
        finally:
            store.close()

    def locate(self) -> tuple[StoreLocation, str]:
        """Return the bucket and the cluster id that ``--from`` names. Raise SettingsError."""
        endpoint, bucket, cluster_id = self.s3_endpoint, self.s3_bucket, ""
        scheme, _, rest = (self.from_ or "").partition("://")
        if scheme == "s3":
            bucket, _, cluster_id = rest.rstrip("/").partition("/")
        elif scheme == "file":
            folder, _, bucket = rest.rstrip("/").rpartition("/")
            endpoint, bucket = f"file://{folder or '/'}", unquote(bucket)
        location = parse_location(
            endpoint,
            bucket=bucket,
            region=self.s3_region,
            access_key=self.s3_access_key,
            secret_key=self.s3_secret_key,
            proxy=self.s3_proxy,
            auth=AuthOptions(
                mode=self.s3_credentials,
                endpoint=self.s3_credentials_endpoint,
                session_token=self.s3_session_token,
                environment=os.environ,
            ),
        )
        return location, cluster_id


def show_accepted(source: Source, path: str, bind_port: int, output: str) -> None:
    """Assign an empty prefix to the log in the data directory ``path``."""
    try:
        location, _ = source.locate()
    except SettingsError as error:
        raise click.UsageError(error.detail) from error
    with closing(open_store(location)) as store:
        prefix = accept_empty_bucket(store, path, bind_port, SystemClock())
    out.record({"bucket": location.bucket, "prefix": prefix}, output)


def show_verified(source: Source, output: str) -> None:
    """Verify a bucket and print the result. Raise CommandExit if it has faults."""
    faults: list[dict[str, str]] = []

    def fault(key: str, why: str) -> None:
        out.print_stderr(f"{key}: {why}")
        if len(faults) < FAULTS_LISTED_MAX:
            faults.append({"key": key, "fault": why})

    with source.opened() as (_, bucket):
        row = _format_times(asdict(verify.verify(bucket, fault, source.new_progress())))
    if output in ("json", "ndjson"):
        out.record(row | {"first_faults": faults}, output)
    else:
        out.record(row, output)
    if row["faults"]:
        raise CommandExit(exits.FAILED)


def show_restored(
    source: Source,
    path: str,
    bind_port: int,
    node_id: str,
    output: str,
    *,
    mode: RestoreMode,
    skips: bool,
    partial_transactions: PartialTransactionPolicy,
) -> None:
    """Restore a data directory. With ``skips``, omit corrupt objects instead of failing."""

    def fault(key: str, why: str) -> None:
        if not skips:
            raise ObjectDamaged(f"{key}: {why} (use --skip-damaged to skip it)")
        out.print_stderr(f"skipped: {key}: {why}")

    # Each full collection would traverse the listing of the bucket, which has no cycles.
    gc.set_threshold(100_000)
    # Every thread that waits for the GIL wakes up once per interval.
    sys.setswitchinterval(0.1)
    with source.opened() as (_, bucket):
        found = restore_directory(
            bucket,
            path,
            bind_port=bind_port,
            node_id=node_id,
            version=__version__,
            clock=SystemClock(),
            fault=fault,
            mode=mode,
            progress=source.new_progress(),
            partial_transactions=partial_transactions,
            warn=lambda text: out.print_stderr(f"warning: {text}"),
        )
    if found.hidden_records:
        out.print_stderr(
            f"warning: hid {found.hidden_records} messages of transactions that may be only partly "
            "uploaded; to restore them, use --keep-partial-transactions"
        )
    if found.hidden_in_compacted:
        out.print_stderr(
            f"warning: hid messages in the compacted topics {', '.join(found.hidden_in_compacted)}; "
            "if a version before 0.6.0 has compacted them since the recovery "
            "point, the keys of those messages are missing"
        )
    if not (found.transactions_atomic or partial_transactions == "keep"):
        out.print_stderr(
            "warning: transactions, if any, may be partially restored: some objects were skipped "
            "or do not record them, such as those that version 0.3.0 wrote"
        )
    if found.skipped_objects:
        out.print_stderr(
            "warning: the messages of the skipped objects are lost, even from before the recovery "
            "point; readers get a gap for them"
        )
    if found.segments and not found.recovery_point_exact:
        out.print_stderr(
            "warning: the bucket records no recovery point, so this is the time of its newest "
            "message; earlier messages that a leader had not uploaded are missing"
        )
    row = _format_times(asdict(found))
    del row["hidden_in_compacted"]
    out.record({"directory": path, "recovery_point": row.pop("recovery_point")} | row, output)


def show_rows(source: Source, query: str, output: str, *, skips: bool) -> None:
    """Run a query and print its rows, streaming them if the output format allows."""
    with (
        source.opened() as (store, bucket),
        sql.query(
            store,
            bucket.cluster_id,
            query,
            SystemClock(),
            source.new_progress(),
            skips_damaged=skips,
        ) as found,
    ):
        names = found.columns
        rows = (dict(zip(names, map(_to_json, row), strict=True)) for row in found.rows())
        if output in ("ndjson", "raw"):
            for row in rows:
                if output == "raw" and isinstance(value := next(iter(row.values())), str):
                    out.print_payload(value.encode())
                else:
                    out.rows([row], output)
        else:
            out.rows(list(rows), output)
    newest = datetime.fromtimestamp(found.newest_ns // SECOND_NS, UTC)
    print_note = out.print_stderr if output == "table" else out.print_hint
    print_note(f"the bucket has messages up to {_to_json(newest)}; {sql.UPLOAD_ADVICE}")


def _format_times(row: Mapping[str, Any]) -> dict[str, object]:
    """Format ``*_ns`` fields as RFC 3339 and drop the suffix. Zero becomes None."""
    fields: dict[str, object] = {}
    for name, value in row.items():
        if name.endswith("_ns"):
            fields[name.removesuffix("_ns")] = rfc3339(value) if value else None
        else:
            fields[name] = value
    return fields


def _to_json(value: object) -> object:
    """Convert a DuckDB value to a JSON-compatible one."""
    if isinstance(value, bytes | bytearray):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": base64.b64encode(value).decode()}
    if isinstance(value, Mapping):
        return {str(_to_json(key)): _to_json(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(inner) for inner in value]
    if isinstance(value, datetime | date | time):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, timedelta | Decimal | UUID):
        return str(value)
    return value
