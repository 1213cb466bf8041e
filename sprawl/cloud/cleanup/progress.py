"""The progress of a requested pass over the bucket."""

from msgspec import Struct


class PassProgress(Struct, frozen=True, kw_only=True):
    """The state of a full pass, which rewrites every segment that has a removed message."""

    is_done: bool = False
    rewritten_segments: int = 0
    remaining_segments: int = 0
    reclaimed_bytes: int = 0
    error: str = ""
    """Why the pass is waiting or, once it is done, why a segment could not be rewritten."""
