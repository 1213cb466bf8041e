"""What is passed on: the newest update of each member, a bounded number of times.

In: updates. Out: those for one datagram. Invariants: one entry a member, so never more than members; what was
sent least goes first; an entry ends after ``times_max`` datagrams.
"""

import math

from msgspec import Struct

from sprawl.cluster.gossip.messages import Update, size_of


class _Entry(Struct):
    update: Update
    size: int
    sent_count: int = 0


class News:
    """Updates on their way to everybody."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._entries

    def put(self, update: Update) -> None:
        """Takes the place of what was said of the same member."""
        self._entries.pop(update.member.node_id, None)
        self._entries[update.member.node_id] = _Entry(update, size_of(update))

    def drop(self, node_id: str) -> None:
        """Says nothing more of this member."""
        self._entries.pop(node_id, None)

    def take(self, room_bytes: int, members_count: int) -> tuple[Update, ...]:
        """Updates for one datagram, in at most ``room_bytes``."""
        times_max = 4 * math.ceil(math.log10(members_count + 1))
        taken = []
        for entry in sorted(self._entries.values(), key=lambda entry: entry.sent_count):
            if entry.size > room_bytes:
                continue
            room_bytes -= entry.size
            entry.sent_count += 1
            taken.append(entry.update)
            if entry.sent_count >= times_max:
                del self._entries[entry.update.member.node_id]
        return tuple(taken)
