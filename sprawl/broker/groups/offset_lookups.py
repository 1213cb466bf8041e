"""Remember which clients have recently sent ListOffsets for a topic.

A consumer without a committed offset asks the partition's leader for the offset that its
``auto.offset.reset`` selects. The request names no group, so the group's coordinator finds it by the
client ids and hosts of the members.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from sprawl.broker.operations.requests.groups import ClientKey, LookupTimes

_ENTRIES_MAX: Final = 10_000
_CLIENT_ID_LENGTH_MAX: Final = 255


def client_key(client_id: str, host: str) -> ClientKey:
    """Return the key of a client, with a bounded size."""
    return client_id[:_CLIENT_ID_LENGTH_MAX], host


class OffsetLookups:
    """The latest lookups that this node has served, by client and topic id."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns: Final = now_ns
        self._times: Final = OrderedDict[tuple[ClientKey, int], LookupTimes]()

    def record(self, client: ClientKey, topic_id: int, *, is_earliest: bool) -> None:
        """Store the time of a lookup, and evict the oldest entry if the table is full."""
        known, now_ns = self._times.pop((client, topic_id), LookupTimes()), self._now_ns()
        self._times[client, topic_id] = (
            LookupTimes(now_ns, known.other_ns)
            if is_earliest
            else LookupTimes(known.earliest_ns, now_ns)
        )
        if len(self._times) > _ENTRIES_MAX:
            self._times.popitem(last=False)

    def find(self, clients: Iterable[ClientKey], topic_id: int) -> LookupTimes:
        """Return the latest times among some clients."""
        found = [times for one in clients if (times := self._times.get((one, topic_id)))]
        return LookupTimes(
            max((one.earliest_ns for one in found), default=0),
            max((one.other_ns for one in found), default=0),
        )
