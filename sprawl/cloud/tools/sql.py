"""Run a SQL query over a bucket's segments with DuckDB, without a node.

Only a single SELECT is accepted, and only the byte ranges it needs are downloaded. DuckDB reads
through Sprawl's object store, because its own S3 reader is an extension that it downloads at run
time. The packages of the ``sql`` extra are imported on first use.
"""

import contextlib
import fnmatch
import itertools
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from sprawl._native import topic_id_text
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.layout import cluster_prefix, trash_key
from sprawl.cloud.store.objects import Deadline, ObjectInfo, ObjectStore
from sprawl.cloud.tools.progress import NO_PROGRESS, Progress
from sprawl.cloud.tools.readable_rows import ReadableRows, find_readable
from sprawl.cloud.tools.sql_blobs import rewrite_blob_operands
from sprawl.cloud.tools.sql_create_time import (
    CLAMPED_CREATE_TIME,
    TRAILER_BYTES,
    declare_microseconds,
    footer_start,
)
from sprawl.cloud.tools.sql_days import find_days
from sprawl.errors import InvalidRequest, NotAvailable, ObjectNotFound, SprawlError
from sprawl.limits import BUCKET_CALL_TIMEOUT_S, QUERY_ROWS_COUNT
from sprawl.system.clock import SECOND_NS, Clock

UPLOAD_ADVICE: Final = (
    "nodes upload messages after -diskToCloudAge, or on `sprawlctl tier move --to cloud`"
)
# Each of DuckDB's threads makes one request at a time.
_THREADS_COUNT_MIN: Final = 16
_URL_SCHEME: Final = "sprawl"
_RESTORED_INFIX: Final = "~restored-"
_MISSING_PACKAGES_MESSAGE: Final = (
    "tier query needs the sql extra: run pip install 'duckdb>=2,<3' 'fsspec>=2025.3' 'pytz>=2025.1'"
)


class Result:
    """The unique column names and rows of a query result."""

    def __init__(self, cursor: Any, names: Sequence[str], newest_ns: int) -> None:
        self._cursor = cursor
        self.columns: Final = _unique_names(names)
        # The newest append time in the bucket's latest uploads.
        self.newest_ns: Final = newest_ns

    def rows(self) -> Iterator[Sequence[object]]:
        """Yield the rows in order, fetching a bounded number at a time."""
        while found := self._cursor.fetchmany(QUERY_ROWS_COUNT):
            yield from found


@contextlib.contextmanager
def query(
    store: ObjectStore,
    cluster_id: str,
    sql: str,
    clock: Clock,
    progress: Progress = NO_PROGRESS,
    *,
    skips_damaged: bool = False,
) -> Iterator[Result]:
    """Run one SELECT over the ``messages`` view, which has the segment columns and ``day``.

    The view has the messages that a reader could read, as of the bucket's metadata object.

    Raises NotAvailable if the ``sql`` extra is not installed, and InvalidRequest unless ``sql`` is
    a single valid SELECT. Raises ObjectDamaged for a missing segment, unless ``skips_damaged``.
    Store errors propagate.
    """
    try:
        import duckdb
        import fsspec
        import pytz
    except ImportError as error:
        raise NotAvailable(_MISSING_PACKAGES_MESSAGE, code="not_available") from error
    del fsspec, pytz  # Imported only to give a clearer error than DuckDB does.
    prefix = cluster_prefix(cluster_id)
    files = _Files(store, prefix, clock, progress)
    with tempfile.TemporaryDirectory() as folder, duckdb.connect() as connection:
        try:
            _configure_connection(connection, folder, files)
            statement = _only_select(duckdb, sql)
            days = find_days(connection, sql)
            readable = find_readable(
                Bucket(store, cluster_id, clock), days, progress, skips_damaged=skips_damaged
            )
            if not readable.segments:
                raise ObjectNotFound(f"cluster {cluster_id} has no segment yet; {UPLOAD_ADVICE}")
            files.add(readable.segments)
            progress.start("Reading segments")
            _create_view(connection, prefix, readable, clock.now_ns())
            if rewritten := rewrite_blob_operands(connection, sql):
                # A column without an alias is named after the expression as the user wrote it.
                names = connection.sql(sql).columns
                connection.execute(rewritten)
            else:
                names = [column[0] for column in connection.execute(statement).description]
            yield Result(connection, names, readable.newest_ns)
        except duckdb.Error as error:
            if files.failure is not None:
                raise files.failure from error
            raise InvalidRequest(" ".join(str(error).split())) from error


def _unique_names(names: Sequence[str]) -> list[str]:
    """Add ``_1``, ``_2`` and so on to repeated names, avoiding the names of other columns."""
    unique: list[str] = []
    taken = set(names)
    for name in names:
        numbered = (f"{name}_{number}" for number in itertools.count(1))
        unique.append(next(one for one in numbered if one not in taken) if name in unique else name)
        taken.add(unique[-1])
    return unique


def _configure_connection(connection: Any, folder: str, files: _Files) -> None:
    connection.register_filesystem(_file_system(files))
    connection.execute(
        f"set temp_directory = '{folder}'; set timezone = 'UTC';"
        f"set threads = {max(_THREADS_COUNT_MIN, os.process_cpu_count() or 0)};"
        "set autoinstall_known_extensions = false; set autoload_known_extensions = false;"
    )


