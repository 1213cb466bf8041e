"""Run the docs/reference/sql.md examples, which read the cloud tier without a node."""

import json
import re
import shutil
import sys
from datetime import date

import pytest

from sprawl.cloud.store.layout import manifest_key
from sprawl.cloud.store.location import StoreLocation
from tests.models.bucket import CLUSTER, FolderBucket
from tests.scale.conftest import BUCKET, TABLE_BUCKET, block, run, run_python
from tests.support.nodes.sprawlctl import run_ctl

# 3 records a batch of the two topics in turn, 5 batches a day from 22:13 on: tests/models/bucket.py.
# All of "größe" has expired, and so has the first record of each other batch.
DAYS = [("2023-11-14", "orders.eu", 6, 0), ("2023-11-16", "orders.eu", 6, 0)]


def object_names_of(folder: FolderBucket) -> dict[str, str]:
    return {"/srv/objects/sprawl-messages": folder.url.removeprefix("file://"), "CLUSTER": CLUSTER}


def query_of_the_document() -> tuple[str, str]:
    """Return the bucket URL and SQL of the documented command."""
    head, query, _ = block("DuckDB", "bash").split('"')
    words = head.split()
    assert words[:3] == ["sprawlctl", "tier", "query"]
    return words[4].replace("CLUSTER", CLUSTER), query


def check_days(printed: str) -> None:
    rows = [json.loads(line) for line in printed.splitlines()]
    assert [tuple(row.values()) for row in rows] == DAYS


CTL = [sys.executable, "-m", "sprawl.cli.ctl", "tier"]


@pytest.mark.needs("duckdb")
def test_the_command_queries_a_folder(folder: FolderBucket) -> None:
    _, query = query_of_the_document()
    check_days(run([*CTL, "query", "--from", folder.url, query, "-o", "ndjson"]))


@pytest.mark.needs("duckdb", "minio")
def test_the_command_queries_a_bucket(minio: StoreLocation) -> None:
    place, query = query_of_the_document()
    assert place == f"s3://{BUCKET}/{CLUSTER}"
    check_days(run([*CTL, "query", "--from", place, query, "-o", "ndjson"], variables(minio)))


def variables(minio: StoreLocation) -> dict[str, str]:
    return {
        "MINIO_ENDPOINT": minio.url,
        "MINIO_ACCESS_KEY": minio.access_key,
        "MINIO_SECRET_KEY": minio.secret_key,
    }


@pytest.mark.long
@pytest.mark.needs("minio")
def test_a_bucket_is_verified_and_restored_as_a_folder_is(
    minio: StoreLocation, folder: FolderBucket, tmp_path_factory: pytest.TempPathFactory
) -> None:
    place = ["--from", f"s3://{BUCKET}", "-o", "json"]
    verified = run([*CTL, "verify", *place], variables(minio))
    assert verified == run([*CTL, "verify", "--from", folder.url, "-o", "json"])
    assert json.loads(verified)["faults"] == 0
    target = tmp_path_factory.mktemp("data")
    restored = run(
        [*CTL, "restore", "--take-over", *place, "--path", str(target)], variables(minio)
    )
    assert json.loads(restored)["records"] == 36


# Of the offsets 10 to 27 in ``table``, every third has expired, and the others are purged or hidden.
READABLE = [14, 15, 17, 18, 23, 24]


@pytest.mark.needs("duckdb")
def test_the_command_omits_removed_and_hidden_rows(table: FolderBucket) -> None:
    query = 'select "offset" from messages order by 1'
    rows = json.loads(run([*CTL, "query", "--from", table.url, query, "-o", "json"]))
    assert [row["offset"] for row in rows] == READABLE


@pytest.mark.needs("duckdb")
@pytest.mark.parametrize("loses_manifest", [False, True])
def test_the_command_fails_rather_than_omit_a_missing_segment(table, tmp_path, loses_manifest):
    copy = FolderBucket(tmp_path)
    shutil.copytree(table.top, copy.top, dirs_exist_ok=True)
    key = min(copy.top.glob("data/*/*.parquet")).relative_to(copy.top).as_posix()
    for name in (key, manifest_key(key))[: 1 + loses_manifest]:
        (copy.top / name).unlink()
    words = "tier", "query", "--from", copy.url, "select count(*) from messages"
    failed, skipped = run_ctl(*words), run_ctl(*words, "--skip-damaged")
    assert (failed.returncode, failed.stdout) == (1, "")
    assert key in failed.stderr and "--skip-damaged" in failed.stderr
    assert skipped.returncode == 0 and f"the result omits {key}" in skipped.stderr
    other_days = run_ctl(*words[:-1], f"{words[-1]} where day > '2023-11-15'")
    assert other_days.returncode == 0, other_days.stderr


def check_example(code: str, names: dict[str, str], offsets: str, result: object) -> None:
    """Check what an example prints, and the offsets that the expression finds in its table."""
    head, _, tail = code.rpartition("\nprint(")
    printed = run_python(f"{head}\nprint(sorted({offsets}))\nprint({tail}", names, timeout_s=900)
    assert printed.splitlines()[-2:] == [repr(READABLE), repr(result)]


@pytest.mark.needs("duckdb")
def test_duckdb_reads_a_folder(table: FolderBucket) -> None:
    offsets = "row[0] for row in messages['offset'].fetchall()"
    code = block("A consistent table", "python")
    check_example(code, object_names_of(table), offsets, [("orders.eu", 6)])


POLARS = "messages.collect()['offset']", [(b"", b"", 23)]


@pytest.mark.needs("polars")
def test_polars_reads_a_folder(table: FolderBucket) -> None:
    code = re.sub(r"(?ms)^options = \{.*?^\}", "options = None", block("Polars", "python"))
    code = code.replace(f"s3://{BUCKET}", "/srv/objects/sprawl-messages")
    check_example(code, object_names_of(table), *POLARS)


def in_the_bucket(minio: StoreLocation) -> dict[str, str]:
    """Map the examples' placeholders to the MinIO test bucket."""
    return {
        "http://localhost:9000": minio.url,
        "ACCESS_KEY": minio.access_key,
        "SECRET_KEY": minio.secret_key,
        "CLUSTER": CLUSTER,
        BUCKET: TABLE_BUCKET,
    }


@pytest.mark.needs("polars", "minio")
def test_polars_reads_a_bucket(minio: StoreLocation) -> None:
    check_example(block("Polars", "python"), in_the_bucket(minio), *POLARS)


HOURS = [(date(2023, 11, 14), 22, "orders.eu", 4, 0), (date(2023, 11, 16), 12, "orders.eu", 2, 0)]
SPARK = "row.offset for row in messages.select('offset').collect()", HOURS


@pytest.mark.needs("spark")
def test_spark_reads_a_folder(table: FolderBucket) -> None:
    lines = block("Spark", "python").splitlines(keepends=True)
    code = "".join(line for line in lines if "s3a." not in line and "packages" not in line)
    code = code.replace(f"s3a://{BUCKET}", "/srv/objects/sprawl-messages")
    check_example(code, object_names_of(table), *SPARK)


@pytest.mark.needs("spark", "minio")
@pytest.mark.timeout(900)
def test_spark_reads_a_bucket(minio: StoreLocation) -> None:
    check_example(block("Spark", "python"), in_the_bucket(minio), *SPARK)
