"""List what a mirror would copy."""

from sprawl.errors import NotFound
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
    rows, copied = [], set()
    for plan in await plan_topics(source, target, topics):
        ranges = [offsets[partition] for partition in plan.topic.partitions]
        notes = [*plan.warnings, *{one for one in ranges if isinstance(one, str)}]
        if plan.error:
            action, notes = "reject", [plan.error]
        elif plan.is_promoted:
            action, notes = "skip", ["it is promoted"]
        else:
            action = "resume" if plan.existing else "copy"
            copied.add(plan.topic.name)
        count = sum(len(one) for one in ranges if isinstance(one, range))
        rows.append(
            plan_row(plan.topic.name, "topic", action, "; ".join(notes), len(ranges), count)
        )
    for group in await source.list_groups(copied):
        if group.offsets or group.error:
            action = "reject" if group.error else "copy"
            rows.append(
                plan_row(
                    group.name, "group", action, group.error or group.warning, len(group.offsets)
                )
            )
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
