"""A dictionary whose keys can be paged through in sorted order."""

from bisect import bisect_left, insort


class NameMap[V](dict[str, V]):
    """Maps names to values. The sorted index is built on first use, so that loading is linear.

    Change it only by assignment, ``del`` or ``discard``. Other ``dict`` methods bypass the index.
    """

    _sorted: list[str] | None = None

    def __setitem__(self, name: str, value: V) -> None:
        if self._sorted is not None and name not in self:
            insort(self._sorted, name)
        super().__setitem__(name, value)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        if self._sorted is not None:
            del self._sorted[bisect_left(self._sorted, name)]

    def discard(self, name: str) -> V | None:
        """Remove a name if it is present, and return its value."""
        if (value := self.get(name)) is not None:
            del self[name]
        return value

    def first_name_from(self, start: str) -> str | None:
        """Return the smallest name that is not below ``start``, or None."""
        if self._sorted is None:
            self._sorted = sorted(self)
        at = bisect_left(self._sorted, start)
        return self._sorted[at] if at < len(self._sorted) else None
