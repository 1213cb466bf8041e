"""The worker's part of a cold read: what is fetched, what is kept, what is given out."""

import threading
from pathlib import Path

import msgspec
import pytest

from sprawl._native import Page, SegmentManifest
from sprawl.errors import LogDamaged, ObjectNotFound
from sprawl.log.cloud.cold_page import PageAsked, PageFound, Place
from sprawl.log.cloud.reading import Kept
from tests.models import segment
from tests.unit.log.cloud.test_segment_work import PREFIX, Work

MIB = 1 << 20


class Segment:
    """A segment in a folder, and reads of its largest partition."""

    def __init__(self, folder: Path) -> None:
        self.work = Work(folder)
        answer = self.work.build(segment.window(copies=300))
        self.piece = bytes(answer.body)
        self.manifest = SegmentManifest(self.piece)
        self.work.call("segments.put", {"prefix": PREFIX, "key": self.manifest.key})
        self.file = self.work.top / self.manifest.key
        self.range = max(self.manifest.partitions, key=lambda found: found[5])

    def page(
        self, offset: int, bytes_max: int = MIB, *, records_max: int = 0, is_anew: bool = False
    ) -> tuple[PageFound, bytes]:
        topic_id, partition, *_ = self.range
        asked = PageAsked(PREFIX, topic_id, partition, offset, 0, records_max, bytes_max, is_anew)
        answer = self.work.call("segments.page", msgspec.to_builtins(asked), self.piece)
        return msgspec.convert(answer.members, PageFound), bytes(answer.body)

    def decoded(self, offset: int, bytes_max: int) -> tuple[bytes, int, int] | None:
        data, footer_at = self.file.read_bytes(), self.manifest.footer_at
        place = (self.range[0], self.range[1], offset, 0, 0, bytes_max)
        return self.manifest.page(data[footer_at:], 0, data[:footer_at], *place)


def test_pages_follow_each_other_and_fetch_once(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    first, last = made.range[3:5]
    offset, pages, requests = first, 0, 0
    while offset <= last:
        found, envelopes = made.page(offset, 1_000)
        assert (envelopes, found.end, found.records) == made.decoded(offset, 1_000)
        offset, pages, requests = found.end, pages + 1, requests + found.requests
    assert pages > 2
    assert requests == 2, "the footer and one range"


def test_a_page_ends_where_no_more_is_wanted(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    first = made.range[3]
    whole, envelopes = made.page(first)
    found, few = made.page(first, records_max=10)
    assert found.end == first + 10 < whole.end
    assert found.records == 10
    assert len(few) < len(envelopes)
    rest, others = made.page(found.end)
    assert rest.end == whole.end
    want = (*made.range[:2], first, 0, 1 << 62, 0)
    assert Page(want, whole.end, [few, others], []).end == whole.end


def test_an_offset_that_the_segment_does_not_have_is_damage(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    with pytest.raises(LogDamaged, match="holds no offset"):
        made.page(made.range[4] + 1)


def test_damage_is_kept_until_it_is_asked_for_anew(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    sound = made.file.read_bytes()
    made.file.write_bytes(bytes([sound[0], sound[1], sound[2], sound[3]]) + b"x" * 60 + sound[64:])
    with pytest.raises(LogDamaged):
        made.page(made.range[3])
    made.file.write_bytes(sound)
    with pytest.raises(LogDamaged):
        made.page(made.range[3])
    assert made.page(made.range[3], is_anew=True)[0].requests == 2


def test_what_is_fetched_ahead_is_there_when_it_is_wanted(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    key = PREFIX + made.manifest.key
    footer_at, size = made.manifest.footer_at, made.manifest.size
    answer = made.work.call("segments.ahead", {"place": (key, footer_at, size - footer_at)})
    assert answer.members == {"requests": 1, "fetched_bytes": size - footer_at}
    assert made.page(made.range[3])[0].requests == 1


def test_many_who_want_the_same_wait_for_one_fetch() -> None:
    kept, place = Kept(100), ("key", 0, 10)
    begun, may_end = threading.Event(), threading.Event()
    found: list[bytes] = []

    def fetch() -> bytes:
        begun.set()
        assert may_end.wait(20)
        return b"0123456789"

    def never() -> bytes:
        raise AssertionError("it was under way")

    threads = [threading.Thread(target=lambda: found.append(kept.get(place, fetch)))]
    threads[0].start()
    assert begun.wait(20)
    threads += [
        threading.Thread(target=lambda: found.append(kept.get(place, never))) for _ in range(3)
    ]
    for thread in threads[1:]:
        thread.start()
    may_end.set()
    for thread in threads:
        thread.join(20)
    assert found == [b"0123456789"] * 4


def test_a_fetch_that_failed_is_tried_by_the_next() -> None:
    kept, place = Kept(100), ("key", 0, 1)

    def fail() -> bytes:
        raise ObjectNotFound("not there")

    with pytest.raises(ObjectNotFound):
        kept.get(place, fail)
    assert kept.get(place, lambda: b"x") == b"x"


def test_the_oldest_go_when_too_much_is_kept() -> None:
    kept = Kept(25)
    fetched: list[Place] = []

    def get(number: int) -> None:
        place = ("key", 10 * number, 10)
        kept.get(place, lambda: fetched.append(place) or bytes(10))  # type: ignore[func-returns-value]

    for number in (0, 1, 0, 2, 0, 1):
        get(number)
    assert [start // 10 for _, start, _ in fetched] == [0, 1, 2, 1]