def _create_view(connection: Any, prefix: str, readable: ReadableRows, now_ns: int) -> None:
    paths = [f"{_URL_SCHEME}://{prefix}{info.key}" for info in readable.segments]
    connection.read_parquet(paths, hive_partitioning=True).create_view("_rows")
    connection.execute(
        "create table _topics as select unnest(?::varchar[]) as id, unnest(?::varchar[]) as name",
        [list(map(topic_id_text, readable.topics)), list(readable.topics.values())],
    )
    removed = [(*place, 0, start) for place, start in readable.starts.items()] + readable.hidden
    connection.execute(
        "create table _removed as select unnest(?::varchar[]) as id, unnest(?::integer[]) as number,"
        " unnest(?::bigint[]) as low, unnest(?::bigint[]) as high",
        [
            [topic_id_text(one[0]) for one in removed],
            *([one[column] for one in removed] for column in (1, 2, 3)),
        ],
    )
    # An undelete can rename a topic. Otherwise the stored column lets DuckDB skip row groups.
    is_renamed = any(_RESTORED_INFIX in name for name in readable.topics.values())
    replaced = f"{CLAMPED_CREATE_TIME} as create_time{', name as topic' if is_renamed else ''}"
    connection.execute(
        f"create view messages as select _rows.* replace ({replaced})"  # noqa: S608
        " from _rows join _topics on _topics.id = topic_id"
        " anti join _removed on _removed.id = topic_id and number = partition"
        ' and "offset" >= low and "offset" < high'
        f" where expiry_time is null or epoch_us(expiry_time) > {now_ns // 1000}"
    )


def _only_select(duckdb: Any, sql: str) -> Any:
    statements = duckdb.extract_statements(sql)
    if len(statements) != 1 or statements[0].type != duckdb.StatementType.SELECT:
        raise InvalidRequest("the query must be exactly one SELECT statement")
    return statements[0]


class _Files:
    """Object access for DuckDB. Caches listed metadata and remembers the last store error."""

    def __init__(self, store: ObjectStore, prefix: str, clock: Clock, progress: Progress) -> None:
        self._prefix = prefix
        self._progress = progress
        self.failure: SprawlError | None = None
        self._object_store = store
        self._clock = clock
        self._object_infos: dict[str, ObjectInfo] = {}
        self._footer_starts: dict[str, int] = {}

    @property
    def keys(self) -> Iterable[str]:
        """The keys of the known objects."""
        return self._object_infos.keys()

    def add(self, listed: Iterable[ObjectInfo]) -> None:
        """Cache the metadata of objects whose keys are relative to the cluster's prefix."""
        self._object_infos |= {self._prefix + info.key: info for info in listed}

    def info(self, key: str) -> ObjectInfo:
        """Return an object's metadata."""
        if key not in self._object_infos:
            self._object_infos[key] = self._call(self._object_store.head, key)
        return self._object_infos[key]

    def read(self, key: str, start: int, end: int) -> bytes:
        """Read the bytes ``[start, end)`` of a segment, with ``create_time`` in microseconds."""
        found: bytes = self._call(self._get, key, start=start, length=end - start)
        self._progress.advance(len(found))
        # DuckDB reads the end of a file first, and then the whole footer if that was too little.
        if end == self.info(key).size_bytes and len(found) >= TRAILER_BYTES:
            self._footer_starts[key] = footer_start(found, end)
        if start <= (footer_at := self._footer_starts.get(key, -1)) < end:
            return declare_microseconds(found, footer_at - start)
        return found

    def _get(self, key: str, deadline: Deadline, *, start: int, length: int) -> bytes:
        try:
            return self._object_store.get(key, deadline, start=start, length=length)
        except ObjectNotFound:
            # A merge or a revision can replace a segment during the query.
            moved = self._prefix + trash_key(key.removeprefix(self._prefix))
            with contextlib.suppress(ObjectNotFound):
                return self._object_store.get(moved, deadline, start=start, length=length)
            raise

    def _call(self, call: Callable[..., Any], key: str, **arguments: object) -> Any:
        try:
            return call(key, Deadline(self._clock, BUCKET_CALL_TIMEOUT_S), **arguments)
        except SprawlError as error:
            self.failure = error
            raise


def _file_system(files: _Files) -> object:
    """Wrap the objects in an fsspec file system that DuckDB can register."""
    from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

    class File(AbstractBufferedFile):
        def _fetch_range(self, start: int, end: int) -> bytes:
            return files.read(self.path, start, end)

    class FileSystem(AbstractFileSystem):
        protocol = _URL_SCHEME
        cachable = False

        def glob(self, path: str, **_: object) -> list[str]:
            # DuckDB expands each path, and matching all of them would take quadratic time.
            key = self._strip_protocol(path)
            return [key] if key in files.keys else fnmatch.filter(files.keys, key)

        def info(self, path: str, **_: object) -> dict[str, object]:
            key = self._strip_protocol(path)
            return {"name": key, "size": files.info(key).size_bytes, "type": "file"}

        def modified(self, path: str) -> datetime:
            modified_ns = files.info(self._strip_protocol(path)).modified_ns
            return datetime.fromtimestamp(modified_ns // SECOND_NS, UTC)

        def _open(self, path: str, mode: str = "rb", **_: object) -> File:
            return File(self, path, mode, cache_type="none")

    return FileSystem()
