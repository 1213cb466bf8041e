"""Look up the headers of a request."""

from collections.abc import Iterator, Mapping
from typing import Final, overload


class Headers(Mapping[str, str]):
    """The first value of each header, by its name in lower case. ``raw`` has all of them.

    Most lookups are misses, so none raises an exception internally, and only a hit is decoded.
    """

    __slots__ = ("_first_values", "raw")

    def __init__(self, raw: list[tuple[bytes, bytes]]) -> None:
        self.raw: Final = raw
        self._first_values: Final = dict(reversed(raw))

    @overload
    def get(self, name: str, /) -> str | None: ...
    @overload
    def get[T](self, name: str, default: T, /) -> str | T: ...
    def get(self, name: str, default: object = None, /) -> object:
        """Return a header's first value, or ``default``."""
        value = self._first_values.get(name.encode())
        return default if value is None else value.decode("latin-1")

    def get_all(self, name: str) -> list[str]:
        """Return all values of a header."""
        wanted = name.encode()
        return [value.decode("latin-1") for one, value in self.raw if one == wanted]

    def __getitem__(self, name: str) -> str:
        return self._first_values[name.encode()].decode("latin-1")

    def __iter__(self) -> Iterator[str]:
        return (name.decode("latin-1") for name in reversed(self._first_values))

    def __len__(self) -> int:
        return len(self._first_values)
