"""A reference model of a compacted partition. Records are (offset, key, value)."""


def table(records):
    """Return the state that a consumer builds from the records."""
    latest = {key: value for _, key, value in records}
    return {key: value for key, value in latest.items() if value is not None}


def compacted(records, *, keeps_tombstones):
    """Return what a complete compaction leaves. The last record always stays."""
    latest = sorted({record[1]: record for record in records}.values())
    return [one for one in latest if keeps_tombstones or one[2] is not None or one == records[-1]]


def assert_consistent(found, published):
    """Check what must hold at every stage of a compaction."""
    assert found == sorted(set(found) & set(published))
    assert table(found) == table(published)
    assert found[-1] == published[-1]
