"""Find the endpoints of a request's path.

Paths contain job ids, so a cache of matches would rarely hit. The templates are instead indexed by
their collection, depth and verb, which leaves one or two regular expressions to try.
"""

import re
from collections.abc import Iterable
from typing import Final

from sprawl.edge.request.endpoint import Endpoint

Methods = dict[str, Endpoint]
"""The endpoints of one path template, by method."""

_Shape = tuple[str, int, str]
_PARAMETER_REGEX: Final = re.compile(r"\\\{(\w+)\\\}")


class Routes:
    """The path templates of one port."""

    def __init__(self, endpoints: Iterable[Endpoint]) -> None:
        by_path: dict[str, Methods] = {}
        for endpoint in endpoints:
            methods = by_path.setdefault(endpoint.path, {})
            assert endpoint.method not in methods, f"{endpoint.method} {endpoint.path} twice"
            methods[endpoint.method] = endpoint
        self._fixed: Final = {path: one for path, one in by_path.items() if "{" not in path}
        self._templates: Final[dict[_Shape, list[tuple[re.Pattern[str], Methods]]]] = {}
        for path, methods in by_path.items():
            if path not in self._fixed:
                regex = re.compile(_PARAMETER_REGEX.sub(r"(?P<\1>[^/]+)", re.escape(path)))
                self._templates.setdefault(_shape_of(path), []).append((regex, methods))

    def match(self, path: str) -> tuple[Methods, dict[str, str]] | None:
        """Return the endpoints of a normalized path, and its parameters, which are not decoded."""
        if (methods := self._fixed.get(path)) is not None:
            return methods, {}
        collection, depth, verb = _shape_of(path)
        # ``{name}`` also matches a name with a colon, so ``{name}:verb`` comes first.
        for one in (verb, ""):
            for regex, methods in self._templates.get((collection, depth, one), ()):
                if found := regex.fullmatch(path):
                    return methods, found.groupdict()
        return None


def _shape_of(path: str) -> _Shape:
    """Return a path's collection, its number of segments, and the verb that ends it.

    >>> _shape_of("/v1/messages/a:b:status"), _shape_of("/topics/{topic}")
    (('/messages', 2, 'status'), ('/topics', 2, ''))
    """
    path = path.removeprefix("/v1")
    _, colon, verb = path[path.rfind("/") :].rpartition(":")
    return path[: path.find("/", 1)], path.count("/"), colon and verb
