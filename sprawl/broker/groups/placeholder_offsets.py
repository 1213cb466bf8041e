"""Make acknowledged retention wait for a group that consumes a topic but has not committed in it.

The group gets an offset of -1, which clients read as "no offset". It expires like any other.
"""

import logging
from collections.abc import Iterable
from typing import Final

from sprawl._native import Engine
from sprawl.delivery.groups.offsets import Commit
from sprawl.delivery.groups.table import Groups
from sprawl.errors import RateLimited

_log: Final = logging.getLogger("sprawl.delivery")


def store_placeholder_offsets(
    engine: Engine, groups: Groups, name: str, topics: Iterable[str]
) -> None:
    """Store a placeholder in those of ``topics`` in which the group needs one."""
    for topic in sorted(topics):
        if groups.offsets.in_topic(name, topic) or not engine.settled.has_acknowledged_topic(topic):
            continue
        try:
            groups.offsets.store(name, {topic: {0: Commit(-1)}})
        except RateLimited as error:
            _log.warning(
                "consumer group %r has no offset in topic %s, and acknowledged retention "
                "cannot wait for it: %s",
                name[:256],
                topic,
                error.detail,
            )
