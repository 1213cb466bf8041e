"""Benchmark definitions: the load for each system and the measurement method.

A row's ``value`` is its main metric, in the row's unit. Rates are messages or deliveries per
second.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

NODE = "sprawl"
#: Window per connection and messages per write of native publishers; the node's pipeline is the same.
WINDOW, BATCH = 1000, 100


@dataclass(frozen=True)
class Row:
    """One benchmark. ``loads`` maps each system to its load generator arguments."""

    name: str
    title: str
    unit: str
    loads: Mapping[str, tuple[str, ...]]
    # The measurement method:
    #   rate: a timed load
    #   count: a fixed number of messages
    #   arrive: like count, but a peer may stall
    #   drain: like count, on a prefilled queue
    #   python, keys: producer.py or keys.py
    #   start, idle: the server without load
    #   retain, hold, stall: memory per message, idle connection or stalled reader
    #   crowd: a load with stalled clients; the baseline runs without them
    how: str = "rate"
    # Payload size to subtract in ``retain`` rows.
    payload_bytes: int = 0
    # Maps a name in ``loads`` to the system to run, if they differ.
    runs: Mapping[str, str] = field(default_factory=dict)

    @property
    def peers(self) -> Sequence[str]:
        return [name for name in self.loads if name != NODE]


def words(text: str) -> tuple[str, ...]:
    return tuple(text.split())


def publish_rows() -> list[Row]:
    """Define raw and JSON single publishes on 1 and 16 connections, and JSON on 64."""
    rows = []
    for form, options in (("raw", "--path /v1/topics/t/messages"), ("json", "--body json-publish")):
        for count in (1, 16) if form == "raw" else (1, 16, 64):
            post = f"http-post --connections {count}"
            loads = {
                NODE: words(f"{post} {options}"),
                "nchan": words(f"{post} --path /pub/t"),
                "uvicorn": words(f"{post} {options}"),
                "ceiling": words(f"{post} {options}"),
            }
            title = f"single publish, {form}, 128 B, {count} connections, kept"
            rows.append(Row(f"publish-{form}-{count}", title, "messages/s", loads))
    return rows


def batch_rows() -> list[Row]:
    """Batches of 100, pipelined on 16 connections, against pipelined XADD."""
    rows = []
    native = f"--connections 16 --batch {BATCH} --window {WINDOW}"
    for form in ("json", "ndjson"):
        node = (
            f"http-post --connections 16 --form {form} --batch {BATCH} --pipeline {WINDOW // BATCH}"
        )
        loads = {NODE: words(node), "redis": words(f"redis-xadd {native}")}
        title = f"{form} batches of {BATCH} x 128 B, pipelined, kept"
        rows.append(Row(f"batch-{form}", title, "messages/s", loads))
    return rows


def delivery_rows() -> list[Row]:
    """Define delivery throughput, open-loop latency and fan-out."""
    native = f"--batch {BATCH} --window 4000"
    # nchan stalls on long channels, so both systems use successive 30,000-message channels.
    short = "--connections 16 --messages 30000 --passes 6"
    rows = [
        Row(
            "deliver-binary",
            "publish + 1 binary reader, most messages",
            "messages/s",
            {
                NODE: words(f"pubsub --kind sprawl-binary {native}"),
                "nats": words(f"pubsub --kind nats {native}"),
            },
        ),
        Row(
            "deliver-sse",
            "publish on 16 connections + 1 SSE reader",
            "messages/s",
            {
                NODE: words(f"pubsub --kind sprawl-sse {short}"),
                "nchan": words(f"pubsub --kind nchan-sse {short}"),
            },
            how="count",
        ),
        Row(
            "latency-5000",
            "open loop, 5,000 messages/s, 1 binary reader",
            "messages/s",
            {
                NODE: words("pubsub --kind sprawl-binary --rate 5000"),
                "nats": words("pubsub --kind nats --rate 5000"),
                "redis": words("pubsub --kind redis-pubsub --rate 5000"),
            },
        ),
        Row(
            "latency-5000-sse",
            "open loop, 5,000 messages/s, HTTP publish on 4 connections, 1 SSE reader",
            "messages/s",
            {
                NODE: words("pubsub --kind sprawl-sse --rate 5000 --connections 4"),
                # An nchan channel stalls at 32,768 messages, which is enough for 2.5 s.
                "nchan": words("pubsub --kind nchan-sse --rate 5000 --connections 4"),
            },
        ),
    ]
    for count in (100, 1000):
        flight = f"--in-flight 4 --readers {count}"
        loads = {
            NODE: words(f"pubsub --kind sprawl-binary {flight}"),
            "nats": words(f"pubsub --kind nats {flight}"),
            "redis": words(f"pubsub --kind redis-pubsub {flight}"),
            "mosquitto": words(f"pubsub --kind mqtt {flight}"),
        }
        title = f"fan-out to {count} binary readers, 4 messages in flight"
        rows.append(Row(f"fanout-binary-{count}", title, "deliveries/s", loads))
        for form in ("sse", "ws"):
            http = f"{flight} --connections 4"
            loads = {
                NODE: words(f"pubsub --kind sprawl-{form} {http}"),
                "nchan": words(f"pubsub --kind nchan-{form} {http}"),
            }
            title = f"fan-out to {count} {form} readers, 4 messages in flight"
            rows.append(Row(f"fanout-{form}-{count}", title, "deliveries/s", loads))
    return rows


def queue_rows() -> list[Row]:
    """Define the work queue benchmarks.

    The queue is filled untimed, then drained ``--passes`` times through new subscriptions. A
    consumer pulls 100 messages and acks them in one write, with at most 2,000 unacknowledged. HTTP
    acks use a second connection because responses are ordered. Timing ends with the last ack
    response, and every message must arrive exactly once.

    Sprawl confirms every ack, after fsync at disk durability. JetStream confirms the last of each
    100 and persists consumer state asynchronously.
    """

    def drain(kind: str, rest: str) -> tuple[str, ...]:
        return words(f"queue --kind {kind} --batch {BATCH} {rest}")

    some = "--messages 200000 --passes 3"
    # A stream that syncs every message is filled slowly.
    few = "--messages 50000 --passes 6"
    return [
        Row(
            "queue-memory",
            "a memory queue, pulled and acknowledged by 1 consumer",
            "messages/s",
            {NODE: drain("sprawl", some), "jetstream": drain("jetstream", some)},
            "drain",
        ),
        Row(
            "queue-disk",
            "a disk queue, pulled and acknowledged by 1 consumer",
            "messages/s",
            {NODE: drain("sprawl", few), "jetstream-always": drain("jetstream", few)},
            "drain",
            runs={NODE: "sprawl-disk"},
        ),
        Row(
            "queue-shared",
            "a queue at memory shared by 8 consumers, against 1 consumer",
            "messages/s",
            {
                NODE: drain("sprawl", f"{some} --consumers 8"),
                "sprawl-alone": drain("sprawl", some),
                "jetstream": drain("jetstream", f"{some} --consumers 8"),
            },
            "drain",
            runs={"sprawl-alone": NODE},
        ),
        Row(
            "queue-latency-5000",
            "open loop, 5,000 messages/s, pulled and acknowledged by the next pull, against plain reads of the same form",
            "messages/s",
            {
                NODE: words("queue --kind sprawl-joined --rate 5000"),
                "sprawl-read": words("queue --kind sprawl-read --rate 5000"),
                # Sends acks separately, to show the cost of a second request.
                "sprawl-apart": words("queue --kind sprawl --rate 5000"),
                "jetstream": words("queue --kind jetstream --rate 5000"),
            },
            runs={"sprawl-read": NODE, "sprawl-apart": NODE},
        ),
        Row(
            "queue-latency-5000-sse",
            "open loop, 5,000 messages/s, a subscription as SSE, 100 acknowledged at once, against a plain read as SSE",
            "messages/s",
            {
                NODE: words("queue --kind sprawl-stream --rate 5000"),
                "sprawl-read": words("pubsub --kind sprawl-sse --rate 5000 --connections 1"),
            },
            runs={"sprawl-read": NODE},
        ),
    ]


def stalled_rows() -> list[Row]:
    """Define the impact of stalled clients and of a failing key on other consumers."""
    alone = {"sprawl-alone": NODE}
    readers = words("pubsub --kind sprawl-sse --readers 10 --connections 16")
    consumer = words("queue --kind sprawl --rate 5000")
    return [
        Row(
            "stalled-readers",
            "10 SSE readers under full load with and without 1,000 stalled readers; memory",
            "× budgets",
            {NODE: readers, "sprawl-alone": readers},
            "crowd",
            runs=alone,
        ),
        Row(
            "stalled-consumers",
            "a work queue at 5,000/s with and without 1,000 stalled subscriptions; memory",
            "× budgets",
            {NODE: consumer, "sprawl-alone": consumer},
            "crowd",
            runs=alone,
        ),
        Row(
            "poisoned-key",
            "a work queue of 100 keys at 1,000/s with and without one failing key",
            "messages/s",
            {NODE: ("--poisoned",), "sprawl-sound": ()},
            "keys",
            runs={"sprawl-sound": NODE},
        ),
    ]


def disk_rows() -> list[Row]:
    """Define disk publishes, compared with peers at matching fsync settings."""
    rows = []
    for count in (1, 256):
        single = f"--connections {count} --batch 1 --window 1"
        loads = {
            NODE: words(f"http-post --connections {count} --path /v1/topics/t/messages"),
            "redis-always": words(f"redis-xadd {single}"),
        }
        title = f"single publish at disk, 128 B, {count} connections"
        rows.append(Row(f"disk-{count}", title, "messages/s", loads, runs={NODE: "sprawl-disk"}))
    batches = f"--connections 16 --batch {BATCH} --window {WINDOW}"
    post = f"http-post --connections 16 --form binary --batch {BATCH} --pipeline {WINDOW // BATCH}"
    loads = {NODE: words(post), "redis-always": words(f"redis-xadd {batches}")}
    title = f"binary batches of {BATCH} x 128 B at disk, pipelined"
    rows.append(Row("disk-batch", title, "messages/s", loads, runs={NODE: "sprawl-disk"}))
    loads = {
        NODE: words(f"{post} --path /v1/topics/t/messages?durability=memory"),
        "redis-everysec": words(f"redis-xadd {batches}"),
    }
    title = f"binary batches of {BATCH} x 128 B at memory, written behind, pipelined"
    rows.append(Row("disk-behind", title, "messages/s", loads, runs={NODE: "sprawl-disk"}))
    return rows


def memory_rows() -> list[Row]:
    """Define startup time and memory use: idle, per topic, per message and per reader."""
    alone = dict.fromkeys((NODE, "nats", "redis", "nchan", "mosquitto"), ())
    fill = "--messages 1000000"
    pipelined = "--connections 4 --pipeline 50"
    xadd = f"redis-xadd --connections 4 {fill}"
    jetstream = f"jetstream-pub --connections 4 {fill}"
    binary = f"http-post --form binary --batch {BATCH} --pipeline 10 {fill}"
    storage_nodes = {
        NODE: "sprawl-sse",
        "nchan": "nchan-sse",
        "redis": "redis-pubsub",
        "nats": "nats",
    }
    return [
        Row("start-ready", "start of the process to ready", "ms", alone, "start"),
        Row("memory-idle", "idle node, memory of its process", "bytes", alone, "idle"),
        Row(
            "memory-topics",
            "1 M topics of one 128 B message, beyond the message",
            "bytes/topic",
            {NODE: words(f"http-post --path /v1/topics/m.{{n}}/messages {pipelined} {fill}")},
            "retain",
            payload_bytes=128,
        ),
        Row(
            "memory-batches",
            "1 M x 128 B kept in one topic, batches of 100",
            "bytes/message",
            {NODE: words(binary), "redis": words(xadd), "jetstream": words(jetstream)},
            "retain",
        ),
        Row(
            "memory-singly",
            "1 M x 128 B kept in one topic, published singly",
            "bytes/message",
            {
                NODE: words(f"http-post {pipelined} {fill}"),
                "redis": words(xadd),
                "jetstream": words(jetstream),
            },
            "retain",
        ),
        Row(
            "memory-readers",
            "1,000 idle readers (SSE; SUBSCRIBE and SUB elsewhere)",
            "bytes/reader",
            {
                name: words(f"idle --kind {kind} --readers 1000")
                for name, kind in storage_nodes.items()
            },
            "hold",
        ),
        Row(
            "memory-stall",
            "one stalled SSE reader under full load, beyond the same load without it",
            "bytes",
            {NODE: words("http-post --connections 16 --topic s")},
            "stall",
        ),
        Row(
            "million",
            "1 M messages through one topic to one SSE and one binary reader",
            "deliveries",
            {
                NODE: words("million --connections 16 --messages 1000000"),
                "nchan-unstored": words(
                    "pubsub --kind nchan-sse --connections 16 --messages 1000000"
                ),
            },
            "arrive",
        ),
    ]


PRODUCER = Row(
    "client-producer",
    "the Python client's producer, 128 B, one core each",
    "messages/s",
    {NODE: ("sprawl",), "nats": ("nats",), "encoder": ("encoder",)},
    "python",
)

ROWS = {
    row.name: row
    for row in [
        *publish_rows(),
        *batch_rows(),
        PRODUCER,
        *delivery_rows(),
        *queue_rows(),
        *stalled_rows(),
        *disk_rows(),
        *memory_rows(),
    ]
}
