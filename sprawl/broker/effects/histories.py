"""The effects of a purge on the job histories."""

from sprawl.broker.effects.model import Effects, Subject
from sprawl.broker.services import BrokerServices
from sprawl.broker.storage.history_purge import list_histories
from sprawl.broker.topics.stats import refresh_topic
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.state.config import history_topic
from sprawl.security import rights
from sprawl.security.principal import Principal


async def add_history_effects(
    broker: BrokerServices, principal: Principal | None, name: str, effects: Effects
) -> None:
    """Add the histories that may lose records. Counting those would take a search of each."""
    async with effects.computing("topic", f"the job history of topic {name}", name):
        # A job can finish between the preview and the purge, so an empty history counts too.
        subscribers = await subscribers_of(broker.delivery, name)
        histories = {history_topic(one.name) for one in subscribers if one.config.history}
        for history in list_histories(broker.engine, name):
            if history not in histories and (topic := broker.engine.topics.get(history)):
                topic = await refresh_topic(broker.engine, broker.partitions, topic)
                if any(one["records"] for one in topic["partitions"]):
                    histories.add(history)
        for history in sorted(histories):
            subject = Subject("topic", history if rights.may_describe(principal, history) else None)
            text = f"{subject} loses the history of the purged jobs with their errors and results"
            effects.add(subject.effect("delete", text))
