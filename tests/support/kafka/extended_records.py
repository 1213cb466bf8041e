"""Records that exceed the limits of HTTP publishes, and checks that every reader gets them."""

import struct

from aiokafka.record.util import calc_crc32c

from sprawl._native import decode_batches
from sprawl.client.pure import record_batch as pure
from sprawl.client.pure.compression import compress
from sprawl.client.pure.varint import nullable, signed
from sprawl.client.sync import Client
from tests.support.api.tiers import read
from tests.support.kafka.nodes import connect
from tests.support.polling import until

ODD = [
    (b"k" * 5_000, b"large key", []),
    (b"a", b"large header", [(b"trace", b"t" * 20_000)]),
    (b"b", b"many headers", [(b"h%d" % at, b"") for at in range(300)] + [(b"h299", b"again")]),
    (b"c", b"odd names", [(b"", b"empty"), (b"", None), (b"\xff", b"1"), (b"\xfe", None)]),
]
"""The key, value and headers of each record."""
MANY = [(b"%d" % at, b"", []) for at in range(12_000)]


def raw_batch(records, timestamps=None, codec=0, producer=(-1, -1, -1)):
    """Encode a batch with any header names, which aiokafka cannot."""
    timestamps = timestamps or [1_000] * len(records)
    body = bytearray()
    for at, (key, value, headers) in enumerate(records):
        fields = [b"\0", signed(timestamps[at] - timestamps[0]), signed(at)]
        fields += nullable(key), nullable(value), signed(len(headers))
        fields += (nullable(part) for header in headers for part in header)
        body += nullable(b"".join(fields))
    count = len(records)
    summary = codec, count - 1, timestamps[0], max(timestamps), *producer, count
    checked = struct.pack(">hiqqqhii", *summary) + bytes(compress(codec, body) if codec else body)
    return struct.pack(">qiibI", 0, 9 + len(checked), -1, 2, calc_crc32c(checked)) + checked


def produce(node, topic, *batches):
    with connect(node) as wire:
        for one in batches:
            until(lambda one=one: not wire.produce(topic, one).error_code, "the batch is stored")


_COMMIT_MARKER = (b"\0\0\0\1", bytes(6), [])


def decode(data, decoder=decode_batches):
    """Return the key, value and headers of the records in some batches, by offset."""
    nulls = {}
    return {
        offset: (
            key,
            value,
            [(n, None if at in nulls.get(offset, ()) else v) for at, (n, v) in enumerate(headers)],
        )
        for offset, _, key, value, headers, *_ in decoder(bytes(data), nulls)
    }


def fetch_all(node, topic, offset=0):
    found, start = {}, offset
    with connect(node) as wire:
        while offset < wire.offset(topic, -1).offset:
            fetched = wire.fetch(topic, offset).records
            found |= decode(fetched)
            offset = max(found) + 1
    # A restore skips offsets, and a fetch ends such a range with a marker, which clients hide.
    return [it for at, it in found.items() if at >= start and it != _COMMIT_MARKER]


def assert_readable(leader, reader, topic):
    """Check a topic that holds ``ODD + MANY``. ``reader`` is the node for HTTP reads."""
    assert fetch_all(leader, topic) == ODD + MANY
    assert fetch_all(leader, topic, 3) == ODD[3:] + MANY
    with connect(leader) as wire:
        assert decode(wire.fetch(topic, max_bytes=1).records, pure.decode_batches)[0] == ODD[0]
    messages = read(reader, topic).json()["messages"]
    assert messages[0]["key"] == "k" * 5_000
    assert messages[1]["headers"] == {"trace": "t" * 20_000}
    assert (len(messages[2]["headers"]), len(messages[2]["header_list"])) == (300, 301)
    assert messages[3]["headers"] == {"": "empty", "\N{REPLACEMENT CHARACTER}": "1"}
    with Client(reader.url) as client:
        found = list(client.read(topic, follow=False))
    assert [(one.key, one.data, one.header_list) for one in found] == ODD + MANY
