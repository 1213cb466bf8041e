"""Encode and decode Kafka RecordBatch v2, as ``native/formats/src/batch`` does.

Header values are validated by ``sprawl.client.codec`` and by the broker, not here.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import google_crc32c

from sprawl import limits
from sprawl.client.pure.compression import compress, decompress
from sprawl.client.pure.varint import Scanner, nullable, signed
from sprawl.client.reserved_headers import (
    CONTENT_TYPE,
    CONTENT_TYPE_CODES,
    HIDDEN_PREFIXES,
    IDEMPOTENCY_KEY,
    RESERVED_MAX,
    TTL,
)
from sprawl.client.validation import check_payload, metadata_size
from sprawl.errors import TooLarge, error_for

_Header = tuple[bytes, bytes]
_Record = tuple[bytes | None, bytes | None, Sequence[tuple[bytes, bytes | None]] | None, int]
_NullHeaders = dict[int, tuple[int, ...]]
_Decoded = tuple[
    int, int, bytes | None, bytes | None, list[_Header], int | None, str | None, str | None
]

# Base offset, length, leader epoch, magic and the CRC32C of the rest of the batch.
_HEADER_THROUGH_CRC_STRUCT: Final = struct.Struct(">qiibI")
# The part of the prefix that the length includes.
_COUNTED_PREFIX_BYTES: Final = 9
# Attributes, last offset delta, first and largest timestamp, producer (3 fields), record count.
_HEADER_AFTER_CRC_STRUCT: Final = struct.Struct(">hiqqqhii")
_MAGIC: Final = 2
_CODEC_MASK: Final = 0x07
_CONTENT_TYPES: Final = {code: text for text, code in CONTENT_TYPE_CODES.items()}


def encode_batch(
    records: Iterable[_Record],
    codec: int = 0,
    producer: tuple[int, int, int] | None = None,
    *,
    is_extended: bool = False,
) -> bytes:
    """Encode (key, value, headers, timestamp_ms) tuples as one batch.

    ``producer`` is (id, epoch, first sequence). Records stay uncompressed if they do not shrink or
    would exceed the broker's compression ratio limit. ``is_extended`` lifts the limit on keys.
    """
    rows = list(records)
    if not rows:
        raise error_for("invalid_batch", "batch of 0 records, at least 1 is required")
    if len(rows) > limits.BATCH_RECORDS_MAX:
        raise TooLarge(f"{len(rows)} records exceed the limit of {limits.BATCH_RECORDS_MAX}")
    first_ms, latest_ms = rows[0][3], max(row[3] for row in rows)
    body = _encode_records(rows, first_ms, is_extended=is_extended)
    if codec:
        packed = compress(codec, body)
        if len(packed) < len(body) <= len(packed) * limits.INFLATED_RATIO_MAX:
            body = packed
        else:
            codec = 0
    identity = producer or (-1, -1, -1)
    checked = (
        _HEADER_AFTER_CRC_STRUCT.pack(
            codec, len(rows) - 1, first_ms, latest_ms, *identity, len(rows)
        )
        + body
    )
    length = _COUNTED_PREFIX_BYTES + len(checked)
    return (
        _HEADER_THROUGH_CRC_STRUCT.pack(0, length, 0, _MAGIC, google_crc32c.value(checked))
        + checked
    )


def _encode_records(records: list[_Record], first_ms: int, *, is_extended: bool) -> bytes:
    body = bytearray()
    body_bytes_max = (
        limits.BATCH_BYTES_MAX - _HEADER_THROUGH_CRC_STRUCT.size - _HEADER_AFTER_CRC_STRUCT.size
    )
    for index, (key, value, headers, timestamp_ms) in enumerate(records):
        if key and not is_extended:
            metadata_size(key, None)
        if value:
            check_payload(value)
        fields = [b"\0", signed(timestamp_ms - first_ms), signed(index)]
        fields += (nullable(key), nullable(value), signed(len(headers)) if headers else b"\0")
        for header in headers or ():
            fields += map(nullable, header)
        body += nullable(b"".join(fields))
        if len(body) > body_bytes_max:
            raise TooLarge(f"batch exceeds the limit of {limits.BATCH_BYTES_MAX} bytes")
    return bytes(body)


def decode_batches(data: bytes, null_headers: _NullHeaders | None = None) -> list[_Decoded]:
    """Decode concatenated batches, checking checksums and decompression limits.

    A null header value is returned as empty. ``null_headers`` receives the indexes of such headers,
    by record offset.

    Returns:
        Each record's offset, timestamp, key, value, headers, TTL, idempotency key and content type.
    """
    scanner = Scanner(data)
    records: list[_Decoded] = []
    while not scanner.is_at_end:
        start = scanner.position
        try:
            records += _decode_batch(scanner, {} if null_headers is None else null_headers)
        except (ValueError, struct.error) as error:
            raise error_for("invalid_batch", f"batch at byte {start}: {error}") from error
    return records


def _decode_batch(source: Scanner, nulls: _NullHeaders) -> Iterator[_Decoded]:
    base_offset, length, _, magic, checksum = _HEADER_THROUGH_CRC_STRUCT.unpack(
        source.take(_HEADER_THROUGH_CRC_STRUCT.size)
    )
    if magic != _MAGIC:
        raise ValueError(f"message format (magic) {magic} is not {_MAGIC}")
    checked = source.take(length - _COUNTED_PREFIX_BYTES)
    attributes, last_delta, first_ms, *_, count = _HEADER_AFTER_CRC_STRUCT.unpack_from(checked)
    if google_crc32c.value(checked) != checksum:
        raise error_for("bad_checksum", f"CRC32C mismatch in the batch at offset {base_offset}")
    body, codec = checked[_HEADER_AFTER_CRC_STRUCT.size :], attributes & _CODEC_MASK
    scanner = Scanner(decompress(codec, body) if codec else body)
    previous_delta = -1
    for _ in range(count):
        end = scanner.signed() + scanner.position
        if scanner.take(1) != b"\0":
            raise ValueError("record attributes are not 0")
        timestamp_ms, delta = first_ms + scanner.signed(), scanner.signed()
        if not previous_delta < delta <= last_delta:
            raise ValueError(f"offset delta {delta} after {previous_delta} is out of order")
        previous_delta = delta
        key, value = scanner.nullable(), scanner.nullable()
        offset = base_offset + delta
        yield (offset, timestamp_ms, key, value, *_decode_headers(scanner, offset, nulls))
        if scanner.position != end:
            raise ValueError("record length does not match its fields")
    if not scanner.is_at_end:
        raise ValueError("unexpected bytes after the last record")


def _decode_headers(
    scanner: Scanner, offset: int, nulls: _NullHeaders
) -> tuple[list[_Header], int | None, str | None, str | None]:
    headers: list[_Header] = []
    ttl_s = idempotency_key = content_type = None
    if (count := scanner.signed()) < 0:
        raise ValueError(f"invalid header count {count}")
    for _ in range(count):
        name, stored = scanner.take(scanner.signed()), scanner.nullable()
        value = stored or b""
        if not name and value.startswith(HIDDEN_PREFIXES):
            continue
        if len(name) != 1 or not 0 < name[0] <= RESERVED_MAX:
            if stored is None:
                nulls[offset] = (*nulls.get(offset, ()), len(headers))
            headers.append((name, value))
        elif name == TTL:
            ttl_s = int.from_bytes(value, "big")
        elif name == IDEMPOTENCY_KEY:
            idempotency_key = value.decode()
        elif name == CONTENT_TYPE:
            content_type = _CONTENT_TYPES.get(value) or value.decode()
    return headers, ttl_s, idempotency_key, content_type
