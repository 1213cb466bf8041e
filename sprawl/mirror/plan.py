"""List what a mirror would copy."""

import asyncio
from collections import Counter

from sprawl.errors import NotFound, SprawlError
from sprawl.mirror.acl_sync import find_unsafe, find_unsupported
from sprawl.mirror.acls import list_acls
from sprawl.mirror.consumer import check_connection
from sprawl.mirror.expiry import describe_expired, find_expired, find_lagging_groups
from sprawl.mirror.groups import GroupReader, check_visibility
from sprawl.mirror.kafka_cluster import KafkaCluster, Offsets, Topic
from sprawl.mirror.omissions import check_certificate_names, list_omissions
from sprawl.mirror.selection import Selection
from sprawl.mirror.target import Fields, Target
from sprawl.mirror.topic_plan import TopicPlan, plan_topics


async def require_topics(source: KafkaCluster, selection: Selection) -> list[Topic]:
    """Return the selected topics. Raise NotFound if there is none."""
    if not (topics := await source.list_topics(selection)):
        raise NotFound("no source topic matches; check --topics and the source user's rights")
    return topics


async def plan_mirror(
    source: KafkaCluster, target: Target, selection: Selection, *, has_acls: bool
) -> list[Fields]:
    """Return a row for each topic, group and ACL, and for what is not copied."""
    topics = await require_topics(source, selection)
    await asyncio.to_thread(check_connection, source.config, topics[0].name)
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
            action, notes = (
                "skip",
                [
                    "it was promoted and deleted"
                    if plan.was_promoted_and_deleted
                    else "it is promoted"
                ],
            )
        else:
            action = "resume" if plan.existing else "copy"
            notes += describe_expired(plan, expired)
            copied.add(plan.topic.name)
        count = sum(len(one.readable) for one in ranges if isinstance(one, Offsets))
        rows.append(
            plan_row(plan.topic.name, "topic", action, "; ".join(notes), len(ranges), count)
        )
    groups = (await GroupReader(source, selection, copied).read()).require_complete()
    lagging = await find_lagging_groups(source, groups, expired)
    for group in groups:
        if group.offsets or group.error:
            action = "reject" if group.obstacle else "copy"
            note = group.obstacle or "; ".join(
                filter(None, (lagging.get(group.name), group.warning))
            )
            rows.append(plan_row(group.name, "group", action, note, len(group.offsets)))
    if warning := await check_visibility(source):
        rows.append(plan_row("other groups", "group", "unknown", warning))
    rows += _plan_inherited_configs(plans)
    rows += await _plan_acls(source) if has_acls else []
    is_sprawl = any(one.is_sprawl for one in topics)
    omissions = await list_omissions(source, is_sprawl=is_sprawl, has_acls=has_acls)
    return rows + [plan_row(*one) for one in omissions]


def _plan_inherited_configs(plans: list[TopicPlan]) -> list[Fields]:
    counts = Counter(item for plan in plans for item in plan.inherited.items())
    flags = {"retention.ms": "-defaultRetentionAge", "retention.bytes": "-defaultRetentionBytes"}
    rows = []
    for (name, value), count in sorted(counts.items()):
        note = f"a broker default that becomes the own config of {count} topic{'s' * (count > 1)}"
        note += f", unless {flags[name]} is equal" if name in flags else ""
        rows.append(
            plan_row(f"{name}={value}", "config", "copy", f"{note}; Terraform would remove it")
        )
    return rows


async def _plan_acls(source: KafkaCluster) -> list[Fields]:
    try:
        acls = await list_acls(source)
    except SprawlError as error:
        return [plan_row("ACLs", "acl", "reject", error.detail)]
    errors = find_unsupported(acls)
    errors |= find_unsafe(acls, errors)
    subjects = {one for one in acls if "=" in one.principal}
    notes = dict.fromkeys(subjects, await check_certificate_names(source)) if subjects else {}
    return [
        plan_row(
            str(one),
            "acl",
            "reject" if one in errors else "copy",
            errors.get(one) or notes.get(one),
        )
        for one in sorted(acls, key=str)
    ]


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
