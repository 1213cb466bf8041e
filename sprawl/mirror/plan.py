"""List what a mirror would copy."""

from sprawl.errors import NotFound
from sprawl.mirror.expiry import describe_expired, find_expired, find_lagging_groups
from sprawl.mirror.kafka_cluster import KafkaCluster, Topic
from sprawl.mirror.selection import Selection
from sprawl.mirror.target import Fields, Target
from sprawl.mirror.topic_plan import plan_topics


async def require_topics(source: KafkaCluster, selection: Selection) -> list[Topic]:
    """Return the selected topics. Raise NotFound if there is none."""
    if not (topics := await source.list_topics(selection)):
        raise NotFound("no source topic matches; check --topics and the source user's rights")
    return topics


async def plan_mirror(source: KafkaCluster, target: Target, selection: Selection) -> list[Fields]:
    """Return a row for each topic and consumer group."""
    topics = await require_topics(source, selection)
    offsets = await source.list_offsets(topics)
    plans = await plan_topics(source, target, topics)
    expired = await find_expired(source, plans, offsets)
    rows, copied = [], set()
    for plan in plans:
        ranges = [offsets[partition] for partition in plan.topic.partitions]
        notes = [*plan.warnings, *{one for one in ranges if isinstance(one, str)}]
        if plan.error:
            action, notes = "reject", [plan.error]
        elif plan.is_promoted:
            action, notes = "skip", ["it is promoted"]
        else:
            action = "resume" if plan.existing else "copy"
            notes += describe_expired(plan, expired)
            copied.add(plan.topic.name)
        count = sum(len(one) for one in ranges if isinstance(one, range))
        rows.append(
            plan_row(plan.topic.name, "topic", action, "; ".join(notes), len(ranges), count)
        )
    groups = await source.list_groups(copied)
    lagging = await find_lagging_groups(source, groups, expired)
    for group in groups:
        if group.offsets or group.error:
            action = "reject" if group.error else "copy"
            note = group.error or "; ".join(filter(None, (lagging.get(group.name), group.warning)))
            rows.append(plan_row(group.name, "group", action, note, len(group.offsets)))
    return rows


def plan_row(
    name: str,
    kind: str,
    action: str,
    note: str | None,
    partitions: int | None = None,
    offsets: int | None = None,
) -> Fields:
    """Return one row of a plan."""
    sizes = {"partitions": partitions, "offsets": offsets}
    return {"name": name, "kind": kind, **sizes, "action": action, "note": note or None}
