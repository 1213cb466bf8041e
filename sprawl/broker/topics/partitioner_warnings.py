"""Warn about Kafka producers that put a key in another partition than HTTP publishes do."""

import logging
from typing import Final

from sprawl import jobs
from sprawl.broker.engine import Engine

_log: Final = logging.getLogger("sprawl.broker")
_INTERVAL_S: Final = 2.0
_PRODUCER_ADVICE: Final = "use the default partitioner of Kafka's Java client, or partitioner=murmur2_random in librdkafka"


async def log_partitioner_mismatches(engine: Engine) -> None:
    """Log the first mismatch that the engine finds in each topic, until cancelled."""

    async def log_new() -> None:
        for topic, partitioner, partition, expected in engine.take_partitioner_mismatches():
            advice = _PRODUCER_ADVICE
            if partitioner != "murmur2":
                advice = f"set the topic's partitioner to murmur2, and {advice}"
            _log.warning(
                "a Kafka producer put a key of topic %s in partition %d, but HTTP publishes put it "
                "in partition %d (%s), so its messages are not ordered if both write; %s",
                topic,
                partition,
                expected,
                partitioner,
                advice,
            )

    await jobs.every("broker.partitioner-warnings", _INTERVAL_S, log_new)
