"""Derive the topics that count against a principal's partition and storage quotas."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from sprawl.security.acls import AclBinding, Operation, PatternType, Permission, ResourceType
from sprawl.security.rules import is_topic_pattern
from sprawl.security.users import UserRecord


class TopicQuota(NamedTuple):
    """Limits on the total of the topics that match ``patterns``. Zero means unlimited."""

    patterns: tuple[str, ...]
    partitions: int
    stored_bytes: int


class TopicQuotaIndex:
    """The topic quotas of the auth file and of the cluster's users. The file takes precedence."""

    def __init__(self) -> None:
        self._in_file: dict[str, TopicQuota | None] = {}
        self._in_cluster: Final[dict[str, TopicQuota]] = {}
        self._on_change: Callable[[str, TopicQuota | None], None] | None = None

    def watch(self, on_change: Callable[[str, TopicQuota | None], None]) -> None:
        """Report each user's quota now, and whenever it may have changed."""
        self._on_change = on_change
        self._report(self._in_file.keys() | self._in_cluster.keys())

    def use_file(self, records: Iterable[UserRecord]) -> None:
        """Replace the rules of the auth file."""
        old, self._in_file = self._in_file, {one.name: topic_quota(one) for one in records}
        self._report(old.keys() | self._in_file.keys())

    def put_user(self, name: str, record: UserRecord | None) -> None:
        """Replace or remove one of the cluster's users."""
        self._in_cluster.pop(name, None)
        if record is not None and (quota := topic_quota(record)) is not None:
            self._in_cluster[name] = quota
        self._report([name])

    def _report(self, names: Iterable[str]) -> None:
        if self._on_change is not None:
            for name in names:
                self._on_change(name, self._in_file.get(name, self._in_cluster.get(name)))


def topic_quota(record: UserRecord) -> TopicQuota | None:
    """Return the quota on the topics that a user manages, or may create by a topic ACL."""
    quotas = record.quotas
    if not (quotas.partitions or quotas.stored_bytes):
        return None
    creatable = filter(is_topic_pattern, map(_creatable_pattern, record.acls))
    patterns = tuple(sorted({*record.rights.manage, *creatable}))
    return TopicQuota(patterns, quotas.partitions, quotas.stored_bytes)


def _creatable_pattern(binding: AclBinding) -> str:
    """Return the pattern of the topics that a binding allows to be created, or an empty string."""
    if (
        binding.resource_type != ResourceType.TOPIC
        or binding.permission != Permission.ALLOW
        or binding.operation not in (Operation.ALL, Operation.CREATE)
    ):
        return ""
    name, is_literal = binding.name, binding.pattern_type == PatternType.LITERAL
    if "*" in name or ">" in name:
        # Kafka has no other wildcard.
        return ">" if is_literal and name == "*" else ""
    return name if is_literal else name + (">" if name.endswith(".") else "*")
