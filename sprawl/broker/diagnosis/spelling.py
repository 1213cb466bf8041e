"""Generate the topic names that a misspelt name may stand for.

Looking these up takes the same time however many topics exist. Numbers and short words never vary,
because ``jobs.1`` and ``jobs.2``, or ``jobs.us`` and ``jobs.uk``, differ on purpose.
"""

import re
from collections.abc import Iterator
from itertools import islice, product
from string import ascii_lowercase
from typing import Final

_WORD: Final = re.compile(r"(?<![A-Za-z0-9])[A-Za-z]{3,}(?![A-Za-z0-9])")
_SEPARATORS: Final = "._-"
_WORD_LENGTH_MIN: Final = 4
_CANDIDATES_MAX: Final = 2_000


def similar_names(name: str) -> Iterator[str]:
    """Yield the names that differ in case, in a separator, or by one typing error in a word."""
    return (one for one in islice(_variants(name), _CANDIDATES_MAX) if one != name)


def differs_by_substitution(name: str, other: str) -> bool:
    """Return True if one letter replaces another, as it often does among per-user topics."""
    letters = [sorted(filter(str.isalpha, one.lower())) for one in (name, other)]
    return len(name) == len(other) and letters[0] != letters[1]


def _variants(name: str) -> Iterator[str]:
    yield from (name.lower(), name.capitalize(), name.upper())
    for old, new in product(_SEPARATORS, (*_SEPARATORS, "")):
        yield re.sub(rf"(?<=\D){re.escape(old)}", new, name)
    for word in _WORD.finditer(name):
        before, after = name[: word.start()], name[word.end() :]
        for edited in _edits(word[0]):
            yield f"{before}{edited}{after}"


def _edits(word: str) -> Iterator[str]:
    """Yield the word with one letter inserted, deleted, swapped with the next or replaced."""
    for at in range(len(word) + 1):
        head, tail = word[:at], word[at:]
        yield from [f"{head}{letter}{tail}" for letter in ascii_lowercase]
        if tail and len(word) >= _WORD_LENGTH_MIN:
            rest = tail[1:]
            yield head + rest
            yield head + rest[:1] + tail[0] + rest[1:]
            yield from [f"{head}{letter}{rest}" for letter in ascii_lowercase]
