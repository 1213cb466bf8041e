"""The idempotency keys that a client generates for one call.

Such a key is a prefix and 1 to 7 hex digits. Nodes recognize it by the mark, deduplicate it even if
the topic's window is 0, and do not keep it as a job id. The form must match ``is_generated_key`` in
``native/formats/src/batch/dedup_hashes.rs``.
"""

import os
from typing import Final

MARK: Final = "ffe5c1"


def new_key_prefix() -> str:
    """Return 24 hex digits that no other client, thread or process gets."""
    return MARK + os.urandom(9).hex()
