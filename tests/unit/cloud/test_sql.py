"""SQL queries over a bucket."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.layout import object_day, topics_key, trash_key
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.tools import sql
from sprawl.errors import InvalidRequest, NotAvailable, ObjectNotFound, StoreUnreachable
from tests.models import batch, segment
from tests.models.bucket import CLUSTER, DAY_NS, FolderBucket, filled, topic_record
from tests.support.fakes.clock import ManualClock

needs_duckdb = pytest.mark.needs("duckdb")


class CountingStore(FolderStore):
    """A store that records its reads and fails them while ``fails`` is set."""

    def __init__(self, made: FolderBucket) -> None:
        super().__init__(parse_location(made.endpoint, bucket=made.name, region=""))
        self.ranges: list[tuple[str, int, int]] = []
        self.fails = False

    def get(
        self, key: str, deadline: Deadline, *, start: int = 0, length: int | None = None
    ) -> bytes:
        if self.fails:
            raise StoreUnreachable("it is gone")
        data = super().get(key, deadline, start=start, length=length)
        self.ranges.append((key, start, len(data)))
        return data


@contextmanager
def run_query(
    store: FolderStore, query: str, now_ns: int = segment.APPEND_NS
) -> Iterator[list[tuple[object, ...]]]:
    with sql.query(store, CLUSTER, query, ManualClock(now_ns)) as found:
        yield [tuple(row) for row in found.rows()]


@pytest.mark.medium
@needs_duckdb
def test_a_query_sees_every_message_once(tmp_path: Path) -> None:
    store = CountingStore(filled(tmp_path))
    query = (
        'select topic, count(*), count(distinct "offset"), min(append_time), max(day) from messages'
    )
    with run_query(store, f"{query} group by topic order by topic") as rows:
        first = datetime.fromtimestamp(segment.APPEND_NS // 1_000_000_000, UTC)
        assert [row[:3] for row in rows] == [("größe", 18, 18), ("orders.eu", 18, 18)]
        assert rows[1][3] == first.replace(microsecond=123_456)
        assert rows[1][4] == date(2023, 11, 16)


@needs_duckdb
def test_expired_messages_are_omitted(tmp_path: Path) -> None:
    query = "select topic, count(*), count(expiry_time) from messages group by 1"
    later_ns = segment.APPEND_NS + 1000 * DAY_NS
    with run_query(CountingStore(filled(tmp_path)), query, later_ns) as rows:
        assert rows == [("orders.eu", 12, 0)]


@needs_duckdb
def test_deleted_topics_and_incomplete_uploads_are_omitted(tmp_path: Path) -> None:
    made = FolderBucket(tmp_path)
    records = {
        key: topic_record(name, deleted_ns=name == "größe") for key, name in segment.TOPICS.items()
    }
    made.move(segment.window(), records)
    (incomplete,) = made.move(segment.window(start=6))
    (made.top / topics_key(incomplete.key)).unlink()
    with run_query(CountingStore(made), "select topic, count(*) from messages group by 1") as rows:
        assert rows == [("orders.eu", 9)]


@pytest.mark.medium
@needs_duckdb
def test_query_downloads_only_the_needed_ranges(tmp_path: Path) -> None:
    made = FolderBucket(tmp_path)
    (manifest,) = made.move(segment.large_window(200))
    store = CountingStore(made)
    with run_query(
        store, 'select topic, max("offset") from messages group by 1 order by 1'
    ) as rows:
        assert rows == [("größe", 6399), ("orders.eu", 6399)]
    assert manifest.size > 12_000_000
    assert sum(count for *_, count in store.ranges) < manifest.size / 20
    store.ranges.clear()
    one = "select octet_length(value) from messages where topic = 'orders.eu' and \"offset\" = 3000"
    with run_query(store, one) as rows:
        assert rows == [(1024,)]
    # One row group of four.
    assert sum(count for *_, count in store.ranges) < manifest.size / 2


@needs_duckdb
@pytest.mark.medium
def test_a_query_for_one_day_reads_only_its_files(tmp_path: Path) -> None:
    store = CountingStore(filled(tmp_path, [segment.window(step_ns=DAY_NS)]))
    with run_query(
        store, "select topic, day, count(value) from messages group by all order by day"
    ) as rows:
        topic, day, count = rows[2]
    query = f"select count(value) from messages where topic = '{topic}' and "
    for condition in (f"day = '{day}'", f"append_time between '{day}' and '{day} 23:59'"):
        store.ranges.clear()
        with run_query(store, query + condition) as rows:
            assert rows == [(count,)]
        keys = [key.split("/", 2)[2] for key, *_ in store.ranges if key.endswith(".parquet")]
        assert set(map(object_day, keys)) == {str(day)}
    with run_query(store, query + "day = '2001-01-01'") as rows:
        assert rows == [(0,)]


@needs_duckdb
def test_a_segment_that_is_replaced_during_a_query_is_read_from_the_trash(tmp_path, monkeypatch):
    made, find_readable = filled(tmp_path), sql.find_readable

    def find_and_replace(*arguments, **options):
        readable = find_readable(*arguments, **options)
        for info in readable.segments:
            made.put(trash_key(info.key), made.read(info.key))
            (made.top / info.key).unlink()
        return readable

    monkeypatch.setattr(sql, "find_readable", find_and_replace)
    with run_query(CountingStore(made), "select count(*) from messages") as rows:
        assert rows == [(36,)]


@needs_duckdb
def test_results_are_fetched_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql, "QUERY_ROWS_COUNT", 7)
    with run_query(CountingStore(filled(tmp_path)), "select * from messages") as rows:
        assert len(rows) == 36


@needs_duckdb
@pytest.mark.parametrize(
    "query",
    [
        "copy messages to 'x.parquet'",
        "create table x as select 1",
        "insert into x select * from messages",
        "with a as (select 1) insert into x select * from a",
        "attach 'x.db'",
        "install httpfs",
        "set threads = 1",
        "pragma version",
        "select 1; select 2",
        "",
    ],
)
def test_only_a_single_select_is_accepted(
    tmp_path: Path, query: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = CountingStore(filled(tmp_path))
    monkeypatch.chdir(tmp_path)
    with (
        pytest.raises(InvalidRequest, match="must be exactly one SELECT statement"),
        run_query(store, query),
    ):
        pass
    assert [entry.name for entry in tmp_path.iterdir()] == ["messages"]


@needs_duckdb
def test_invalid_query_gives_a_one_line_error(tmp_path: Path) -> None:
    store = CountingStore(filled(tmp_path))
    with (
        pytest.raises(InvalidRequest, match='"nope" not found') as caught,
        run_query(store, "select nope from messages"),
    ):
        pass
    assert "\n" not in caught.value.detail


@needs_duckdb
def test_store_error_is_raised_instead_of_a_query_error(tmp_path: Path) -> None:
    store = CountingStore(filled(tmp_path))
    store.fails = True
    with (
        pytest.raises(StoreUnreachable, match="it is gone"),
        run_query(store, "select * from messages"),
    ):
        pass


@needs_duckdb
def test_cluster_without_segments_is_reported(tmp_path: Path) -> None:
    with (
        pytest.raises(ObjectNotFound, match="has no segment yet"),
        run_query(CountingStore(FolderBucket(tmp_path)), "select 1"),
    ):
        pass


def test_missing_packages_give_an_install_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(__import__("sys").modules, "duckdb", None)
    with (
        pytest.raises(NotAvailable, match="sql extra: run pip install 'duckdb"),
        run_query(CountingStore(filled(tmp_path)), "select 1"),
    ):
        pass


@needs_duckdb
def test_create_times_are_clamped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A payload with the bytes of the footer's schema element must stay as it is.
    value = b"\x0bcreate_time\x25\x12\x4c\x8c\x11\x1c\x1c"
    times_ms = [1_700_000_000_123, 1_700_000_000_000_000_000, -(2**60)]
    monkeypatch.setattr(
        segment, "RECORDS", [batch.Record(ms, value=value, ttl_s=60) for ms in times_ms]
    )
    made = FolderBucket(tmp_path)
    made.move(segment.window(1))
    query = 'select create_time, value from (select * from messages) order by "offset"'
    with run_query(CountingStore(made), query) as rows:
        assert rows == [
            (datetime(2023, 11, 14, 22, 13, 20, 123_000, UTC), value),
            (datetime(9999, 12, 31, 23, 59, 59, 999_000, UTC), value),
            (datetime(1, 1, 1, tzinfo=UTC), value),
        ]
    query = "select count(*) from messages where create_time between '2023-11-14' and '2023-11-15'"
    with run_query(CountingStore(made), query) as rows:
        assert rows == [(1,)]
