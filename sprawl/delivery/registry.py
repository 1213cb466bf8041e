"""Which subscriptions and consumer groups a cluster has, whoever serves them.

In: their committed records. Out: lists and counts of those outside some slots, which the caller knows better. Invariant: it
has nothing that may still be cut. Source: docs/design/subscription-slots.md.
"""

from bisect import bisect_left, insort
from collections.abc import Container, Iterator
from itertools import islice
from typing import Final, NamedTuple

from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.groups import Group, slot_of_group


class Listed(NamedTuple):
    """A subscription as lists show it."""

    name: str
    config: SubscriptionConfig
    slot: int
    revision: int = 0
    """Above 0 it is in parts."""


class Registry:
    """Empty on a node that holds its log alone."""

    def __init__(self) -> None:
        self._by_number: Final[dict[int, Listed]] = {}
        self._by_name: Final[dict[str, Listed]] = {}
        self._names: Final[list[str]] = []
        # By topic or pattern: the slots of those that name it, by their ids.
        self._naming: Final[dict[str, dict[int, int]]] = {}
        self._groups: Final[dict[bytes, Group]] = {}

    def __len__(self) -> int:
        return len(self._by_number)

    @property
    def groups_count(self) -> int:
        """Groups of all slots."""
        return len(self._groups)

    def get(self, number: int) -> Listed | None:
        """The subscription with this id."""
        return self._by_number.get(number)

    def put(self, number: int, listed: Listed | None) -> None:
        """The subscription with this id is so from now on; None: there is none.

        Two may have one name for a moment: after a crash in the middle of a seal, records come again of which states have later ones.
        """
        if (known := self._by_number.pop(number, None)) is not None:
            if self._by_name.get(known.name) is known:
                del self._by_name[known.name]
                del self._names[bisect_left(self._names, known.name)]
            for topic in known.config.topics:
                del self._naming[topic][number]
                if not self._naming[topic]:
                    del self._naming[topic]
        if listed is not None:
            if listed.name not in self._by_name:
                insort(self._names, listed.name)
            self._by_number[number] = self._by_name[listed.name] = listed
            for topic in listed.config.topics:
                self._naming.setdefault(topic, {})[number] = listed.slot

    def put_group(self, key: bytes, group: Group | None) -> None:
        """The same of the group that has a record under this key."""
        if group is None:
            self._groups.pop(key, None)
        else:
            self._groups[key] = group

    def listed(self, first: str, besides: Container[int]) -> Iterator[Listed]:
        """Subscriptions by their names, from this one on."""
        names = islice(self._names, bisect_left(self._names, first), None)
        return (one for name in names if (one := self._by_name[name]).slot not in besides)

    def count(self, topic: str, besides: Container[int]) -> int:
        """How many subscriptions name exactly this topic."""
        return sum(slot not in besides for slot in self._naming.get(topic, {}).values())

    def groups(self, besides: Container[int]) -> Iterator[Group]:
        """Groups in no order."""
        return (one for one in self._groups.values() if slot_of_group(one.name) not in besides)
