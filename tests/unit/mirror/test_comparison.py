"""The differences that ``mirror verify`` reports, and those that compaction explains."""

import pytest

from sprawl.mirror.comparison import compare_records


def log(text):
    """Return a record for each letter, which is its key. A capital letter is a tombstone."""
    return [
        (offset, 1000, key.lower().encode(), None if key.isupper() else b"v", None)
        for offset, key in enumerate(text)
        if key != "."
    ]


@pytest.mark.parametrize(
    ("source", "target", "horizon_ms", "expected"),
    [
        ("a.cd", "a.cx", None, (2, None)),
        ("abc", "axc", None, (1, "offset 1 differs in its key")),
        ("aba", ".ba", None, (0, "offset 0 is only in the source")),
        ("ab", "abc", None, (2, "offset 2 is only in the target")),
        ("aba", ".ba", 0, (2, None)),
        (".bcda", "abc", 0, (2, None)),
        (".bcd", "abcd", 0, (2, "offset 0 is only in the target")),
        (".b.", "abA", 2000, (1, None)),
        ("abA", "ab.", 0, (2, "offset 2 is only in the source")),
    ],
)
def test_offsets_below_three(source, target, horizon_ms, expected):
    assert compare_records(log(source), log(target), 3, horizon_ms) == expected
