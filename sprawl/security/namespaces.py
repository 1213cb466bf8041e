"""Decide whether a read pattern keeps other applications' dead letters out of its topics."""

from fnmatch import fnmatchcase

from sprawl._native import pattern_covers
from sprawl.security.rules import SUBJECT


def reserves(pattern: str, topic: str) -> bool:
    """Return True if ``pattern`` can match a dead-letter topic that its reader does not expect.

    A pattern that has only wildcards, or that ends in ``.dead``, is meant to include dead letters.
    ``{sub}`` stands for any subject.
    """
    if not pattern.strip("*.>") or pattern.endswith(".dead"):
        return False
    if SUBJECT not in pattern:
        return pattern_covers(pattern, topic)
    granted, tokens = pattern.replace(SUBJECT, "*").split("."), topic.split(".")
    if granted[-1] == ">":
        granted[-1], tokens = "*", tokens[: len(granted)]
    return len(granted) == len(tokens) and all(map(fnmatchcase, tokens, granted))
