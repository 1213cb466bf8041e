"""Node IDs and start numbers."""

from uuid import UUID

from sprawl.common.model import (
    first_start,
    is_same_directory,
    merge_ranges,
    node_id_of,
    short_id,
    start_of,
)


def test_a_node_id_is_a_version_4_uuid_of_the_bytes_given() -> None:
    text = node_id_of(bytes(range(16)))
    assert UUID(text).version == 4
    assert text == str(UUID(text))
    assert short_id(text) == "00010203"


def test_starts_are_numbered_from_one_and_no_two_directories_share_a_number() -> None:
    first, later = first_start(1_800_000_000_000_000_000), first_start(1_800_000_000_001_000_000)
    assert [start_of(first + more) for more in range(3)] == [1, 2, 3]
    assert later > first + 900_000
    assert is_same_directory(first, first + 900_000) and not is_same_directory(first, later)
    assert first_start(9_000_000_000_000_000_000) < 2**63, "peers receive only 63 bits"


def test_ranges_merge_if_they_touch_or_overlap_within_the_length_limit() -> None:
    ranges = [(9, 12), (0, 4), (1, 2), (4, 6), (11, 13)]
    assert merge_ranges(ranges) == [(0, 6), (9, 13)]
    assert merge_ranges(ranges, length_max=4) == [(0, 4), (4, 6), (9, 13)]
