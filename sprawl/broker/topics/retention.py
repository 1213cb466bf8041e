"""The retention limits that a topic's configuration puts into effect."""

from collections.abc import Mapping
from typing import Any, NamedTuple, Self


class Retention(NamedTuple):
    """The settings that remove a topic's stored messages; 0 is unlimited.

    A topic's TTL is not among them, because it applies only to later messages.
    """

    age_s: int
    bytes_max: int
    count_max: int
    is_acknowledged: bool
    compacts: bool

    @classmethod
    def of(cls, config: Mapping[str, Any], changes: Mapping[str, Any] | None = None) -> Self:
        """Return what is in effect after ``changes`` to a topic's configuration."""
        changes = changes or {}
        policy = changes.get("cleanup_policy", config.get("cleanup_policy", "delete"))
        if changes.get("compaction") == (policy == "delete"):
            policy = "compact" if changes["compaction"] else "delete"
        limits = {**config.get("retention", {}), **(changes.get("retention") or {})}
        if policy == "compact":
            limits = {}
        age_s, bytes_max, count_max = (limits.get(one) or 0 for one in ("age_s", "bytes", "count"))
        return cls(
            age_s, bytes_max, count_max, bool(limits.get("acknowledged")), policy != "delete"
        )

    def stricter_than(self, old: Retention) -> Retention:
        """Return only the settings that remove more than ``old`` does."""

        def lowered(new: int, before: int) -> int:
            return 0 if 0 < before <= new else new

        return Retention(
            lowered(self.age_s, old.age_s),
            lowered(self.bytes_max, old.bytes_max),
            lowered(self.count_max, old.count_max),
            self.is_acknowledged and not old.is_acknowledged,
            self.compacts and not old.compacts,
        )
