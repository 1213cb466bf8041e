"""Delete a topic, or restore it during its grace period.

A deleted topic is inaccessible immediately, but keeps its messages until the grace period ends.
"""

from sprawl.broker.engine import Engine
from sprawl.broker.topic_name import check_topic_name
from sprawl.delivery.state.redrive_topics import reject_redrive_topic
from sprawl.errors import NotFound


def delete_topic(engine: Engine, name: str, now_ns: int) -> None:
    """Delete a topic. Raises NotFound if it does not exist, and InvalidRequest if it is private."""
    reject_redrive_topic(check_topic_name(name))
    if not engine.topic_delete(name, now_ns):
        raise NotFound(f"topic {name!r} does not exist", code="topic_not_found")


def undelete_topic(engine: Engine, name: str, topic_id: str | None, *, rename: bool) -> str:
    """Restore the topic ``topic_id``, or the last one deleted under ``name``, and return its name.

    Raises NotFound after the grace period, and Conflict if the name is in use and ``rename`` is off.
    """
    return engine.topic_undelete(check_topic_name(name), topic_id, rename=rename)
