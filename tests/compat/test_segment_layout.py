"""SQL engines read a segment that has a row group for each partition."""

import pytest

from sprawl._native import SegmentManifest, build_segments
from tests.models import segment

RECORDS_BY_PARTITION = [1, 1, 40, 300, 2]


@pytest.mark.needs("duckdb")
def test_duckdb_reads_every_partition(tmp_path):
    import duckdb

    entries = segment.partitioned_window(RECORDS_BY_PARTITION)
    _, [(encoded, data)] = build_segments([entries], segment.topics())
    assert len(SegmentManifest(encoded).checksums) == 5, "four row groups and the footer"
    (tmp_path / "data").write_bytes(data)
    query = (
        "select sum(octet_length(value)) from read_parquet(?) group by partition order by partition"
    )
    rows = duckdb.execute(query, [str(tmp_path / "data")]).fetchall()
    assert rows == [(1024 * count,) for count in RECORDS_BY_PARTITION]
