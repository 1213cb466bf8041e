"""Earlier releases and SQL engines read a segment that has a row group for each partition."""

import subprocess
import sys

import pytest

from sprawl._native import SegmentManifest, build_segments
from tests.compat.builds import with_release
from tests.models import segment

RECORDS_BY_PARTITION = [1, 1, 40, 300, 2]
READ_WITH_FOOTER = """
import pathlib, sys
from sprawl._native import SegmentManifest
encoded, data = (pathlib.Path(path).read_bytes() for path in sys.argv[1:])
manifest = SegmentManifest(encoded)
for partition in range(len(manifest.partitions)):
    page = manifest.page(data[manifest.footer_at:], 0, data, 7, partition, 0, 0, 0, 1 << 20)
    sys.stdout.buffer.write(page[0])
"""


@pytest.fixture
def log(tmp_path):
    entries = segment.partitioned_window(RECORDS_BY_PARTITION)
    _, [(encoded, data)] = build_segments([entries], segment.topics())
    assert len(SegmentManifest(encoded).checksums) == 5, "four row groups and the footer"
    (tmp_path / "manifest").write_bytes(encoded)
    (tmp_path / "data").write_bytes(data)
    return entries


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.needs("older-revision")
@with_release("0.2.0", "0.3.0", "0.4.0")
def test_an_earlier_release_decodes_every_partition(release, log, tmp_path):
    command = sys.executable, "-c", READ_WITH_FOOTER, tmp_path / "manifest", tmp_path / "data"
    decoded = subprocess.check_output(command, cwd=release)
    assert segment.records_of(decoded) == segment.records_of(log)


@pytest.mark.needs("duckdb")
@pytest.mark.usefixtures("log")
def test_duckdb_reads_every_partition(tmp_path):
    import duckdb

    query = (
        "select sum(octet_length(value)) from read_parquet(?) group by partition order by partition"
    )
    rows = duckdb.execute(query, [str(tmp_path / "data")]).fetchall()
    assert rows == [(1024 * count,) for count in RECORDS_BY_PARTITION]
