"""Limit the number and the publish rate of one credential's schedules on one node.

The limits apply when a schedule is written, so that a quota never delays an occurrence.
"""

from collections.abc import Sequence
from math import ceil, fsum
from typing import Final

from sprawl.delivery.schedules.config import ScheduleConfig
from sprawl.delivery.schedules.table import ScheduleTable
from sprawl.errors import RateLimited
from sprawl.limits import SCHEDULES_PER_CREDENTIAL_MAX
from sprawl.metrics.limit_usage import Usage
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal

# The shortest interval of a cron expression.
_CRON_INTERVAL_S: Final = 60


def check_schedule_quotas(
    table: ScheduleTable, author: Principal, name: str, config: ScheduleConfig
) -> None:
    """Raise RateLimited if writing schedule ``name`` would exceed a limit of ``author``.

    A failover can put a node over a limit, so a write that adds no load always passes.
    """
    own = {
        key: one.definition.config
        for key, one in table.by_name.items()
        if one.definition.author == author.name
    }
    limits = (
        (0 if author.admin else SCHEDULES_PER_CREDENTIAL_MAX, "schedules"),
        (author.quotas.requests_per_s, "scheduled messages per second"),
        (author.quotas.publish_bytes_per_s, "scheduled bytes per second"),
    )
    before, after = _usage(list(own.values())), _usage(list((own | {name: config}).values()))
    for (limit, unit), old, new in zip(limits, before, after, strict=True):
        if limit and new > max(limit, old):
            raise RateLimited(
                f"{author.name!r} would have {new:.10g} {unit} on this node, but its limit is "
                f"{limit}; delete or reduce one of its schedules"
            )


class ManualRunQuota:
    """Limits the bytes of a credential's manual runs, whose requests are too small to count."""

    def __init__(self) -> None:
        # The time at which each credential's earlier runs are paid off.
        self._paid_at_s: dict[str, float] = {}

    def charge(self, caller: Principal, config: ScheduleConfig, now_s: float) -> None:
        """Count a run. Raises RateLimited if earlier ones exceed a burst of one second."""
        if not (limit := caller.quotas.publish_bytes_per_s):
            return
        self._paid_at_s = {name: at_s for name, at_s in self._paid_at_s.items() if at_s > now_s}
        paid_at_s = self._paid_at_s.get(caller.name, now_s)
        if (wait_s := paid_at_s - now_s - 1) > 0:
            raise RateLimited(
                f"the manual runs of {caller.name!r} exceed its quota of {limit} published bytes "
                "per second",
                retry_after_s=ceil(wait_s),
            )
        self._paid_at_s[caller.name] = paid_at_s + _size(config) / limit


def largest_author(table: ScheduleTable, rules: RuleAuthenticator | None) -> Usage:
    """Return the usage of ``SCHEDULES_PER_CREDENTIAL_MAX``, from which admins are exempt."""
    if rules is not None and rules.has_current_users:
        for owner, count in table.shares.counts.most_common():
            if owner.kind == "credential" and not rules.current_rights(owner.name).admin:
                return count, str(owner)
    return 0, ""


def _usage(configs: Sequence[ScheduleConfig]) -> tuple[float, float, float]:
    """Return the number of schedules, and their messages and bytes per second."""
    intervals_s = [one.every_s or _CRON_INTERVAL_S for one in configs]
    byte_rates = (_size(one) / every_s for one, every_s in zip(configs, intervals_s, strict=True))
    return len(configs), round(fsum(1 / one for one in intervals_s), 9), round(fsum(byte_rates), 9)


def _size(config: ScheduleConfig) -> int:
    texts = (config.key or "", *config.headers, *config.headers.values())
    return len(config.value) + sum(len(text.encode()) for text in texts)
