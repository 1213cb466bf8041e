"""Keep one credential or topic from filling a table that all clients share.

Any owner may add entries up to the table's limit. Beyond it lies a reserve, in which an owner may
hold at most a fixed multiple of the space that is still free. An owner that filled the table alone
is therefore rejected at the limit, and each further owner leaves part of the reserve to the next.
"""

from collections import Counter
from typing import Final, Literal, NamedTuple

from sprawl.errors import RateLimited
from sprawl.limits import TABLE_RESERVE_DIVISOR
from sprawl.metrics.limit_usage import Usage, is_nearly_reached


class Owner(NamedTuple):
    """The credential or topic that an entry counts against."""

    kind: Literal["credential", "topic"]
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


def owner_of(credential: str | None, topic: str) -> Owner:
    """Return the credential as the owner, or the topic if authentication is off."""
    return Owner("credential", credential) if credential else Owner("topic", topic)


def table_capacity(limit: int) -> int:
    """Return the size of a table with its reserve."""
    return limit + limit // TABLE_RESERVE_DIVISOR


class FairShare:
    """Counts each owner's part of a table, and decides which owners may add to it.

    ``unit`` names the entries in errors. The caller supplies the table's total, which may include
    the entries of other nodes.
    """

    def __init__(self, limit: int, unit: str) -> None:
        self.limit: Final = limit
        self._unit: Final = unit
        self.counts: Final = Counter[Owner]()

    def add(self, owner: Owner, amount: int = 1) -> None:
        """Change an owner's usage by ``amount``, which may be negative."""
        self.counts[owner] += amount
        assert self.counts[owner] >= 0, f"{owner} released more than it held"
        if not self.counts[owner]:
            del self.counts[owner]

    def require(self, owner: Owner, total: int, amount: int = 1) -> None:
        """Raise RateLimited unless ``owner`` may add ``amount`` to a table that holds ``total``."""
        if amount <= 0 or total + amount <= self.limit:
            return
        free, held = table_capacity(self.limit) - total - amount, self.counts[owner]
        if held + amount > TABLE_RESERVE_DIVISOR * free:
            raise RateLimited(
                f"the limit of {self.limit} {self._unit} is reached, and {owner} has {held} of "
                "them on this node; delete unused ones first"
            )

    def usage(self, total: int) -> Usage:
        """Return ``total``, with the largest owner if the table is nearly full."""
        if not self.counts or not is_nearly_reached(total, self.limit):
            return total, ""
        ((owner, count),) = self.counts.most_common(1)
        return total, f"{owner}, with {count}"
