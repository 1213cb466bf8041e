"""Decode and search the segments in a bucket, whether or not a manifest lists their rows."""

import tempfile
from collections.abc import Mapping
from pathlib import Path

from sprawl.cloud.store.bucket_reader import Bucket, choose_cluster
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.store.worker import open_store
from sprawl.errors import ObjectNotFound
from sprawl.system.clock import SystemClock


def open_bucket(settings: Mapping[str, str]) -> Bucket:
    """Open the bucket that a node's settings name."""
    place = parse_location(
        settings["MINIO_ENDPOINT"],
        bucket=settings["SPRAWL_STORAGE_CLOUD_BUCKET"],
        region="",
        access_key=settings.get("MINIO_ACCESS_KEY", ""),
        secret_key=settings.get("MINIO_SECRET_KEY", ""),
    )
    store, clock = open_store(place), SystemClock()
    return Bucket(store, choose_cluster(store, clock, "", ""), clock)


def stored_payloads(bucket: Bucket, prefix: str = "") -> list[bytes]:
    """Return the sorted payloads in all Parquet objects, by default with the trash. Needs DuckDB."""
    import duckdb

    found: list[bytes] = []
    with tempfile.TemporaryDirectory() as folder, duckdb.connect() as connection:
        for number, info in enumerate(list(bucket.objects(prefix))):
            try:
                data = bucket.read(info.key)
            except ObjectNotFound:
                # It may have moved to a key that the listing lacks.
                return stored_payloads(bucket, prefix)
            if data.startswith(b"PAR1"):
                path = Path(folder, f"{number}.parquet")
                path.write_bytes(data)
                rows = connection.read_parquet(str(path)).select("value").fetchall()
                found += (value for (value,) in rows if value is not None)
    return sorted(found)
