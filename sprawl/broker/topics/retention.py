"""The retention limits that a topic's configuration puts into effect."""

from collections.abc import Mapping
from typing import Any, NamedTuple, Self


def has_limits(config: Mapping[str, Any]) -> bool:
    """Return whether a topic is compacted, or limits its age, bytes or count."""
    limits = config.get("retention", {})
    is_compacted: bool = config.get("cleanup_policy", "delete") != "delete"
    return is_compacted or any(map(limits.get, ("age_s", "bytes", "count")))


class Retention(NamedTuple):
    """The settings that remove a topic's stored messages; 0 is unlimited.

    A topic's TTL is not among them, because it applies only to later messages.
    """

    age_s: int = 0
    bytes_max: int = 0
    count_max: int = 0
    is_acknowledged: bool = False
    compacts: bool = False
    uses_record_time: bool = False
    is_bytes_minimum: bool = False
    compaction_lag_s: int = 0
    tombstone_retention_s: int = 0

    @classmethod
    def of(cls, config: Mapping[str, Any], changes: Mapping[str, Any] | None = None) -> Self:
        """Return what is in effect after ``changes`` to a topic's configuration.

        A setting that only qualifies another one is 0 or False without it.
        """
        changes = changes or {}
        settings = {**config, **changes}
        policy = settings.get("cleanup_policy", "delete")
        if changes.get("compaction") == (policy == "delete"):
            policy = "compact" if changes["compaction"] else "delete"
        limits = {**config.get("retention", {}), **(changes.get("retention") or {})}
        if policy == "compact":
            limits = {}
        age_s, bytes_max, count_max = (limits.get(one) or 0 for one in ("age_s", "bytes", "count"))
        # A size that is changed on its own has the meaning that the HTTP API gives it.
        kept = config if bytes_max == config.get("retention", {}).get("bytes") else {}
        kafka = {**kept.get("kafka", {}), **changes.get("kafka", {})}
        compacts = policy != "delete"
        return cls(
            age_s=age_s,
            bytes_max=bytes_max,
            count_max=count_max,
            is_acknowledged=bool(limits.get("acknowledged")),
            compacts=compacts,
            uses_record_time=bool(age_s) and settings.get("time_basis") == "record",
            is_bytes_minimum=bool(bytes_max and kafka.get("retention_bytes_is_minimum")),
            compaction_lag_s=compacts * settings.get("min_compaction_lag_s", 0),
            tombstone_retention_s=compacts * settings.get("tombstone_retention_s", 0),
        )

    def removing_stored(self, old: Retention) -> Retention:
        """Return the settings that can remove unsettled messages which ``old`` keeps indefinitely."""
        compacts = self.compacts and not old.compacts
        return self.stricter_than(old)._replace(is_acknowledged=False, compacts=compacts)

    def stricter_than(self, old: Retention) -> Retention:
        """Return only the settings that remove more than ``old`` does."""

        def is_lowered(new: int, before: int) -> bool:
            return new > 0 and not 0 < before <= new

        is_younger = (
            is_lowered(self.age_s, old.age_s) or self.uses_record_time > old.uses_record_time
        )
        is_smaller = is_lowered(self.bytes_max, old.bytes_max) or (
            self.bytes_max > 0 and self.is_bytes_minimum < old.is_bytes_minimum
        )
        is_sooner = (
            self.compaction_lag_s < old.compaction_lag_s
            or self.tombstone_retention_s < old.tombstone_retention_s
        )
        return Retention(
            age_s=self.age_s * is_younger,
            bytes_max=self.bytes_max * is_smaller,
            count_max=self.count_max * is_lowered(self.count_max, old.count_max),
            is_acknowledged=self.is_acknowledged and not old.is_acknowledged,
            compacts=self.compacts and (is_sooner or not old.compacts),
            uses_record_time=self.uses_record_time and is_younger,
            is_bytes_minimum=self.is_bytes_minimum and is_smaller,
        )
