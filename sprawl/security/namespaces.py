"""Decide which topic, subscription and group names a rule reserves for its credential."""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final

from sprawl._native import pattern_covers
from sprawl.security.placeholders import fill, is_prefix


class ReservedNames:
    """The subscription and group names that match any of the granted patterns.

    A pattern without a letter or digit, such as ``*`` or ``{sub}-*``, reserves nothing.
    """

    def __init__(self, patterns: Iterable[str]) -> None:
        # Indexed by the text before the first wildcard, so that a lookup does not scan all rules.
        self._by_prefix: Final[dict[str, set[str]]] = {}
        for pattern in (fill(one, "*") for one in patterns):
            if any(map(str.isalnum, pattern)):
                self._by_prefix.setdefault(pattern.partition("*")[0], set()).add(pattern)
        self._prefix_lengths: Final = {len(prefix) for prefix in self._by_prefix}

    def __contains__(self, name: str) -> bool:
        candidates = (self._by_prefix.get(name[:length], ()) for length in self._prefix_lengths)
        return any(fnmatchcase(name, pattern) for found in candidates for pattern in found)


def reserves(pattern: str, topic: str) -> bool:
    """Return True if ``pattern`` can match a dead-letter topic that its reader does not expect.

    A pattern that has only wildcards, or that ends in ``.dead``, is meant to include dead letters.
    A placeholder such as ``{sub}`` stands for any value.
    """
    if not pattern.strip("*.>") or pattern.endswith(".dead"):
        return False
    if (filled := fill(pattern, "*")) == pattern:
        return pattern_covers(pattern, topic)
    granted, tokens = filled.split("."), topic.split(".")
    if granted[-1] == ">" or is_prefix(pattern):
        granted[-1], tokens = granted[-1].replace(">", "*"), tokens[: len(granted)]
    return len(granted) == len(tokens) and all(map(fnmatchcase, tokens, granted))
