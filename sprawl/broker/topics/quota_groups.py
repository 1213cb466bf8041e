"""Group the topic quotas that have the same patterns.

The quotas of a group have the same usage, so the engine needs only the lowest limit of each kind.
A team's members therefore add no cost to its topics and publishes.
"""

from bisect import bisect_left, insort
from typing import Final

from sprawl.security.topic_quotas import TopicQuota

_Limits = list[tuple[int, str]]


class QuotaGroups:
    """The quotas of all users. ``by_user`` has those that are set."""

    def __init__(self) -> None:
        self.by_user: Final[dict[str, TopicQuota]] = {}
        # The partition limits and the storage limits of each group, sorted, with their users.
        self._limits: Final[dict[tuple[str, ...], tuple[_Limits, _Limits]]] = {}

    def put(self, user: str, quota: TopicQuota | None) -> None:
        """Set or remove a user's quota."""
        if (old := self.by_user.pop(user, None)) is not None:
            for limits, limit in self._limits_of(old):
                del limits[bisect_left(limits, (limit, user))]
            if not any(self._limits[old.patterns]):
                del self._limits[old.patterns]
        if quota is not None:
            self.by_user[user] = quota
            for limits, limit in self._limits_of(quota):
                insort(limits, (limit, user))

    def strictest_users(self, *quotas: TopicQuota | None) -> list[str]:
        """Return the users with the lowest limits in the groups of ``quotas``."""
        groups = (self._limits.get(one.patterns, ()) for one in quotas if one is not None)
        return sorted({limits[0][1] for group in groups for limits in group if limits})

    def _limits_of(self, quota: TopicQuota) -> list[tuple[_Limits, int]]:
        """Return each limit that a quota sets, after its group's list of that kind."""
        group = self._limits.setdefault(quota.patterns, ([], []))
        pairs = zip(group, (quota.partitions, quota.stored_bytes), strict=True)
        return [(limits, limit) for limits, limit in pairs if limit]
