"""Differential tests of ``sprawl.client.pure`` against the compiled code."""

import asyncio
import base64
import inspect
import sys
import uuid

import google_crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from sprawl import _native, limits
from sprawl._hot import collect as compiled
from sprawl.client import Producer
from sprawl.client.codec import CODECS, headers_of
from sprawl.client.message import Receipt
from sprawl.client.pure import collect, compression, cursor, record_batch
from sprawl.client.sqs_ids import broker_id_of
from sprawl.errors import Closed, InvalidRequest, SprawlError

U64 = st.integers(0, 2**64 - 1)
PAYLOADS = st.none() | st.builds(bytes.__mul__, st.binary(max_size=8), st.integers(0, 40))
HEADERS = st.builds(
    headers_of,
    st.dictionaries(st.text(min_size=2, max_size=8), st.binary(max_size=80), max_size=3),
    st.sampled_from([None, "application/json", "text/plain", "image/png", "x"]),
    st.none() | st.integers(1, limits.TTL_S_MAX),
    st.none() | st.text(min_size=1, max_size=20),
)
RECORDS = st.lists(st.tuples(PAYLOADS, PAYLOADS, HEADERS, st.integers(0, 2**62)), min_size=1)
PRODUCERS = st.none() | st.tuples(*(st.integers(0, 2**bits - 1) for bits in (63, 15, 31)))


def outcome(function, *arguments, **options):
    try:
        return function(*arguments, **options)
    except SprawlError as error:
        return error.code
    except (TypeError, asyncio.InvalidStateError) as error:
        return type(error)


def flips(data, start=0):
    for position in range(start, len(data)):
        for bit in range(8):
            yield data[:position] + bytes([data[position] ^ 1 << bit]) + data[position + 1 :]


def resealed(batch):
    length, checksum = len(batch) - 12, google_crc32c.value(batch[21:])
    return batch[:8] + length.to_bytes(4) + batch[12:17] + checksum.to_bytes(4) + batch[21:]


@given(RECORDS, PRODUCERS)
def test_uncompressed_batches_are_identical(records, producer):
    batch = _native.encode_batch(records, 0, producer)
    assert record_batch.encode_batch(records, 0, producer) == batch
    two = batch + (1 << 40).to_bytes(8) + batch[8:]
    assert record_batch.decode_batches(two) == _native.decode_batches(two)


@pytest.mark.parametrize("codec", CODECS.values())
@pytest.mark.parametrize(
    "values",
    [[b"x"], [bytes(1 << 20)], [b"order %d " % n * 20 for n in range(1000)]],
    ids=["incompressible", "over the ratio limit", "several blocks"],
)
def test_each_implementation_reads_the_compressed_batches_of_both(codec, values):
    records = [(None, value, None, 1) for value in values]
    batches = [module.encode_batch(records, codec) for module in (_native, record_batch)]
    assert len({_native.verify_batches(batch)[0][1:] for batch in batches}) == 1
    for batch in batches:
        for module in (_native, record_batch):
            assert [record[3] for record in module.decode_batches(batch)] == values


@pytest.mark.parametrize(
    ("key_bytes", "value_bytes", "count", "codec"),
    [
        (0, 0, 0, 0),
        (0, 0, 1, 5),
        (limits.KEY_BYTES_MAX + 1, 0, 1, 0),
        (0, limits.PAYLOAD_BYTES_MAX + 1, 1, 0),
        (0, limits.PAYLOAD_BYTES_MAX, 2, 0),
        (0, 0, limits.BATCH_RECORDS_MAX + 1, 0),
    ],
)
def test_limits_raise_the_same_error(key_bytes, value_bytes, count, codec):
    records = [(bytes(key_bytes), bytes(value_bytes), None, 1)] * count
    code = outcome(_native.encode_batch, records, codec)
    assert isinstance(code, str)
    assert outcome(record_batch.encode_batch, records, codec) == code


def test_corrupt_batches_have_the_same_outcome():
    batch = _native.encode_batch([(b"k", b"value", [(b"name", b"v")], 5), (None, None, None, 9)])
    truncated = [batch[:length] for length in range(len(batch))]
    for data in (*truncated, *flips(batch, 12), *map(resealed, flips(batch, 61))):
        assert outcome(record_batch.decode_batches, data) == outcome(_native.decode_batches, data)


@pytest.mark.long
@pytest.mark.parametrize("name", ["gzip", "lz4", "zstd"])
def test_decompression_is_bounded(name):
    batch, codec = _native.encode_batch([(None, b"", None, 1)]), CODECS[name]
    packed = compression.compress(codec, bytes(compression.INFLATED_BYTES_MAX + 1))
    oversize = resealed(batch[:22] + bytes([codec]) + batch[23:61] + packed)
    for module in (_native, record_batch):
        with pytest.raises(SprawlError, match="exceed"):
            module.decode_batches(oversize)


def test_missing_codec_names_the_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "cramjam", None)
    compression.check_codec(CODECS["gzip"])
    zstd = CODECS["zstd"]
    assert compression.decompress(zstd, compression.compress(zstd, b"data")) == b"data"
    with pytest.raises(InvalidRequest, match="pip install cramjam"):
        compression.check_codec(CODECS["lz4"])


def test_python_without_zstd_is_reported(monkeypatch):
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    with pytest.raises(compression.MissingCodec, match="built without"):
        compression.check_codec(CODECS["zstd"])


