"""Select the compiled code of ``sprawl-node`` if it is installed, and pure Python otherwise.

This is the only client module that imports the extensions. It does so on first use, because a
single publish rarely needs them.
"""

from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

from sprawl.client._exports import lazy_exports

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
if TYPE_CHECKING:
    from sprawl.client.pure.collect import Collected, Collector, Delivery
    from sprawl.client.pure.cursor import cursor_decode, cursor_encode, topic_id_text
    from sprawl.client.pure.murmur import murmur2
    from sprawl.client.pure.record_batch import decode_batches, encode_batch
else:
    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            name: f"sprawl.{native if IS_NATIVE else pure}:{name}"
            for native, pure, names in (
                ("_hot.collect", "client.pure.collect", "Collected Collector Delivery"),
                ("_native", "client.pure.cursor", "cursor_decode cursor_encode topic_id_text"),
                ("_native", "client.pure.murmur", "murmur2"),
                ("_native", "client.pure.record_batch", "decode_batches encode_batch"),
            )
            for name in names.split()
        },
    )
