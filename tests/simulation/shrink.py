"""Reduce a failing list of steps by delta debugging."""

from collections.abc import Callable, Sequence


def shrink[T](steps: Sequence[T], fails: Callable[[tuple[T, ...]], bool]) -> tuple[T, ...]:
    """Return a subsequence that still fails, and from which no single step can be removed."""
    kept, size = tuple(steps), max(1, len(steps) // 2)
    while kept:
        count_before = len(kept)
        # From the end, because the steps after the failure never ran.
        for end in range(len(kept), 0, -size):
            candidate = kept[: max(0, end - size)] + kept[end:]
            if fails(candidate):
                kept = candidate
        if size == 1 and len(kept) == count_before:
            break
        size = max(1, size // 2)
    return kept