def test_zstd_frames_are_concatenated_and_corrupt_ones_rejected():
    zstd = CODECS["zstd"]
    frame = compression.compress(zstd, b"data" * 100)
    assert compression.decompress(zstd, frame * 2) == b"data" * 200
    for corrupt in (frame[:-1], frame[1:], frame + b"trailing bytes"):
        with pytest.raises(ValueError, match="corrupt zstd data"):
            compression.decompress(zstd, corrupt)


@given(U64)
def test_topic_ids_are_identical(topic_id):
    assert cursor.topic_id_text(topic_id) == _native.topic_id_text(topic_id)


@pytest.mark.medium
@pytest.mark.parametrize("count", [0, 1, 64, 65, 97, limits.READ_PARTITIONS_MAX])
@given(rng=st.randoms(use_true_random=True), bits=st.integers(0, 64))
def test_cursors_are_identical(count, rng, bits):
    partitions = [(topic, n) for topic in (rng.getrandbits(63), 2**64 - 1) for n in range(count)]
    entries = [
        (*partition, rng.getrandbits(bits // 2), rng.getrandbits(bits))
        for partition in rng.sample(partitions, count)
    ]
    text = _native.cursor_encode(entries)
    assert cursor.cursor_encode(entries) == text
    assert cursor.cursor_decode(text) == sorted(entries)


@pytest.mark.parametrize("count", [2, 70])
def test_corrupt_cursors_have_the_same_outcome(count):
    text = _native.cursor_encode([(7, n, 1, n % 5) for n in range(count)])
    cases = [text + "=", text + "\n", "é", "A" * 100_000, *(text[:n] for n in range(len(text)))]
    for data in flips(base64.urlsafe_b64decode(text + "==")[:-4]):
        checksum = xxh3_64_intdigest(data).to_bytes(8, "little")[:4]
        cases.append(base64.urlsafe_b64encode(data + checksum).decode().rstrip("="))
    for case in cases:
        assert outcome(cursor.cursor_decode, case) == outcome(_native.cursor_decode, case), case


@given(st.integers(0, 2**122 - 1))
def test_sqs_message_ids_decode_alike(bits):
    decoded = []
    for checksum in range(64):
        text = str(uuid.UUID(int=bits << 6 | checksum, version=8))
        position = _native.parse_job_id(text)
        expected = position and "{}-{}-{}".format(_native.topic_id_text(position[0]), *position[1:])
        assert broker_id_of(text) == broker_id_of(text.upper()) == expected
        decoded.append(expected)
    assert decoded.count(None) == 63


def test_an_extended_batch_may_have_a_long_key():
    records = [(b"k" * (limits.KEY_BYTES_MAX + 1), b"v", [(b"name", None)], 1)]
    encoded = record_batch.encode_batch(records, is_extended=True)
    assert encoded == _native.encode_batch(records, is_extended=True)


def test_publish_nowait_has_the_same_parameters():
    def parameters(method):
        return [(p.name, p.kind, p.default) for p in inspect.signature(method).parameters.values()]

    expected = parameters(Producer.publish)
    assert parameters(collect.Collector.publish_nowait) == expected
    assert parameters(compiled.Collector.publish_nowait) == expected


def collector_trace(module, calls):
    """Return everything that a collector does for ``calls``. Every second message fails."""

    class Batch(module.Collected):
        def result_of(self, index):
            return Closed("closed") if index % 2 else Receipt("", self.topic, 0, index, 0, "disk")

        def trace_of(self, index):
            return None

    class Collector(module.Collector):
        def __getattr__(self, name):
            return getattr(Producer, name)  # The real validation hooks.

        def begin(self, topic):
            return self.open.setdefault(topic, Batch(topic, 7))

        def add_last(self, topic, batch, record, size):
            return topic, len(batch.records), record, size

        def refuse(self, topic):
            return f"{topic} is full"

    def observe(result):
        if not isinstance(result, module.Delivery):
            return result
        return result.done(), outcome(result.result), repr(outcome(result.exception))

    collector = Collector(room=5, batch_bytes_max=200, batch_records_max=4, record_overhead_bytes=9)
    results = [outcome(collector.publish_nowait, **call) for call in calls]
    trace = [collector.room, *map(observe, results)]
    for batch in collector.open.values():
        batch.open_count = 0
        trace.append((batch.topic, batch.records, batch.bytes_count))
    return [*trace, *map(observe, results)]


CALLS = st.builds(
    lambda topic, data, options: {"topic": topic, "data": data, **dict(options)},
    st.sampled_from(["a", "b", "a", "b", None]),
    st.sampled_from([b"", b"x" * 91, "é", bytearray(b"y"), {}, None]),
    st.lists(
        st.sampled_from(
            [
                ("json", {"n": 1}),
                ("json", None),
                ("key", "k"),
                ("key", 5),
                ("headers", {"name": "value"}),
                ("content_type", "text/plain"),
                ("ttl_s", 5),
                ("ttl_s", -1),
                ("delay_s", 1.5),
                ("at", "2020-01-01T00:00:00Z"),
                ("idempotency_key", "once"),
            ]
        ),
        max_size=2,
    ),
)


@given(st.lists(CALLS, min_size=15, max_size=30))
def test_collectors_behave_identically(calls):
    assert collector_trace(collect, calls) == collector_trace(compiled, calls)
