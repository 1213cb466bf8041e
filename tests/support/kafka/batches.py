"""Encode record batches with an independent implementation."""

from aiokafka.record.default_records import DefaultRecordBatchBuilder

Given = tuple[bytes | None, bytes | None, list[tuple[bytes, bytes]] | None, int]


def encode_with_aiokafka(
    kind: type[DefaultRecordBatchBuilder],
    given_records: list[Given],
    codec: int,
    producer: tuple[int, int, int],
) -> bytes:
    """Encode a batch with aiokafka."""
    builder = kind(
        magic=2,
        compression_type=codec,
        is_transactional=0,
        producer_id=producer[0],
        producer_epoch=producer[1],
        base_sequence=producer[2],
        batch_size=1 << 24,
    )
    for index, (key, value, own, timestamp_ms) in enumerate(given_records):
        pairs = [(name.decode(), data) for name, data in own or []]
        assert builder.append(index, timestamp_ms, key, value, pairs) is not None
    return bytes(builder.build())
