"""Index the users of one source, the auth file or the cluster. A change costs only its own size."""

from bisect import bisect_left, insort
from collections.abc import Mapping
from typing import Final, NamedTuple

from sprawl.security.acls import AclSet
from sprawl.security.namespaces import ReservedNames, ReservedTopics
from sprawl.security.scram import Verifier
from sprawl.security.users import UserRecord


class Expiring(NamedTuple):
    """The number of users that expire soon, and the expiry and name of the first."""

    users_count: int
    first: tuple[int, str] | None


class UserIndex:
    """User records by name, token hash, expiry and the names that they reserve."""

    def __init__(self) -> None:
        self.records: Final[dict[str, UserRecord]] = {}
        self.sorted_names: Final[list[str]] = []
        self.names_by_token_hash: Final[dict[str, str]] = {}
        self.verifiers: Final[dict[str, tuple[Verifier, ...]]] = {}
        self.names_with_older_secrets: Final[set[str]] = set()
        self.reserved_names: Final = ReservedNames()
        self.reserved_topics: Final = ReservedTopics()
        self._expiries: Final[list[tuple[int, str]]] = []
        self._acl_sets: Final[dict[str, AclSet]] = {}

    def add(self, record: UserRecord) -> None:
        """Add a record whose name is not in the index."""
        name = record.name
        self.records[name] = record
        insort(self.sorted_names, name)
        self.names_by_token_hash.update(dict.fromkeys(_token_hashes(record), name))
        if record.verifiers:
            self.verifiers[name] = record.verifiers
        if record.older_secrets:
            self.names_with_older_secrets.add(name)
        if record.expires_at_s is not None:
            insort(self._expiries, (record.expires_at_s, name))
        self.reserve(record)

    def reserve(self, record: UserRecord) -> None:
        """Reserve the subscription names and topics that a record's rights name."""
        self.reserved_names.add(record.name, record.rights.subscriptions)
        self.reserved_topics.add(record.name, _reserved_topics(record))

    def remove(self, name: str) -> None:
        """Remove a record, if there is one."""
        self._acl_sets.pop(name, None)
        if (record := self.records.pop(name, None)) is None:
            return
        del self.sorted_names[bisect_left(self.sorted_names, name)]
        for sha256 in _token_hashes(record):
            if self.names_by_token_hash.get(sha256) == name:
                del self.names_by_token_hash[sha256]
        self.verifiers.pop(name, None)
        self.names_with_older_secrets.discard(name)
        if record.expires_at_s is not None:
            del self._expiries[bisect_left(self._expiries, (record.expires_at_s, name))]
        self.reserved_names.remove(name, record.rights.subscriptions)
        self.reserved_topics.remove(name, _reserved_topics(record))

    def acl_set(self, name: str) -> AclSet:
        """Return a user's bindings. The object is kept, because it caches their compiled form."""
        if (found := self._acl_sets.get(name)) is None:
            record = self.records.get(name)
            found = self._acl_sets[name] = AclSet(() if record is None else record.acls)
        return found

    def expiring(self, period_s: range, ignored: Mapping[str, object]) -> Expiring:
        """Find the users that expire in a period, other than those named in ``ignored``."""
        first, end = (
            bisect_left(self._expiries, (at, "")) for at in (period_s.start, period_s.stop)
        )
        # The intersection iterates over the smaller of the two.
        expiries = (
            self.records[name].expires_at_s for name in self.records.keys() & ignored.keys()
        )
        count = end - first - sum(at is not None and at in period_s for at in expiries)
        ordered = (self._expiries[at] for at in range(first, end))
        return Expiring(count, next((one for one in ordered if one[1] not in ignored), None))


def _token_hashes(record: UserRecord) -> list[str]:
    return [one.sha256 for one in (record, record.previous) if one is not None and one.sha256]


def _reserved_topics(record: UserRecord) -> tuple[str, ...]:
    return record.rights.read + record.rights.fetch + record.rights.manage
