"""Splitting a page's messages and cursors at a gap."""

import pytest

from sprawl.client.backend import cursor_encode, topic_id_text
from sprawl.client.gap import gaps_of, parted, places_of
from sprawl.client.message import Gap, Message

A, B = 7, 8
LOST = Gap(0, 4, 8, "damaged")


def messages(topic_id: int, *offsets: int) -> list[Message]:
    name = topic_id_text(topic_id)
    return [Message("t", name, 0, offset, 0, None, b"", []) for offset in offsets]


def cursor(**nexts: int) -> str:
    ids = {"a": A, "b": B}
    return cursor_encode([(ids[name], 0, 0, next_) for name, next_ in nexts.items()])


def nexts(text: str) -> list[int]:
    return list(places_of(text).values())


def test_pattern_gap_does_not_split_unaffected_topics() -> None:
    page = messages(A, 0, 3, 8, 9) + messages(B, 10, 11)
    found = parted(page, [LOST], cursor(a=10, b=12), begun=cursor(a=0, b=10))
    assert found.messages == messages(A, 0, 3) + messages(B, 10, 11)
    assert nexts(found.cursor) == [4, 12]
    assert nexts(found.cursor_behind) == [8, 12]
    assert found.lost == [LOST]


def test_ambiguous_pattern_gap_loses_no_messages() -> None:
    page = messages(A, 0, 3, 8, 9) + messages(B, 3, 4, 5)
    found = parted(page, [LOST], cursor(a=10, b=6), begun="")
    assert found.messages == messages(A, 0, 3) + messages(B, 3)
    assert nexts(found.cursor) == [4, 4]
    assert nexts(found.cursor_behind) == [8, 4]
    assert found.lost == [LOST]


def test_gap_header_is_parsed() -> None:
    assert gaps_of("0;4-8;damaged, 3;9-11;lost_tail") == [LOST, Gap(3, 9, 11, "lost_tail")]
    with pytest.raises(ValueError, match="unpack"):
        gaps_of("0;4-8")
