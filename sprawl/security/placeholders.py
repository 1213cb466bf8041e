"""Validate and expand the claim placeholders, ``{CLAIM}`` and ``{CLAIM:hex}``, of ``jwt`` rules.

A value never adds a dot or a wildcard to a pattern, and different values give a topic pattern
disjoint sets of names. A pattern for which a value would break this grants nothing.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

SUBJECT: Final = "{sub}"

_PLACEHOLDER: Final = re.compile(r"\{([\w.:/@-]+?)(:hex)?\}", re.ASCII)
_DELIMITERS: Final = (".", "-", "_", ":")
_SUBJECT_VALUE: Final = re.compile(r"[\w~-]+", re.ASCII)
# Without "~", which the broker uses in the names that it generates.
_CLAIM_VALUE: Final = re.compile(r"[\w-]+", re.ASCII)


def claim_names(patterns: Iterable[str]) -> set[str]:
    """Return the claims that the patterns refer to."""
    return {found[1] for pattern in patterns for found in _PLACEHOLDER.finditer(pattern)}


def fill(pattern: str, text: str) -> str:
    """Replace every placeholder with ``text``."""
    return _PLACEHOLDER.sub(text, pattern)


def is_prefix(pattern: str) -> bool:
    """Return True if a granted pattern ends in a prefix, such as ``orders-*``."""
    return pattern.endswith("*") and pattern.rpartition(".")[2] != "*"


def check_delimiters(pattern: str, *, is_topic: bool) -> None:
    """Raise ValueError unless a name that matches ``pattern`` determines each claim's value."""
    # Stored rules may have such a pattern, so only ``expand`` rejects its ambiguous subjects.
    is_subject_only = {found[0] for found in _PLACEHOLDER.finditer(pattern)} == {SUBJECT}
    if not _needs_delimiters(pattern, is_topic) or (is_subject_only and not is_topic):
        return
    problem = f"{pattern!r} would match other subjects' {'topics' if is_topic else 'subscriptions'}"
    for found in _PLACEHOLDER.finditer(pattern):
        if _next_character(found) not in {"", *_DELIMITERS}:
            raise ValueError(f"{problem}; put ., - or _ after {found[0]}")
        if not is_topic and "*" in pattern[: found.start()]:
            raise ValueError(f"{problem}; remove the * before {found[0]}")


def positions(patterns: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the text before each placeholder, and the placeholder."""
    for pattern in patterns:
        for found in _PLACEHOLDER.finditer(pattern):
            yield pattern[: found.start()], found[0]


def expand(pattern: str, claims: Mapping[str, str], *, is_topic: bool) -> str | None:
    """Substitute the claims. Return None if one is missing or could reach another user's names."""
    values = {}
    for found in _PLACEHOLDER.finditer(pattern):
        value = claims.get(found[1], "")
        if found[2]:
            value = value.encode(errors="surrogatepass").hex()
        if not (_SUBJECT_VALUE if found[0] == SUBJECT else _CLAIM_VALUE).fullmatch(value):
            return None
        # The prefix a-b-* lies within a-*.
        delimiter = _next_character(found)
        is_ambiguous = _needs_delimiters(pattern, is_topic)
        if is_ambiguous and delimiter and (delimiter in value or delimiter == "*"):
            return None
        values[found[0]] = value
    return _PLACEHOLDER.sub(lambda found: values[found[0]], pattern)


def _needs_delimiters(pattern: str, is_topic: bool) -> bool:
    used = {found[0] for found in _PLACEHOLDER.finditer(pattern)}
    if len(used) > 1:
        return True
    return is_prefix(pattern) if is_topic else "*" in pattern


def _next_character(found: re.Match[str]) -> str:
    return found.string[found.end() : found.end() + 1]
