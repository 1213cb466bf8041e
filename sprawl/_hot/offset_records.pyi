"""The work that a commit of consumer offsets repeats for each partition."""

from collections.abc import Callable, Mapping
from typing import Any

type _Place = tuple[str, str, int]

def offset_records[Committed](
    commits: dict[_Place, Committed], stored: Mapping[_Place, Committed]
) -> list[tuple[bytes, bytes | None]]:
    """Encode commits as records, with tombstones for what is left of the ``stored`` offsets."""

def is_jump(previous: int, offset: int) -> bool:
    """Return whether a commit advances far enough to have crossed a gap of lost offsets."""

def replacements[Committed](
    stored: Mapping[_Place, Committed],
    group: str,
    topics: list[tuple[str, tuple[int, int], tuple[tuple[Any, ...], ...]]],
    at_ns: int,
    new_committed: Callable[[int, int, int, str, int], Committed],
    key_prefix: bytes,
    changes: bytearray | None,
) -> tuple[dict[_Place, Committed], list[tuple[bytes, bytes | None]]] | None:
    """Return a request's commits and records, or None unless each only replaces a stored offset.

    Each key starts with ``key_prefix``. ``CommittedOffsets.replace`` describes the other arguments.
    """
