"""Query a single-cluster directory store while no node is running. Needs the ``sql`` extra."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from sprawl._native import topic_id_parse
from sprawl.cloud.store.bucket_reader import choose_cluster
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.tools import sql
from sprawl.errors import ObjectNotFound
from sprawl.system.clock import SystemClock
from tests.support.storage.files import Ranges

BUCKET: Final = "messages"

# Within a run of consecutive offsets, offset minus row number is constant.
_RANGES: Final = """
    select topic_id, partition, min("offset"), max("offset") + 1 from (
        select topic_id, partition, "offset",
            "offset" - dense_rank() over (partition by topic_id, partition order by "offset") as run
        from messages
    ) group by topic_id, partition, run order by 3
"""


def settings_of(objects: Path) -> dict[str, str]:
    """Return the settings for a node whose cloud tier is in this folder."""
    return {
        "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
        "SPRAWL_STORAGE_CLOUD_BUCKET": BUCKET,
        "MINIO_ENDPOINT": f"file://{objects}",
    }


def rows_of(objects: Path, query: str) -> list[Sequence[object]]:
    """Run a query over all rows in the segments, including duplicates and removed messages."""
    import duckdb

    if not (paths := list(map(str, objects.glob(f"{BUCKET}/sprawl/*/data/*/*.parquet")))):
        raise ObjectNotFound("the bucket has no segment yet")
    with duckdb.connect() as connection:
        connection.read_parquet(paths, hive_partitioning=True).create_view("messages")
        return list(connection.execute(query).fetchall())


def readable_rows(objects: Path, query: str) -> list[Sequence[object]]:
    """Run a query as ``sprawlctl tier query`` does."""
    clock = SystemClock()
    store = FolderStore(parse_location(f"file://{objects}", bucket=BUCKET, region=""))
    cluster_id = choose_cluster(store, clock, "", "the bucket")
    with sql.query(store, cluster_id, query, clock) as found:
        return list(found.rows())


def moved_offsets(objects: Path) -> dict[tuple[int, int], Ranges]:
    """Return the offsets in the bucket, by partition."""
    found: dict[tuple[int, int], Ranges] = defaultdict(list)
    for topic_id, partition, first, end in rows_of(objects, _RANGES):
        assert isinstance(topic_id, str) and isinstance(partition, int)
        assert isinstance(first, int) and isinstance(end, int)
        found[topic_id_parse(topic_id) or 0, partition].append((first, end))
    return found
