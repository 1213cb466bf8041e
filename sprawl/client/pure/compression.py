"""Record batch compression. gzip and zstd are built in; snappy and lz4 need the cramjam package."""

import gzip
import io
import mmap
import zlib
from importlib import import_module
from types import ModuleType
from typing import Final

from sprawl.client.pure.varint import Scanner
from sprawl.errors import InvalidRequest, TooLarge, error_for
from sprawl.limits import INFLATED_BYTES_MAX

_GZIP, _SNAPPY, _LZ4, _ZSTD = 1, 2, 3, 4
_XERIAL_MAGIC: Final = b"\x82SNAPPY\0"
_XERIAL_HEADER: Final = _XERIAL_MAGIC + b"\0\0\0\1" * 2
_XERIAL_BLOCK_BYTES: Final = 32 * 1024


class MissingCodec(InvalidRequest):
    """The codec needs a module that is not installed."""


def check_codec(codec: int) -> None:
    """Raise ``SprawlError`` unless Kafka's codec number ``codec`` is usable."""
    if not 0 <= codec <= _ZSTD:
        raise error_for("unsupported_media_type", f"codec {codec} is not one of 0 to 4")
    if codec == _ZSTD:
        _zstd()
    elif codec > _GZIP:
        _cramjam()


def _zstd() -> ModuleType:
    try:
        return import_module("compression.zstd")
    except ModuleNotFoundError:  # It is an optional part of CPython.
        raise MissingCodec(
            "this Python was built without the compression.zstd module; use gzip",
            code="invalid_parameter",
        ) from None


def _cramjam() -> ModuleType:
    try:
        return import_module("cramjam")
    except ModuleNotFoundError:
        raise MissingCodec(
            "snappy and lz4 compression need the cramjam package; "
            'run "pip install cramjam" or use zstd',
            code="invalid_parameter",
        ) from None


def compress(codec: int, data: bytes) -> bytes:
    """Compress ``data`` with a codec other than 0."""
    check_codec(codec)
    if codec == _GZIP:
        return gzip.compress(data, compresslevel=6, mtime=0)
    if codec == _ZSTD:
        return bytes(_zstd().compress(data, level=3))
    cramjam = _cramjam()
    if codec == _LZ4:
        compressor = cramjam.lz4.Compressor(block_linked=False)
        compressor.compress(data)
        return bytes(compressor.finish())
    parts = [_XERIAL_HEADER]
    for start in range(0, len(data), _XERIAL_BLOCK_BYTES):
        block = bytes(cramjam.snappy.compress_raw(data[start : start + _XERIAL_BLOCK_BYTES]))
        parts += (len(block).to_bytes(4, "big"), block)
    return b"".join(parts)


def decompress(codec: int, data: bytes) -> bytes:
    """Decompress ``data`` within the size limits. Raise ``ValueError`` if it is corrupt."""
    check_codec(codec)
    limit = INFLATED_BYTES_MAX
    if codec == _GZIP:
        return _read_bounded("gzip", gzip.GzipFile(fileobj=io.BytesIO(data)), zlib.error)
    if codec == _ZSTD:
        zstd = _zstd()
        return _read_bounded("zstd", zstd.ZstdFile(io.BytesIO(data)), zstd.ZstdError)
    cramjam = _cramjam()
    try:
        if codec == _SNAPPY:
            blocks = _snappy_blocks(data)
            _check_size(sum(map(cramjam.snappy.decompress_raw_len, blocks)), limit)
            return b"".join(map(cramjam.snappy.decompress_raw, blocks))
        # An anonymous mapping uses memory only for the pages that are written.
        buffer = mmap.mmap(-1, limit)
        length = cramjam.lz4.decompress_into(data, buffer)
    except cramjam.DecompressionError as error:
        raise ValueError(f"records are corrupt or exceed {limit} bytes: {error}") from error
    return buffer[:length]


def _read_bounded(name: str, stream: io.BufferedIOBase, corruption: type[Exception]) -> bytes:
    try:
        with stream:
            output = stream.read(INFLATED_BYTES_MAX + 1)
    except (OSError, EOFError, corruption) as error:
        raise ValueError(f"corrupt {name} data: {error}") from error
    _check_size(len(output), INFLATED_BYTES_MAX)
    return output


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise TooLarge(f"decompressed records exceed {limit} bytes")


def _snappy_blocks(data: bytes) -> list[bytes]:
    if not data.startswith(_XERIAL_MAGIC):
        return [data]
    scanner = Scanner(data)
    scanner.take(len(_XERIAL_HEADER))
    blocks = []
    while not scanner.is_at_end:
        blocks.append(scanner.take(int.from_bytes(scanner.take(4), "big")))
    return blocks
