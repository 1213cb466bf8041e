"""Decide whether a request may turn a subscription's history on."""

from collections.abc import Iterable

from sprawl.broker.operation_table.routing_loops import reads_own_history
from sprawl.broker.services import BrokerServices
from sprawl.delivery.state.config import history_topic
from sprawl.errors import SprawlError
from sprawl.limits import TOPIC_BYTES_MAX
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType
from sprawl.security.principal import Principal


def require_history(broker: BrokerServices, principal: Principal | None, name: str) -> None:
    """Raise NotAllowed unless the caller may give the subscription a history."""
    topic, rules = history_topic(name), broker.authenticator
    if principal is None:
        return
    exists = broker.engine.topic_id_and_partitions(topic) is not None
    # The broker writes to it, so the caller need not be able to publish to its sources.
    writer = rights.ignoring_sources(principal)
    if rights.may_publish(writer, topic) and (exists or rights.may_auto_create(writer, topic)):
        return
    if not (
        rights.owns_subscription(principal, name)
        and not rights.acls_deny(principal, ResourceType.TOPIC, topic, AclOperation.WRITE)
        and not (rules is not None and rules.is_reserved_by_others(principal, topic))
        and (not exists or broker.engine.is_history_topic(topic))
    ):
        action = (
            f"write the history to {topic!r}: that needs the right to publish to that topic, "
            f"or the grant --subscription {name[:256]} while no other application uses the topic"
        )
        raise rights.forbidden(principal, action)


def gets_preferred_history(
    broker: BrokerServices, principal: Principal | None, name: str, topics: Iterable[str]
) -> bool:
    """Return the setting for a request that has ``Prefer: history`` instead of the field."""
    if (live := broker.delivery.table.by_name.get(name)) is not None:
        return live.config.history
    topic, engine = history_topic(name), broker.engine
    if len(topic) > TOPIC_BYTES_MAX or reads_own_history(name, topics):
        return False
    try:
        require_history(broker, principal, name)
    except SprawlError:
        return False
    # An application may already use a topic with this name.
    return engine.topic_id_and_partitions(topic) is None or engine.is_history_topic(topic)
