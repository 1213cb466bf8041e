"""Check a subscription's delivery guarantees for one partition.

Every message in the final log must be delivered and acknowledged. A message may be delivered only
after an ack was sent for the latest delivery of the previous message with its key. Redelivery
requires a node crash or an expired lease.

Assumes a key-ordered subscription that starts at the beginning, and consumers that only ack.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from tests.faults.history import Ack, Give, Publish, Settled

_SECOND: Final = 1_000_000_000

Death = tuple[int, int]
"""The times at which a process kill started and completed."""

Finding = tuple[str, str]
"""The failed check and its details."""


@dataclass(slots=True)
class Deliveries:
    """One subscription's events for one partition, in file order."""

    gives: list[Give] = field(default_factory=list)
    acks: list[Ack] = field(default_factory=list)
    settled: list[Settled] = field(default_factory=list)


@dataclass(slots=True)
class _Message:
    """One message's deliveries in time order, and its possible and confirmed acks."""

    gives: list[Give] = field(default_factory=list)
    begun: list[int] = field(default_factory=list)
    done: list[int] = field(default_factory=list)


def check_deliveries(
    of: Deliveries,
    stored: Iterable[tuple[int, Publish]],
    deaths: Sequence[Death],
    figures: Counter[str],
) -> Iterator[Finding]:
    """Check deliveries against ``stored``, the final messages by offset."""
    messages = _messages(of)
    end = max((settled.offset for settled in of.settled), default=0)
    before: dict[str, tuple[int, _Message]] = {}
    for offset, publish in stored:
        message = messages[offset]
        if offset >= end:
            yield "queue-unfinished", f"{publish.msg_id} {offset}, settled up to {end}"
        elif not message.gives:
            yield "never-given", f"{publish.msg_id} {offset}"
        elif not message.begun:
            yield "settled-unsaid", f"{publish.msg_id} {offset}: settled without an ack"
        if len(message.done) > 1:
            yield "acked-twice", f"{publish.msg_id} {offset}"
        yield from _check_again(f"{publish.msg_id} {offset}", message, deaths, figures)
        if not publish.key:
            continue
        if publish.key in before:
            earlier, last = before[publish.key]
            if any(_was_open(last, give, deaths) for give in message.gives):
                yield "key-overtaken", f"{publish.key}: {offset} was given while {earlier} was open"
        before[publish.key] = offset, message


def _messages(of: Deliveries) -> Mapping[int, _Message]:
    messages: defaultdict[int, _Message] = defaultdict(_Message)
    for give in sorted(of.gives, key=lambda give: give.t_ret):
        for offset, *_ in give.seen:
            messages[offset].gives.append(give)
    for ack in of.acks:
        for offset, result in ack.results:
            if result != "stale":
                messages[offset].begun.append(ack.t_inv)
            if result == "ok":
                messages[offset].done.append(ack.t_ret)
    return messages


def _was_open(message: _Message, other: Give, deaths: Sequence[Death]) -> bool:
    """Return True if the message was in flight, with no ack sent, when ``other`` was delivered.

    A crash can lose an ack. The resulting redelivery then comes later than ``other``.
    """
    given = (
        give.t_inv
        for give in message.gives
        if give.t_inv <= other.t_ret
        and not any(other.t_inv <= end and begin <= give.t_ret for begin, end in deaths)
    )
    last = max(given, default=0)
    return not any(last <= begun <= other.t_ret for begun in message.begun)


def _check_again(
    name: str,
    message: _Message,
    deaths: Sequence[Death],
    figures: Counter[str],
) -> Iterator[Finding]:
    """Check that every redelivery has a cause and that none follows a confirmed ack."""
    for first, second in pairwise(message.gives):
        if any(begin <= second.t_ret and first.t_inv <= end for begin, end in deaths):
            figures["redelivered after a crash"] += 1
        elif second.t_ret - first.t_inv >= first.lease_s * _SECOND:
            figures["redelivered after lease expiry"] += 1
        else:
            yield "given-early", f"{name}: again, and neither the node nor the lease had ended"
    if message.done and any(give.t_inv > min(message.done) for give in message.gives):
        yield "given-after-ack", name
