"""Select the compiled code of ``sprawl-node`` if it is installed, and pure Python otherwise.

This is the only client module that imports the extensions.
"""

from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

__all__ = [
    "IS_NATIVE",
    "Collected",
    "Collector",
    "Delivery",
    "cursor_decode",
    "cursor_encode",
    "decode_batches",
    "encode_batch",
    "murmur2",
    "topic_id_text",
]

# An extension that exists but fails to load raises ImportError instead of silently slowing down.
IS_NATIVE: Final = find_spec("sprawl._native") is not None

# Type checkers see the Python versions, which are part of both distributions.
if TYPE_CHECKING or not IS_NATIVE:
    from sprawl.client.pure.collect import Collected, Collector, Delivery
    from sprawl.client.pure.cursor import cursor_decode, cursor_encode, topic_id_text
    from sprawl.client.pure.murmur import murmur2
    from sprawl.client.pure.record_batch import decode_batches, encode_batch
else:
    from sprawl._hot.collect import Collected, Collector, Delivery
    from sprawl._native import (
        cursor_decode,
        cursor_encode,
        decode_batches,
        encode_batch,
        murmur2,
        topic_id_text,
    )
