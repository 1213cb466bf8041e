"""Report the transactions that a partition has aborted because their marker may have been lost."""

import logging
from collections.abc import Sequence
from typing import Final

from sprawl._native import Engine

_log: Final = logging.getLogger("sprawl.transactions")


def describe_discarded(engine: Engine, transaction: tuple[int, int, int, int]) -> str:
    """Describe a topic id, a partition, a first offset and an end offset."""
    topic_id, partition, first, end = transaction
    topic = engine.topics.for_segment([topic_id])[0][1] or f"id {topic_id:x}"
    return (
        f"a transaction between offsets {first} and {end - 1} of topic {topic} partition "
        f"{partition} may have committed, but was aborted there because log entries were lost"
    )


def log_discarded(engine: Engine, transactions: Sequence[tuple[int, int, int, int]]) -> None:
    """Log an error for each transaction."""
    for transaction in transactions:
        _log.error("Messages may be lost: %s", describe_discarded(engine, transaction))
