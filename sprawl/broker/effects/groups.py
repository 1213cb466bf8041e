"""The effects of resetting and deleting a consumer group. They run on its coordinator."""

from collections.abc import Mapping

from sprawl.broker.effects.model import Count, Effects, Subject
from sprawl.broker.groups.access import may_describe_group
from sprawl.broker.groups.report import Bounds, fetch_bounds, report_group
from sprawl.broker.services import BrokerServices
from sprawl.errors import Unavailable
from sprawl.security.principal import Principal

_Offsets = Mapping[tuple[str, int], int]


def preview_group_reset(name: str, previous: _Offsets, new: _Offsets, bounds: Bounds) -> Effects:
    """Return the effects of moving a group's offsets, which are keyed by (topic, partition)."""
    skipped = repeated = 0
    qualifier = ""
    for (topic, number), offset in new.items():
        known, before = bounds[topic][number], previous.get((topic, number))
        distance = offset - min(max(before or 0, known.start), known.end)
        # Without a commit, the consumers' own settings decide where they would have started.
        if distance and (before is None or known.records != known.end - known.start):
            qualifier = "up to"
        skipped += min(max(distance, 0), known.records)
        repeated += min(max(-distance, 0), known.records)
    effects, subject = Effects(), Subject("consumer_group", name)
    if count := Count(skipped, qualifier):
        text = f"the reset skips {count.of('unread message')} of {subject}"
        effects.add(subject.effect("skip", text, count))
    if count := Count(repeated, qualifier):
        text = f"the reset delivers {count.of('earlier message')} to {subject} again"
        effects.add(subject.effect("redeliver", text, count))
    return effects


async def preview_group_delete(
    broker: BrokerServices, principal: Principal | None, name: str
) -> Effects:
    """Return the effects of deleting a group that exists."""
    effects, subject = Effects(), Subject("consumer_group", name)
    if not may_describe_group(principal, broker.groups, name):
        # An ACL can allow the deletion of a group whose topics the caller may not see.
        effects.add_unknown("consumer_group", str(subject), name)
        return effects
    report = report_group(broker.groups, name)
    if report.members:
        members = Count(len(report.members)).of("member")
        effects.add(subject.effect("stop", f"{subject} loses its {members}"))
    if not report.partitions:
        return effects
    partitions = Count(len(report.partitions)).of("partition")
    effects.add(subject.effect("delete", f"{subject} loses its offsets in {partitions}"))
    async with effects.computing("consumer_group", f"the lag of {subject}", name):
        lag = report.lag(await fetch_bounds(broker.engine, broker.partitions, [report]))
        if lag is None:
            raise Unavailable("a partition leader does not respond")
        if count := Count(lag):
            text = f"{subject} skips {count.of('unread message')} if it restarts from latest"
            effects.add(subject.effect("skip", text, count))
    return effects
