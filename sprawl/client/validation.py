"""Type and size checks that run before a message is buffered."""

from sprawl import limits
from sprawl.errors import TooLarge


def to_bytes(value: object, name: str = "data") -> bytes:
    """Encode text as UTF-8 and copy mutable buffers. Raise ``TypeError`` for any other type."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return bytes(value)
    if hasattr(value, "__bytes__"):
        return bytes(value)
    try:
        # bytes(value) would turn the integer 5 into five zero bytes.
        view = memoryview(value)  # type: ignore[arg-type]
    except TypeError:
        view = None
    if view is None or not view.ndim:
        raise TypeError(f"{name} must be bytes or str, not {type(value).__name__}")
    return view.tobytes()


def check_payload(data: bytes) -> None:
    """Raise ``TooLarge`` for a payload that no topic accepts."""
    if len(data) > limits.PAYLOAD_BYTES_MAX:
        raise TooLarge(
            f"payload of {len(data)} bytes exceeds the limit of {limits.PAYLOAD_BYTES_MAX} bytes"
        )


def metadata_size(key: bytes | None, headers: list[tuple[bytes, bytes]] | None) -> int:
    """Return the encoded size of a key and headers. Raise ``TooLarge`` for an oversize key."""
    size = 0 if key is None else len(key)
    if size > limits.KEY_BYTES_MAX:
        raise TooLarge(f"key of {size} bytes exceeds the limit of {limits.KEY_BYTES_MAX} bytes")
    for name, value in headers or ():
        size += len(name) + len(value) + 8
    return size
