"""The compiled stream multiplexer: its guarantees, and agreement with the Python model."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from sprawl._hot import streams as compiled
from sprawl.errors import LinkBroken
from sprawl.limits import FORWARD_FRAME_RECORDS, FORWARD_OVERDRAFT_BYTES_MAX, FORWARD_WINDOW_BYTES
from tests.models import streams as plain


class Sink:
    """Records every callback."""

    def __init__(self, name: str, told: list[object]) -> None:
        self._tell = lambda *what: told.append((name, *what))
        self.stream: Any = None

    def fed(self, data: bytes) -> None:
        self._tell("fed", data)

    def ended(self, unseen: int) -> None:
        self._tell("ended", unseen)
        if self.stream is not None:
            self.stream.end()

    def cut(self, unseen: int) -> None:
        self._tell("cut", unseen)

    def closed(self) -> None:
        self._tell("closed")

    def write_paused(self) -> None:
        self._tell("paused")

    def write_resumed(self) -> None:
        self._tell("resumed")


class Two:
    """Two connected multiplexers. ``deliver`` moves frames between them."""

    def __init__(self, module: Any) -> None:
        self.told: list[object] = []
        self.there: list[Any] = []
        self.one = self._streams(module, "one", self._reject)
        self.two = self._streams(module, "two", self._accept)

    def _streams(self, module: Any, name: str, accept: Callable[..., None]) -> Any:
        tell = lambda what: lambda: self.told.append((name, what))  # noqa: E731 - told twice
        return module.Streams(
            accept,
            wake=tell("wake"),
            hurry=tell("hurry"),
            failed=pytest.fail,
        )

    def _reject(self, *_: object) -> None:
        pytest.fail("unexpected stream to the first node")

    def _accept(self, *said: Any) -> None:
        *client, stream = said
        self.told.append(("accept", *client))
        sink = Sink(f"there {len(self.there)}", self.told)
        stream.sink, sink.stream = sink, stream
        self.there.append(stream)

    def open(self, number: int) -> Any:
        return self.one.open("10.0.0.1", 4000 + number, 1, 7, Sink(f"here {number}", self.told))

    def deliver(self) -> None:
        for sender, receiver in ((self.one, self.two), (self.two, self.one)):
            while (frame := sender.take()) is not None:
                self.told.append(("frame", frame))
                receiver.receive(frame)


def play(module: Any, seed: int) -> list[object]:
    """Run a seeded random history against one implementation and return its trace."""
    rng = Random(seed)
    two = Two(module)
    here: list[Any] = []
    for _ in range(300):
        streams = here + two.there
        act = rng.randrange(12)
        if act == 0 or not streams:
            here.append(two.open(len(here)))
        elif act <= 5:
            rng.choice(streams).write(rng.randbytes(rng.choice([1, 100, 70_000, 300_000])))
        elif act == 6:
            rng.choice(streams).pause()
        elif act == 7:
            rng.choice(streams).resume()
        elif act == 8 and rng.random() < 0.3:
            rng.choice(streams).end()
        elif act == 9 and rng.random() < 0.3:
            rng.choice(streams).reset(dismisses=rng.random() < 0.5)
        else:
            two.deliver()
        two.told.append((two.one.count, two.two.count, [s.backlog_bytes for s in streams]))
        two.told.append([stream.is_dismissed for stream in streams])
        two.told.append((two.one.overdraft_bytes, two.two.overdraft_bytes))
    two.one.cut()
    return two.told


@pytest.mark.parametrize("seed", range(30))
def test_compiled_streams_match_the_reference_model(seed: int) -> None:
    assert play(compiled, seed) == play(plain, seed)


def test_data_in_flight_is_limited_to_one_window() -> None:
    two = Two(compiled)
    stream = two.open(0)
    two.deliver()
    two.there[0].pause()
    for _ in range(6):
        stream.write(bytes(FORWARD_WINDOW_BYTES // 2))
    two.deliver()
    fed = lambda: sum(len(t[2]) for t in two.told if isinstance(t, tuple) and t[1] == "fed")  # noqa: E731
    assert fed() == FORWARD_WINDOW_BYTES
    assert stream.backlog_bytes == 2 * FORWARD_WINDOW_BYTES
    two.there[0].resume()
    for _ in range(10):
        two.deliver()
    assert (fed(), stream.backlog_bytes) == (3 * FORWARD_WINDOW_BYTES, 0)


def received_bytes(two):
    return sum(len(event[2]) for event in two.told if event[1] == "fed")


def test_large_request_and_response_do_not_wait_for_credit():
    two, size = Two(compiled), 4_000_000
    stream = two.open(0)
    stream.write(bytes(size))
    assert stream.backlog_bytes == 0
    two.deliver()
    two.there[0].write(bytes(size))
    two.deliver()
    assert received_bytes(two) == 2 * size
    two.deliver()
    assert two.one.overdraft_bytes == two.two.overdraft_bytes == 0


def test_stalled_readers_share_one_overdraft_even_if_their_streams_end():
    two, size = Two(compiled), 3_000_000
    readers = [two.open(number) for number in range(5)]
    two.deliver()
    for reader, writer in zip(readers, two.there, strict=True):
        reader.pause()
        writer.write(bytes(size))
        writer.end()
        two.deliver()
    assert received_bytes(two) == 5 * FORWARD_WINDOW_BYTES + FORWARD_OVERDRAFT_BYTES_MAX
    readers[4].resume()
    for _ in range(20):
        two.deliver()
    assert ("here 4", "ended", 0) in two.told
    readers[0].reset()
    for reader in readers[1:]:
        reader.resume()
    for _ in range(20):
        two.deliver()
    assert (received_bytes(two), two.two.count, two.two.overdraft_bytes) == (5 * size, 0, 0)


def test_small_writes_never_overdraw():
    two = Two(compiled)
    stream = two.open(0)
    for _ in range(10):
        stream.write(bytes(100_000))
    assert stream.backlog_bytes == 1_000_000 - FORWARD_WINDOW_BYTES


def test_many_requests_flush_early_but_responses_do_not() -> None:
    two = Two(compiled)
    here = [two.open(number) for number in range(FORWARD_FRAME_RECORDS)]
    two.deliver()
    two.told.clear()
    for stream in here[1:]:
        stream.write(b"asked")
    assert two.told == [("one", "wake")]
    here[0].write(b"asked")
    assert two.told == [("one", "wake"), ("one", "hurry")]
    two.deliver()
    two.told.clear()
    for stream in two.there:
        stream.write(b"answered")
    assert two.told == [("two", "wake")]


def test_lost_stream_reports_its_unsent_bytes() -> None:
    two = Two(compiled)
    stream = two.open(0)
    stream.write(b"gone")
    two.deliver()
    stream.write(b"kept")
    frame = two.one.take()
    two.one.give_back(frame)
    stream.write(bytes(FORWARD_WINDOW_BYTES))
    two.one.cut()
    assert two.told[-1] == ("here 0", "cut", 4 + FORWARD_WINDOW_BYTES)


@pytest.mark.parametrize(
    "frame",
    [
        b"\x02",
        b"\x02\0\0\0\x01\0\0\0\x09\0\0\0short",
        b"\x01\0\0\0\x01\0\0\0\0\0\0\0",
        b"\x01\0\0\0\x01\0\0\0\x0c\0\0\0\x63" + bytes(11),
    ],
)
def test_invalid_frame_closes_the_link(frame: bytes) -> None:
    with pytest.raises(LinkBroken):
        Two(compiled).two.receive(frame)
