"""Derive the topics that count against a principal's partition and storage quotas."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from sprawl.security.acls import AclBinding, AclOperation, PatternType, Permission, ResourceType
from sprawl.security.rules import is_topic_pattern
from sprawl.security.users import UserRecord


class TopicQuota(NamedTuple):
    """Limits on the total of the topics that match ``patterns``. Zero means unlimited."""

    patterns: tuple[str, ...]
    partitions: int
    stored_bytes: int


class TopicQuotaIndex:
    """The topic quotas of the auth file and of the cluster's users. The file takes precedence.

    ``unmeasurable_users`` has the users for which ``is_unmeasurable`` is true.
    """

    def __init__(self) -> None:
        self._in_file: dict[str, UserRecord] = {}
        self._in_cluster: Final[dict[str, UserRecord]] = {}
        self._on_change: Callable[[str, TopicQuota | None], None] | None = None
        self.unmeasurable_users: Final[dict[str, None]] = {}

    def watch(self, on_change: Callable[[str, TopicQuota | None], None]) -> None:
        """Report each user's quota now, and whenever it may have changed."""
        self._on_change = on_change
        self._report(self._in_file | self._in_cluster)

    def use_file(self, records: Iterable[UserRecord]) -> None:
        """Replace the rules of the auth file."""
        old, self._in_file = self._in_file, {one.name: one for one in records}
        self._report(old | self._in_file)

    def put_user(self, name: str, record: UserRecord | None) -> None:
        """Replace or remove one of the cluster's users."""
        self._in_cluster.pop(name, None)
        if record is not None and _has_quota(record):
            self._in_cluster[name] = record
        self._report([name])

    def _report(self, names: Iterable[str]) -> None:
        for name in names:
            record = self._in_file.get(name) or self._in_cluster.get(name)
            if record is not None and is_unmeasurable(record):
                self.unmeasurable_users[name] = None
            else:
                self.unmeasurable_users.pop(name, None)
            if self._on_change is not None:
                self._on_change(name, None if record is None else topic_quota(record))


def topic_quota(record: UserRecord) -> TopicQuota | None:
    """Return the quota on the topics that a user manages or, without any, may publish to."""
    if not _has_quota(record):
        return None
    patterns = _managed_patterns(record) or set(filter(_is_measurable, _publish_patterns(record)))
    limits = record.quotas.partitions, record.quotas.stored_bytes
    return TopicQuota(tuple(sorted(patterns)), *limits)


def is_unmeasurable(record: UserRecord) -> bool:
    """Return True if a user has a quota, manages no topics, and can publish outside its quota."""
    return (
        _has_quota(record)
        and not _managed_patterns(record)
        and (record.rights.admin or not all(map(_is_measurable, _publish_patterns(record))))
    )


def check_measurable(record: UserRecord) -> None:
    """Raise ValueError if a user's quota would not count what it stores."""
    if is_unmeasurable(record):
        raise ValueError(
            "a partition or storage quota cannot be measured for an admin, or for a publish pattern "
            "that starts with a wildcard; name the user's topics with manage, or use a publish "
            "pattern such as team.>"
        )


def _has_quota(record: UserRecord) -> bool:
    return bool(record.quotas.partitions or record.quotas.stored_bytes)


def _is_measurable(publish_pattern: str) -> bool:
    # A quota applies to every caller, so a leading wildcard would limit the topics of all teams.
    return is_topic_pattern(publish_pattern) and not publish_pattern.startswith(("*", ">"))


def _managed_patterns(record: UserRecord) -> set[str]:
    return {*record.rights.manage, *_acl_patterns(record, AclOperation.CREATE)}


def _publish_patterns(record: UserRecord) -> set[str]:
    return {*record.rights.publish, *_acl_patterns(record, AclOperation.WRITE)}


def _acl_patterns(record: UserRecord, operation: AclOperation) -> Iterable[str]:
    return filter(is_topic_pattern, (_allowed_pattern(one, operation) for one in record.acls))


def _allowed_pattern(binding: AclBinding, operation: AclOperation) -> str:
    """Return the pattern of the topics on which a binding allows an operation, or an empty string."""
    if (
        binding.resource_type != ResourceType.TOPIC
        or binding.permission != Permission.ALLOW
        or binding.operation not in (AclOperation.ALL, operation)
    ):
        return ""
    name, is_literal = binding.name, binding.pattern_type == PatternType.LITERAL
    if "*" in name or ">" in name:
        # Kafka has no other wildcard.
        return ">" if is_literal and name == "*" else ""
    return name if is_literal else name + (">" if name.endswith(".") else "*")
