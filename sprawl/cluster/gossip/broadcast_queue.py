"""Queue membership updates to be piggybacked on outgoing datagrams."""

import math

from msgspec import Struct

from sprawl.cluster.gossip.messages import Update, size_of


class _Entry(Struct):
    update: Update
    size: int
    sent_count: int = 0


class BroadcastQueue:
    """Keeps the latest update of each member until it has been sent O(log n) times."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._entries

    def put(self, update: Update) -> None:
        """Queue an update, replacing any earlier one about the same member."""
        self._entries.pop(update.member.node_id, None)
        self._entries[update.member.node_id] = _Entry(update, size_of(update))

    def drop(self, node_id: str) -> None:
        """Discard the queued update about a member."""
        self._entries.pop(node_id, None)

    def take(self, free_bytes: int, members_count: int) -> tuple[Update, ...]:
        """Return the least-sent updates that fit in ``free_bytes``, and count them as sent.

        The cluster size ``members_count`` sets how often an update is sent before it is dropped.
        """
        transmits_max = 4 * math.ceil(math.log10(members_count + 1))
        taken = []
        for entry in sorted(self._entries.values(), key=lambda entry: entry.sent_count):
            if entry.size > free_bytes:
                continue
            free_bytes -= entry.size
            entry.sent_count += 1
            taken.append(entry.update)
            if entry.sent_count >= transmits_max:
                del self._entries[entry.update.member.node_id]
        return tuple(taken)
