"""The schedules that a change stops."""

from sprawl.broker.effects.model import Effects, Subject
from sprawl.broker.operations.requests.schedules import DescribeSchedule
from sprawl.broker.services import BrokerServices
from sprawl.security import rights
from sprawl.security.principal import Principal


async def preview_schedule_delete(broker: BrokerServices, name: str) -> Effects:
    """Return the effects of deleting a schedule. They are only for a caller that may delete it."""
    effects, subject = Effects(), Subject("schedule", name)
    async with effects.computing("schedule", str(subject), name):
        topic = (await broker.operations.run(DescribeSchedule(name))).config.topic
        effects.add(subject.effect("stop", f"{subject} stops publishing to topic {topic}"))
    return effects


async def add_topic_schedule_effects(
    broker: BrokerServices, principal: Principal | None, topic: str, effects: Effects
) -> None:
    """Add what happens to the schedules of a topic that is deleted."""
    outcome = f"stops until topic {topic} exists again"
    if broker.view.auto_create_topics:
        outcome = f"recreates topic {topic} with default settings or else stops"
    async with effects.computing("schedule", "schedules"):
        for one in await broker.admin.schedules.find(topic=topic):
            subject = Subject("schedule", one.name if rights.may_read(principal, topic) else None)
            effects.add(subject.effect("stop", f"{subject} {outcome}"))
