"""Make unique markers, and find them in files however they are compressed or encoded."""

import re
import secrets
import zlib
from base64 import b64decode
from compression import zstd
from contextlib import suppress

from sprawl._native import decode_batches
from sprawl.errors import SprawlError

_MARKER = re.compile(rb"mark-(\w+)-[0-9a-f]{16}")
# Parquet pages and large progress records are zstd frames.
_ZSTD_FRAME = re.compile(rb"\x28\xb5\x2f\xfd")
_ZLIB_STREAM = re.compile(rb"\x78[\x01\x5e\x9c\xda]")
_GZIP_STREAM = re.compile(rb"\x1f\x8b\x08")
# The magic byte, the checksum and the attributes of a compressed record batch.
_COMPRESSED_BATCH = re.compile(rb"\x02(?=.{4}\x00[\x01-\x04])", re.DOTALL)
_BATCH_MAGIC_AT = 16
_BASE64 = re.compile(rb"[A-Za-z0-9+/_-]{30,}")
_HEX = re.compile(b"mark-".hex().encode() + rb"(?:[0-9a-f]{2})+")
_DEPTH_MAX = 3


def marker(label):
    """Return a unique text that is valid as a name, an id and a header."""
    return f"mark-{label}-{secrets.token_hex(8)}"


def labels_in(*paths):
    """Return the labels of the markers in files, and in all files below directories."""
    return set(locate_labels(*paths))


def locate_labels(*paths):
    """Like ``labels_in``, but map each label to the files that have it."""
    found = {}
    for path in (one for root in paths for one in (root, *root.rglob("*"))):
        with suppress(FileNotFoundError, IsADirectoryError):
            for label in labels_in_bytes(path.read_bytes()):
                found.setdefault(label, []).append(str(path))
    return found


def labels_in_bytes(data, depth=0):
    found = {label.decode() for label in _MARKER.findall(data)}
    if depth < _DEPTH_MAX:
        data = _without_padding(data)
        for inner in (*_decompress(data), *_decode_batches(data), *_decode_texts(data)):
            found |= labels_in_bytes(inner, depth + 1)
    return found


def _without_padding(data):
    """Remove most trailing zeros, which fill preallocated files."""
    return data[: len(data.rstrip(b"\0")) + 64]


def _decompress(data):
    for magic, new_decompressor in (
        (_ZSTD_FRAME, zstd.ZstdDecompressor),
        (_ZLIB_STREAM, zlib.decompressobj),
        (_GZIP_STREAM, lambda: zlib.decompressobj(16 + zlib.MAX_WBITS)),
    ):
        for match in magic.finditer(data):
            decompressor, parts = new_decompressor(), []
            # Small steps also recover the start of a stream whose end was overwritten.
            with suppress(zstd.ZstdError, zlib.error):
                for at in range(match.start(), len(data), 512):
                    parts.append(decompressor.decompress(data[at : at + 512]))
                    if decompressor.eof:
                        break
            yield b"".join(parts)


def _decode_batches(data):
    for match in _COMPRESSED_BATCH.finditer(data):
        start = match.start() - _BATCH_MAGIC_AT
        end = start + 12 + int.from_bytes(data[start + 8 : start + 12])
        if start >= 0 and end <= len(data):
            with suppress(SprawlError):
                yield repr(decode_batches(data[start:end])).encode()


def _decode_texts(data):
    decoded = [bytes.fromhex(text.decode()) for text in _HEX.findall(data)]
    for text in set(_BASE64.findall(data)):
        # The bytes before a base64 text may look like a part of it.
        shifted = (text[skipped:] for skipped in range(4))
        decoded += (b64decode(one + b"A" * (-len(one) % 4), b"-_") for one in shifted)
    if decoded:
        yield b"\0".join(decoded)
