"""The records that let a restarted copier continue, while this node serves the coordinator's slot."""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

import xxhash
from msgspec import Struct, json

from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.name_map import NameMap
from sprawl.delivery.state.records import Records
from sprawl.limits import MIRROR_RECORDS_MAX
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.metrics.limit_usage import Usage
from sprawl.security.fair_share import FairShare, Owner
from sprawl.util.decoding import prepared

_RECORD_KEY_PREFIX: Final = kind_code("MIRROR")


class Promotion(Struct, array_like=True, frozen=True, tag="promotion"):
    """A topic that was promoted and then deleted, with the ids of its source."""

    topic: str
    cluster_id: str
    topic_id: str


class CopiedAcl(Struct, array_like=True, frozen=True, tag="acl"):
    """The digest of an ACL binding that a copier has seen in a source cluster."""

    cluster_id: str
    digest: str

    @property
    def sort_key(self) -> str:
        """Its position in a list."""
        return self.digest + self.cluster_id


Entry = Promotion | CopiedAcl


class MirrorRecords:
    """The stored entries. A change takes effect at once, and the caller waits until it is durable."""

    kinds: Final = ("MIRROR",)

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        self._authors: Final[dict[Entry, Owner]] = {}
        self._shares: Final = FairShare(MIRROR_RECORDS_MAX, "records of mirrors")
        self.promotions: NameMap[set[Promotion]] = NameMap()
        """By topic name."""
        self.acls: NameMap[CopiedAcl] = NameMap()
        """By ``sort_key``."""

    def load(self, _slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load the entries, which are all in the coordinator's slot."""
        for key, value in found.items():
            if decoded := decode_or_log("mirror", key, value, _decode):
                self._cache(*decoded)

    def unload(self, slots: Collection[int]) -> None:
        """Unload the entries if the coordinator's slot is among ``slots``."""
        if COORDINATOR_SLOT in slots:
            self._authors.clear()
            self._shares.counts.clear()
            self.promotions, self.acls = NameMap(), NameMap()

    def usage(self) -> Usage:
        """Return the usage of ``MIRROR_RECORDS_MAX``."""
        return self._shares.usage(len(self._authors))

    def add(self, entries: Iterable[Entry], author: Owner) -> None:
        """Append the entries that are new. Raises RateLimited."""
        if added := {one for one in entries if one not in self._authors}:
            self._shares.require(author, len(self._authors), len(added))
            records = [(_key(one), json.encode((one, author))) for one in added]
            self._records.write_all(COORDINATOR_SLOT, records)
            for one in added:
                self._cache(one, author)

    def remove(self, entries: Iterable[Entry]) -> None:
        """Delete the entries that exist."""
        if removed := {one for one in entries if one in self._authors}:
            self._records.write_all(COORDINATOR_SLOT, [(_key(one), None) for one in removed])
            for one in removed:
                self._uncache(one)

    def _cache(self, entry: Entry, author: Owner) -> None:
        self._authors[entry] = author
        self._shares.add(author)
        if isinstance(entry, CopiedAcl):
            self.acls[entry.sort_key] = entry
        elif entry.topic in self.promotions:
            self.promotions[entry.topic].add(entry)
        else:
            self.promotions[entry.topic] = {entry}

    def _uncache(self, entry: Entry) -> None:
        self._shares.add(self._authors.pop(entry), -1)
        if isinstance(entry, CopiedAcl):
            del self.acls[entry.sort_key]
            return
        self.promotions[entry.topic].remove(entry)
        if not self.promotions[entry.topic]:
            del self.promotions[entry.topic]


def _key(entry: Entry) -> bytes:
    return _RECORD_KEY_PREFIX + xxhash.xxh3_128_digest(json.encode(entry))


def _decode(value: bytes) -> tuple[Entry, Owner]:
    return json.decode(value, type=prepared(tuple[Entry, Owner]))
