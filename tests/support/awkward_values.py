"""Ids, keys and timestamps that are valid but need escaping or clamping somewhere."""

from sprawl.client.backend import encode_batch
from tests.support.kafka.deployment import eventually
from tests.support.kafka.wire import Wire

IDS = [
    "order/1",
    "/a//b/",
    "100%",
    "%2F",
    "..",
    "a:explain",
    "a:pull",
    " a b+c ",
    "?a#b&c",
    "-x",
    "é日本😀",
    "a\nb\x1b[2J\n",
    "/" * 255,
]
KEYS = [
    b"",
    b"a/b %+&#",
    "é日本".encode(),
    b"\xfb\xff",
    b"a\nb\x1b[2J",
    b"%" * 4096,
    b"\xff" * 4096,
]
TIMESTAMPS = {
    -(2**63): "0001-01-01T00:00:00.000Z",
    -40_000_000_000_000: "0702-06-15T00:53:20.000Z",
    -1: "1969-12-31T23:59:59.999Z",
    0: "1970-01-01T00:00:00.000Z",
    253_402_300_799_998: "9999-12-31T23:59:59.998Z",
    1_795_437_296_789_000: "9999-12-31T23:59:59.999Z",  # Microseconds by mistake.
    2**63 - 1: "9999-12-31T23:59:59.999Z",
}
HEADERS = [(b"trace", b"\xff\x00"), (b"trace", b"again"), (b"line\nbreak", b"\x1b[2J")]


def produce(deployment, topic, records):
    """Send each (key, timestamp_ms) to partition 0 over the Kafka protocol."""

    def send(batch):
        for node in deployment.nodes:
            with Wire(node.settings["kafkaPort"]) as wire:
                if not wire.produce(topic, batch).error_code:
                    return True
        return False

    for key, timestamp_ms in records:
        batch = encode_batch([(key, b"value", HEADERS, timestamp_ms)])
        eventually(lambda batch=batch: send(batch))
