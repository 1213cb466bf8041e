"""Create the confluent-kafka clients that move records."""

from collections.abc import Mapping
from typing import Final

from confluent_kafka import Consumer, KafkaException, Producer

from sprawl.errors import InvalidRequest
from sprawl.limits import KIB, MIB

# A Sprawl source adds due times and expiry times for this rack. See native/core/src/import/times.rs.
_TIMES_RACK: Final = "sprawl-mirror-times"
_CONSUMER_CONFIG: Final = {
    # The library requires a group id. The consumer neither joins the group nor commits.
    "group.id": "sprawl-mirror",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "isolation.level": "read_committed",
    "auto.offset.reset": "error",
    "enable.partition.eof": True,
    "check.crcs": True,
    "socket.keepalive.enable": True,
    # These bound the prefetched records, each of which also costs about 300 bytes.
    "fetch.max.bytes": 4 * MIB,
    "queued.min.messages": 40_000,
    "queued.max.messages.kbytes": 8 * KIB,
    # By default, a full queue stops fetching for a second.
    "fetch.queue.backoff.ms": 5,
}
_PRODUCER_CONFIG: Final = {
    "enable.idempotence": True,
    # No record is stored after one that has failed.
    "enable.gapless.guarantee": True,
    "compression.type": "lz4",
    "message.max.bytes": 20 * MIB,
    "message.timeout.ms": 120_000,
    "queue.buffering.max.kbytes": 64 * KIB,
}


def create_consumer(
    config: Mapping[str, str], fetch_wait_ms: int, *, wants_times: bool = False
) -> Consumer:
    """Create a consumer of committed records that reports the end of each partition.

    Raises InvalidRequest for an invalid property.
    """
    options = {"fetch.wait.max.ms": fetch_wait_ms, "client.rack": _TIMES_RACK * wants_times}
    try:
        return Consumer(_with_log_level(config) | _CONSUMER_CONFIG | options)
    except KafkaException as error:
        raise InvalidRequest(f"invalid client properties: {describe_error(error)}") from None


def create_producer(config: Mapping[str, str]) -> Producer:
    """Create a producer that keeps the order of each partition."""
    return Producer(_with_log_level(config) | _PRODUCER_CONFIG)


def describe_error(error: KafkaException) -> str:
    """Return librdkafka's text, or a remedy where that text has none."""
    cause = error.args[0]
    text = str(cause.str() if hasattr(cause, "str") else cause)
    if "No provider for SASL mechanism GSSAPI" in text:
        return (
            "this build of confluent-kafka lacks Kerberos; install one that has it, such as "
            "conda-forge's python-confluent-kafka"
        )
    return text


def _with_log_level(config: Mapping[str, str]) -> dict[str, object]:
    return {"log_level": 7 if "debug" in config else 0, **config}
