"""Decide which topic, subscription and group names a rule reserves for its credential."""

import re
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Final

from sprawl._native import pattern_covers
from sprawl.security.placeholders import fill, is_prefix

_WILDCARD: Final = re.compile(r"[*>{]")


class _PatternIndex:
    """Patterns and their owners by the text before the first wildcard, to avoid scanning all."""

    def __init__(self) -> None:
        self._by_prefix: Final[dict[str, dict[str, dict[str, None]]]] = {}
        self._prefix_lengths: Final[set[int]] = set()

    def add(self, owner: str, patterns: Iterable[str]) -> None:
        for pattern in patterns:
            prefix = _WILDCARD.split(pattern)[0]
            self._by_prefix.setdefault(prefix, {}).setdefault(pattern, {})[owner] = None
            self._prefix_lengths.add(len(prefix))

    def remove(self, owner: str, patterns: Iterable[str]) -> None:
        """Undo ``add`` with the same arguments."""
        for pattern in set(patterns):
            prefix = _WILDCARD.split(pattern)[0]
            owners_by_pattern = self._by_prefix[prefix]
            del owners_by_pattern[pattern][owner]
            if not owners_by_pattern[pattern]:
                del owners_by_pattern[pattern]
            if not owners_by_pattern:
                del self._by_prefix[prefix]

    def _candidates(self, name: str) -> Iterator[tuple[str, Iterable[str]]]:
        for length in self._prefix_lengths:
            yield from self._by_prefix.get(name[:length], {}).items()


class ReservedNames(_PatternIndex):
    """The subscription and group names that match any of the granted patterns.

    A pattern without a letter or digit, such as ``*`` or ``{sub}-*``, reserves nothing.
    """

    def __contains__(self, name: str) -> bool:
        patterns = (fill(pattern, "*") for pattern, _ in self._candidates(name))
        return any(any(map(str.isalnum, one)) and fnmatchcase(name, one) for one in patterns)


class ReservedTopics(_PatternIndex):
    """The topics that users read or manage, which others may not use for dead letters."""

    def has_other_owner(self, topic: str, user: str) -> bool:
        """Return True if a pattern of another user reserves the topic."""
        return any(
            reserves(pattern, topic) and any(owner != user for owner in owners)
            for pattern, owners in self._candidates(topic)
        )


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
    return len(granted) == len(tokens) and all(map(fnmatchcase, tokens, granted, strict=False))
